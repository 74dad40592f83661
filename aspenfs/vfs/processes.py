"""Relates the thread ids that the kernel reports for system calls to their processes."""

import re
from pathlib import Path


def same_process(thread: int, other: int) -> bool:
    """Whether two thread ids belong to the same process. Different ids match only while /proc shows both
    threads.
    """
    return thread == other or _process_of(thread) == _process_of(other) != 0


def _process_of(thread: int) -> int:
    try:
        status = Path(f"/proc/{thread}/status").read_bytes()
    except OSError:
        return 0
    found = re.search(rb"^Tgid:\s*(\d+)$", status, re.MULTILINE)
    return int(found[1]) if found is not None else 0
