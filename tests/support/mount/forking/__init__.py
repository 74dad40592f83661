"""Starts `aspen`, `mount.aspen`, keeper and daemon by a fork of a process that has imported them already.

Imports take four fifths of the CPU time of a daemon's start, and nearly all of a command's. The commands that
`Mount` and `Node` run for a test therefore go through `client.py` to `server.py`. A forked program has the
caller's namespaces, descriptors and environment, but the server's /proc/PID/cmdline, /proc/PID/environ and
memory, and it ends without Python's clean-up. Tests that depend on those use the fixture `unforked`.

Programs start in the ordinary way outside pytest, from a shell script, with a PYTHONPATH that has no server
(a `sitecustomize`), and everywhere with ASPEN_TEST_UNFORKED=1.
"""

import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from aspenfs.cli.mount import MALLOC_ENVIRONMENT
from tests.support.mount.forking.confinement import confined

UNFORKED: Final = "ASPEN_TEST_UNFORKED"
SEGMENT_BYTES: Final = "ASPEN_TEST_SEGMENT_BYTES"  # sets the size of a forked daemon's log segments
_HERE: Final = Path(__file__).parent
_PROGRAMS: Final = {
    (str(Path(sys.executable).with_name("aspen")),): "aspenfs.cli.aspen",
    (sys.executable, "-m", "aspenfs.cli.mount"): "aspenfs.cli.mount",
}
_sockets: dict[str, str] = {}  # of the running servers, by PYTHONPATH


@contextmanager
def serving(source: Path = _HERE.parents[3]) -> Iterator[None]:
    """Runs a server for the package in `source`, which may be an earlier release, unless one runs already."""
    if str(source) in _sockets:
        yield
        return
    with (
        tempfile.TemporaryDirectory(prefix="aspen-fork-") as directory,
        socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener,
    ):
        listener.bind(f"{directory}/socket")
        listener.listen()
        command = [*confined(), sys.executable, "-P", str(_HERE / "server.py")]
        environment = {**MALLOC_ENVIRONMENT, **os.environ, "PYTHONPATH": str(source)}
        with subprocess.Popen(command, stdin=listener, stdout=subprocess.PIPE, env=environment, cwd="/"):
            _sockets[str(source)] = listener.getsockname()
            listener.close()  # if the server fails, clients are refused and do not wait
            try:
                yield
            finally:
                del _sockets[str(source)]


def forked(command: Sequence[str], environment: Mapping[str, str]) -> Sequence[str]:
    """Returns a command that does the same through the server, if there is one, and in its confinement."""
    server = _sockets.get(environment.get("PYTHONPATH", ""))
    for start, module in _PROGRAMS.items():
        if tuple(command[: len(start)]) == start:
            if server and not environment.get(UNFORKED):
                client = [sys.executable, "-I", "-S", str(_HERE / "client.py"), server]
                command = [*client, module, *command[len(start) :]]
            return [*confined(), *command]
    return command
