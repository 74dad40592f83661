"""Delays the threads that invalidate a daemon's kernel caches, as a busy host does now and then."""

import sys
import time

DELAY_S = 0.2

if any(word.endswith("daemon") for word in sys.orig_argv):
    from aspenfs.fuse.notifier import Notifier

    _tell = Notifier._tell

    def _tell_late(self, work):
        time.sleep(DELAY_S)
        return _tell(self, work)

    Notifier._tell = _tell_late
