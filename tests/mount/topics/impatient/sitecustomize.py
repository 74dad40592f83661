"""Loaded by the Python of a daemon under test: it warns of a stuck job after a second."""

import os
import sys

if "ASPEN_MOUNT_OPTIONS" in os.environ and "daemon" in sys.orig_argv[-1]:
    from aspenfs.features.topics.service import monitor

    monitor._FAILING_MS_MAX = 1000
    monitor._RUNNING_MS_MAX = 1000
    monitor._UNREAD_S_MAX = 1
