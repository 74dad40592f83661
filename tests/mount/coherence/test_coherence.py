"""The cases of coherence on three members. Clients run them too."""

import os
from pathlib import Path

import pytest

from tests.support.mount.cases_coherence import *  # noqa: F403 – pytest collects them here
from tests.support.mount.forking.confinement import CALLERS

SMALL_LOG = True
pytestmark = pytest.mark.mount


def test_the_daemons_are_confined_as_the_run_has_asked(cluster):
    for node in cluster:
        held = int(Path(f"/proc/{node.pid}/status").read_text().partition("CapEff:")[2].split()[0], 16)
        is_hidden = not os.path.samefile(f"/proc/{node.pid}/ns/pid", "/proc/self/ns/pid")
        assert is_hidden == (CALLERS == "hidden")
        assert not (CALLERS == "untraced" and held >> 19 & 1)  # CAP_SYS_PTRACE
