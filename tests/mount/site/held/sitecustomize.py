"""Lets a test hold a daemon's transaction that drops a name of files/, after all checks and before it runs.

The test writes the name into `hold` in the state directory. The daemon renames that file to `held` when such
a transaction comes, and goes on when the file is gone.

The daemon also records files only on request, since the tests count versions and deletions.
"""

import os
import sys
from pathlib import Path

if "aspenfs.cli.daemon" in " ".join(sys.orig_argv):
    import trio

    from aspenfs.features.files.core.layout import DIRENT_PREFIX
    from aspenfs.features.files.core.transaction import Transaction
    from aspenfs.state_machine.types import delete
    from tests.support.mount.shifted_clock.sitecustomize import take_no_scheduled_moments

    take_no_scheduled_moments()
    hold = Path(os.environ["ASPEN_STATE_DIR"], "hold")
    held = hold.with_name("held")
    apply = Transaction.apply

    def drops(change, name):
        keys = [operation[1] for operation in change.then if operation == delete(operation[1])]
        return any(key.startswith(DIRENT_PREFIX) and key.endswith(name) for key in keys)

    def begin_hold(change):
        is_wanted = hold.exists() and drops(change, hold.read_bytes())
        if is_wanted:
            hold.rename(held)
        return is_wanted

    async def apply_after_hold(change, *arguments, **options):
        if begin_hold(change):
            while await trio.Path(held).exists():  # noqa: ASYNC110 - another process removes it
                await trio.sleep(0.01)
        return await apply(change, *arguments, **options)

    Transaction.apply = apply_after_hold
