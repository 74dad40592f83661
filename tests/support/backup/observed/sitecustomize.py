"""Loaded by the daemons of `tools/stress backups`, whose directory ASPEN_OBSERVED names.

Each run of continuous backups appends a line to `views` there: its generation, its revision, the hash of all
rows of its read view, and the monotonic time at which it began. The seconds in the file `clock` are added to
the wall clock. With ASPEN_OMITTED_KEY, the daemon overlooks that this key was written.
"""

import os
import sys
import time
from pathlib import Path


def _observe(directory: Path, omitted_key: bytes) -> None:
    import trio

    from aspenfs.backup.continuous import member
    from aspenfs.cluster.state.written_keys import WrittenKeys
    from aspenfs.cluster.transfer.blocks import digest_of
    from aspenfs.host.system import SystemClock

    begin = member._Run._begin
    note = WrittenKeys.note

    async def noted_begin(run, stored_generation):
        began_s = time.monotonic()
        begun = await begin(run, stored_generation)
        state = await trio.to_thread.run_sync(digest_of, run._view)
        with (directory / "views").open("a") as views:
            print(begun[2], state.index, state.digest.hex(), began_s, file=views)
        return begun

    def shifted_time_ns(_):
        return time.time_ns() + int((directory / "clock").read_text()) * 10**9

    member._Run._begin = noted_begin
    SystemClock.time_ns = shifted_time_ns
    WrittenKeys.note = lambda self, keys, index: note(
        self, (key for key in keys if key != omitted_key), index
    )


if "ASPEN_OBSERVED" in os.environ and "aspenfs.cli.daemon" in " ".join(sys.orig_argv):
    _observe(Path(os.environ["ASPEN_OBSERVED"]), os.environ.get("ASPEN_OMITTED_KEY", "").encode())
