"""Loaded by the Python of daemons and commands under test: their wall clock is ahead by the nanoseconds in
the file that ASPEN_TEST_CLOCK names. The test can change that number while they run."""

import mmap
import os
import time

CLOCK = "ASPEN_TEST_CLOCK"

if CLOCK in os.environ:
    with open(os.environ[CLOCK], "rb") as file:
        _ahead = mmap.mmap(file.fileno(), 8, prot=mmap.PROT_READ)
    _true_ns = time.time_ns
    time.time_ns = lambda: _true_ns() + int.from_bytes(_ahead[:8])
    time.time = lambda: time.time_ns() / 1e9
