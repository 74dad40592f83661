"""Loaded by the Python of a daemon under test: uname(2) names the Linux release in ASPEN_TEST_RELEASE.

So the daemon does without what came later. The kernel under it is the one that there is: this shows what the
daemon does, not what the older kernel would.
"""

import os

RELEASE = "ASPEN_TEST_RELEASE"

if RELEASE in os.environ:
    sysname, nodename, _, version, machine = os.uname()
    _told = os.uname_result((sysname, nodename, os.environ[RELEASE], version, machine))
    os.uname = lambda: _told
