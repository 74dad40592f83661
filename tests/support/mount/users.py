"""Lets the test process, or the command `aspen`, act as another user."""

import os
from contextlib import contextmanager

from tests.support.mount.mounting import BIN


def aspen_as(uid, *groups):
    """Returns the start of a command line. The command may open all files, since the checkout may be
    private. The daemon sees only its ids.
    """
    ids = f"--reuid={uid}", f"--regid={uid}", f"--groups={','.join(map(str, (uid, *groups)))}"
    capability = "--inh-caps=+dac_override", "--ambient-caps=+dac_override"
    return ["setpriv", *ids, *capability, str(BIN / "aspen")]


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
