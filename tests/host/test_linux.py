"""The package runs on builds of CPython that lack some names of the standard library."""

import os
import re
import select
import subprocess
from pathlib import Path

import pytest

from aspenfs.host import linux

ROOT = Path(__file__).parents[2]
# What Debian's 3.11 has and conda-forge's 3.12 to 3.14 lack, apart from Bluetooth, CAN and the like.
ABSENT = re.compile(
    r"\b(os\.(memfd_create|pidfd_open|copy_file_range|P_PIDFD|MFD_\w+|RWF_\w+)|fcntl\.F_\w*SEAL\w*"
    r"|mmap\.MADV_FREE|select\.EPOLLEXCLUSIVE|signal\.pidfd_send_signal"
    r"|socket\.(TCP_NOTSENT_LOWAT|SO_INCOMING_CPU))\b"
)


def test_the_package_uses_no_name_that_a_supported_python_lacks():
    sources = {str(path): path.read_text() for path in (ROOT / "aspenfs").rglob("*.py")}
    assert [(path, found[0]) for path, text in sources.items() for found in ABSENT.finditer(text)] == []


def test_a_file_in_memory_holds_bytes_and_is_closed_by_exec():
    with open(linux.memfd_create("test"), "w+b", buffering=0) as file:
        file.write(b"bytes")
        assert os.pread(file.fileno(), 10, 0) == b"bytes"
        assert not os.get_inheritable(file.fileno())


def test_the_descriptor_of_a_process_becomes_readable_when_it_ends():
    child = subprocess.Popen(["cat"], stdin=subprocess.PIPE)
    with child, open(linux.pidfd_open(child.pid)) as ended:
        assert select.select([ended], [], [], 0)[0] == []
        child.stdin.close()
        assert select.select([ended], [], [], 30)[0] == [ended]
    with pytest.raises(ProcessLookupError):
        linux.pidfd_open(child.pid)
