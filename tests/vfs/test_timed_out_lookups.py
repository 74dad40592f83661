"""A process whose test of a path has timed out does not go on to overwrite that file."""

import os
import subprocess
from unittest.mock import Mock

import pytest

from aspenfs import errors
from aspenfs.host.processes.callers import CALLERS
from aspenfs.vfs.timed_out_lookups import TimedOutLookups

TREE, FOLDER, KEY = 2, 3, 4


@pytest.fixture
def lookups():
    entries = [Mock(), Mock()]
    entries[0].name, entries[1].name = (FOLDER, b"key"), (TREE, b"app")
    return TimedOutLookups(Mock(above=lambda inodes: entries if inodes == [KEY] else []), CALLERS)


@pytest.mark.parametrize("subject", [(FOLDER, b"key"), (TREE, b"app"), KEY, FOLDER])
def test_its_descendant_is_refused_once_and_only_at_that_path(lookups, subject):
    lookups.add(os.getppid(), subject)
    lookups.check(os.getpid(), KEY + 1)
    with pytest.raises(errors.NoQuorum):
        lookups.check(os.getpid(), KEY)
    lookups.check(os.getpid(), KEY)


def test_another_process_is_not_refused(lookups):
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as other:
        lookups.add(other.pid, KEY)
        lookups.check(os.getpid(), KEY)
        with pytest.raises(errors.NoQuorum):
            lookups.check(other.pid, KEY)
