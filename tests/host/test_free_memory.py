"""Freed memory goes back to the system when it is asked for, whatever malloc was told to keep."""

import os
import subprocess
import sys

from aspenfs.cli.mount import MALLOC_ENVIRONMENT

SCRIPT = """
from pathlib import Path
from aspenfs.host.free_memory import give_back

def held():
    return int(Path("/proc/self/statm").read_text().split()[1])

blocks = [bytes([1]) * 65536 for _ in range(2000)]
last = blocks[-1]
peak = held()
del blocks
kept = held()
give_back()
print(peak, kept, held())
"""


def test_what_malloc_keeps_is_given_back() -> None:
    environment = os.environ | MALLOC_ENVIRONMENT
    printed = subprocess.check_output([sys.executable, "-c", SCRIPT], env=environment)
    peak, kept, left = map(int, printed.split())
    assert kept > peak * 0.9
    assert left < peak * 0.5
