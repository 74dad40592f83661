"""Reads the proof of a login, such as a JWT or a secret ID, from a file, a variable or a command.

`aspen login` and client mounts share it. No error repeats what was read.
"""

import os
import signal
import subprocess
from contextlib import suppress
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.host import user_files
from aspenfs.limits import KIB

PROOF_BYTES_MAX: Final = 12 * KIB  # it must fit into a client's greeting
COMMAND_S: Final = 30  # after which a command is killed


class ProofSource(NamedTuple):
    """`kind` is "file", "env" or "command", and `value` names it. With "text", `value` is the proof."""

    kind: str
    value: str

    def __repr__(self) -> str:
        names = {"file": self.value, "env": f"${self.value}", "command": "the proof command"}
        return names.get(self.kind, "standard input")

    @property
    def is_lasting(self) -> bool:
        """Whether it only says where the proof is, and can be read again later. A pipe cannot."""
        return os.path.isfile(self.value) if self.kind == "file" else self.kind != "text"

    def read(self) -> str:
        """Returns the present proof without its line end. It blocks. Raises InvalidArgument."""
        try:
            content = self._bytes()
            if len(content) > PROOF_BYTES_MAX:
                raise errors.TooLarge
            text = user_files.decode(content, repr(self)).rstrip("\r\n")
        except OSError as error:
            raise errors.InvalidArgument(f"{self}: {error.strerror}") from None
        except errors.TooLarge:
            raise errors.InvalidArgument(
                f"the credential from {self} is too large: the limit is {PROOF_BYTES_MAX} bytes"
            ) from None
        if not text:
            raise errors.InvalidArgument(f"the credential from {self} is empty")
        return text

    def _bytes(self) -> bytes:
        if self.kind == "file":
            return user_files.read_bytes(self.value, PROOF_BYTES_MAX)
        if self.kind == "command":
            return _output(self.value)
        return os.fsencode(os.environ.get(self.value, "") if self.kind == "env" else self.value)


def _output(command: str) -> bytes:
    """Runs a shell command, whose errors go to this process's stderr, and returns its output."""
    with subprocess.Popen(
        command, shell=True, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, start_new_session=True
    ) as process:
        try:
            output, _ = process.communicate(timeout=COMMAND_S)
        except subprocess.TimeoutExpired:
            raise errors.InvalidArgument(f"the proof command did not exit within {COMMAND_S} s") from None
        finally:
            if process.returncode is None:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
    if process.returncode:
        raise errors.InvalidArgument(f"the proof command failed with exit code {process.returncode}")
    return output
