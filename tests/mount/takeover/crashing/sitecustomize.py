"""Loaded by the Python of a daemon under test: makes it fail at a chosen point.

The file `fault` beside the state directory has the words WHERE HOW [TIMES]. WHERE is a method of
`Operations`, or `start`. HOW is `before` or `after` (SIGKILL before the method, or between it and its reply),
`bug` (an exception outside the handler), `wait` (no reply) or `hang`. Each time counts TIMES down.
WHERE can also be `quick_open`: then it fails while only the tap knows of an open file.
"""

import os
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path


def _path() -> Path:
    return Path(os.environ["ASPEN_STATE_DIR"]).with_name("fault")


def _fault(where: str) -> str:
    path = _path()
    with suppress(FileNotFoundError, ValueError):  # a RELEASE can arrive while the file is still empty
        wanted, how, *times = path.read_text().split()
        if wanted == where:
            left = int(*times or [1]) - 1
            path.write_text(f"{where} {how} {left}") if left else path.unlink()
            return how
    return ""


def _fail(how: str) -> None:
    if how == "hang":
        time.sleep(600)
    os.kill(os.getpid(), signal.SIGKILL)


def _patch() -> None:
    import trio

    from aspenfs.daemon import node
    from aspenfs.fuse.bursts import Bursts
    from aspenfs.fuse.operations import Operations
    from aspenfs.vfs.filesystem import FileSystem

    def wrap(name: str) -> None:
        method = getattr(Operations, name)

        async def faulty(*arguments):
            how = _fault(name)
            if how == "bug":
                raise RuntimeError("a bug")
            if how == "wait":
                await trio.sleep_forever()
            if how not in ("", "after"):
                _fail(how)
            result = await method(*arguments)
            if how:
                _fail(how)
            return result

        setattr(Operations, name, faulty)

    for name in ("create", "forget", "getxattr", "lookup", "mkdir", "open", "release", "rename", "write"):
        wrap(name)
    decide, end_burst = Bursts._decide, FileSystem.end_burst

    def careful_decide(*arguments):
        with suppress(FileNotFoundError):
            if _path().read_text().startswith(("lookup ", "open ", "release ")):  # the tap would bypass these
                return -1
        return decide(*arguments)

    def faulty_end(filesystem, open_count):
        if open_count and (how := _fault("quick_open")):
            _fail(how)
        end_burst(filesystem, open_count)

    Bursts._decide, FileSystem.end_burst = careful_decide, faulty_end
    run = node.Node.run

    async def faulty_run(*arguments):
        if (how := _fault("start")) == "bug":
            raise RuntimeError("a bug at the start")
        if how:
            _fail(how)
        await run(*arguments)

    node.Node.run = faulty_run


if sys.orig_argv[-1].endswith(("forking/server.py", "aspenfs.cli.daemon")):
    _patch()
