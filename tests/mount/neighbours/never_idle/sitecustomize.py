"""Makes a daemon's loop seem never idle, and a caller busy for good after one change, so that it waits."""

import os
import sys

NEVER_S = 1_000_000

if any(word.endswith("daemon") for word in sys.orig_argv):
    import trio

    from aspenfs.host.loop import fair_shares, polling

    fair_shares.CHANGE_COST_S = fair_shares._DEBT_S_MAX = NEVER_S
    fair_shares._COMPANY_S = float(os.environ.get("COMPANY_S", NEVER_S))
    fair_shares.BYTE_COST_S = 1
    fair_shares.READ_COST_S = 1e-9
    polling.wait_idle = trio.sleep_forever

    from aspenfs.fuse import admission

    admission._is_loop_idle = lambda: False
