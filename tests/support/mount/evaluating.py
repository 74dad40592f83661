"""A process that keeps descriptors and locks for a test, and makes the calls that the test sends it.

Each line of its input is Python, and is answered by a line of JSON: the value of an expression, "ok" for
None and for a statement, or the name of the errno. SIGUSR1 interrupts a call with EINTR.
"""

import errno
import fcntl
import json
import os
import select
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any


class Caller:
    """Starts the process in a directory. `close` ends it."""

    def __init__(self, directory: Path, deadline_s: float) -> None:
        command = [sys.executable, "-I", "-S", __file__, str(directory)]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self.process = subprocess.Popen(
            command, bufsize=0, process_group=0, **pipes
        )  # it is a job of its own
        self._deadline_s = deadline_s

    def __call__(self, *lines: str) -> str:
        """Returns the results of the lines, with spaces between them."""
        return " ".join(str(self.begin(line).result()) for line in lines)

    def prepare(self, *lines: str) -> Caller:
        for line in lines:
            assert (found := self(line)) not in errno.errorcode.values(), (line, found)
        return self

    def begin(self, line: str) -> Caller:
        assert self.process.stdin is not None
        self.process.stdin.write(f"{line}\n".encode())
        return self

    def has_result(self, seconds: float = 0) -> bool:
        return bool(select.select([self.process.stdout], [], [], seconds)[0])

    def result(self) -> Any:
        assert self.process.stdout is not None
        assert self.has_result(self._deadline_s), "the call does not return"
        return json.loads(self.process.stdout.readline())

    def interrupt(self) -> Any:
        self.process.send_signal(signal.SIGUSR1)
        return self.result()

    def close(self) -> None:
        self.process.kill()


def new(path: str, data: bytes = b"old", flags: int = 0, mode: int = 0o644) -> int:
    """Returns a descriptor of a new file whose content is synced."""
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | flags, mode)
    os.write(descriptor, data)
    os.fsync(descriptor)
    return descriptor


def put(descriptor: int, data: bytes = b"new") -> None:
    assert os.pwrite(descriptor, data, 0) == len(data)


def get(descriptor: int) -> str:
    os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
    return os.pread(descriptor, 8, 0).decode()


def _interrupted(*_: object) -> None:
    raise OSError(errno.EINTR, "interrupted")


def main() -> None:
    signal.signal(signal.SIGUSR1, _interrupted)
    os.chdir(sys.argv[1])
    names = {**vars(os), **vars(fcntl), "new": new, "put": put, "get": get}
    for line in sys.stdin:
        try:
            code = compile(line, "line", "eval")
        except SyntaxError:
            code = compile(line, "line", "exec")
        try:
            found = eval(code, names)
        except OSError as error:
            found = errno.errorcode[error.errno or 0]
        print(json.dumps("ok" if found is None else found), flush=True)


if __name__ == "__main__":
    main()
