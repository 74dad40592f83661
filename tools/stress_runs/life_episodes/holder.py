"""A program that appends to files under flock(2), and repeats a write that has timed out.

    python -m tools.stress_runs.life_episodes.holder FILE...

It locks each file, appends `first,` and prints `held`. After a line on standard input it appends `late,`.
It is a process of its own because every fork of the run would otherwise flush its descriptors, and wait.
"""

import contextlib
import fcntl
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor


def _append_late(descriptor: int) -> None:
    with contextlib.suppress(OSError):  # EIO is the right answer; the run judges the file
        while True:
            with contextlib.suppress(TimeoutError):
                os.write(descriptor, b"late,")
                os.fsync(descriptor)
                return
            time.sleep(0.2)


def main() -> None:
    descriptors = [os.open(path, os.O_WRONLY | os.O_APPEND) for path in sys.argv[1:]]
    for descriptor in descriptors:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        os.write(descriptor, b"first,")
        os.fsync(descriptor)
    print("held", flush=True)
    sys.stdin.readline()
    with ThreadPoolExecutor(len(descriptors)) as pool:
        list(pool.map(_append_late, descriptors))
    time.sleep(2)  # a program keeps its files open for a while, so that a queued write could still land


if __name__ == "__main__":
    main()
