"""Lets the test process act as another user."""

import os
from contextlib import contextmanager


@contextmanager
def acting_as(uid, groups=()):
    """The kernel takes these ids for files, and for a socket that connects."""
    former = os.getgroups()
    os.setgroups(groups)
    os.setegid(uid)
    os.seteuid(uid)
    try:
        yield
    finally:
        os.seteuid(0)
        os.setegid(0)
        os.setgroups(former)
