"""The key process. It runs as `python -m` of this module, with a socket as its standard input.

Before it accepts a key, it forbids core dumps and inspection by other processes, and locks its memory against
swapping where that is allowed. Its first response says whether it has. It exits with the daemon, and writes
nothing but responses and the message of a handover.

That message goes to the key process of the daemon's successor, which may be of another release:

    format (1 byte: 1) | root key (32 bytes) | the secret of `KeyHolder.recipient` (32 bytes, or absent)
"""

import ctypes
import os
import resource
import signal
import socket
import struct
import sys
from typing import Any, Final

from aspenfs import errors
from aspenfs.features.access.core.seal.keyholder import KeyHolder
from aspenfs.features.access.core.seal.keyring import KEY_BYTES
from aspenfs.features.access.service.keyholder import frames
from aspenfs.features.access.service.keyholder.files import FileKeyHolder
from aspenfs.host.system import SystemEntropy

_PR_SET_PDEATHSIG = 1
_PR_SET_DUMPABLE = 4
_MCL_CURRENT = 1
_MCL_FUTURE = 2
_MCL_ONFAULT = 4  # locks a page at its first use; without it, malloc's reserve and all libraries are loaded
_HANDOVER_FORMAT: Final = b"\x01"
_DESCRIPTOR: Final = struct.Struct("i")
_RIGHTS_BYTES: Final = socket.CMSG_LEN(_DESCRIPTOR.size)
METHODS: Final = frozenset(
    (
        "found",
        "share_anew",
        "next_shares",
        "recipient",
        "replaced",
        "offer_share",
        "forget_shares",
        "seal",
        "load",
        "rotated",
        "without",
        "terms",
        "derive",
        "derive_by",
        "check_set",
        "wrap_root",
        "prove",
        "give_up",
        "open_by_file",
        "check_file",
        "found_by_file",
        "hand_over",
        "take_over",
    )
)


def protect(parent: int) -> bool:
    """Protects this process's memory from dumps and swapping, and ties its life to the process `parent`.

    Returns whether the memory is locked. Raises NotPermitted if dumps cannot be disabled.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:
        sys.exit(1)  # the parent has died already, so no death signal will come
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    if libc.prctl(_PR_SET_DUMPABLE, 0):
        raise errors.NotPermitted("prctl(PR_SET_DUMPABLE) failed: the keys could be dumped")
    return not libc.mlockall(_MCL_CURRENT | _MCL_FUTURE | _MCL_ONFAULT)


class ProcessKeyHolder(FileKeyHolder):
    def hand_over(self, successor: socket.socket) -> None:
        """Sends the root key. The keyring is not sent, since the store has its newest form."""
        root_key, _ = self._open()
        successor.send(_HANDOVER_FORMAT + root_key + self._identity)

    def take_over(self, predecessor: socket.socket, keyring: bytes, for_members: bytes = b"") -> None:
        """Unseals with the message of `hand_over`, and leaves that in the socket: this daemon may still fail
        to start.

        Raises NotSupported for an unknown format, and AccessDenied if the key does not decrypt `keyring`.
        """
        message = predecessor.recv(1 + 2 * KEY_BYTES, socket.MSG_PEEK | socket.MSG_DONTWAIT)
        if message[:1] != _HANDOVER_FORMAT:
            raise errors.NotSupported(
                "the previous daemon left the keys in a format that this release does not support"
            )
        self._identity = message[1 + KEY_BYTES :]
        self._follow(message[1 : 1 + KEY_BYTES], keyring, for_members)
        self.forget_shares()


class KeyServer:
    def __init__(self, connection: socket.socket, holder: KeyHolder) -> None:
        self._connection = connection
        self._holder = holder

    def serve(self) -> None:
        """Handles requests one at a time until the daemon closes the socket."""
        while True:
            header, rights, _, _ = self._connection.recvmsg(frames.LENGTH_BYTES, _RIGHTS_BYTES)
            if not header:
                return
            if len(header) < frames.LENGTH_BYTES:
                header += self._received(frames.LENGTH_BYTES - len(header))
            method, arguments = frames.unpacked(self._received(frames.length(header)))
            if rights:  # SCM_RIGHTS: the socket that `hand_over` or `take_over` gets as its first argument
                _, _, packed_descriptor = rights[0]
                (descriptor,) = _DESCRIPTOR.unpack(packed_descriptor)
                with socket.socket(fileno=descriptor) as passed:
                    answer = self.answer(method, [passed, *arguments])
            else:
                answer = self.answer(method, arguments)
            self._connection.sendall(frames.packed(answer))

    def _received(self, size: int) -> bytes:
        return self._connection.recv(size, socket.MSG_WAITALL)

    def answer(self, method: str, arguments: Any) -> Any:
        """Calls a method of the key holder. Returns [error's name, its message, result, term, progress]."""
        error = ""
        message = ""
        result = None
        try:
            assert method in METHODS
            result = getattr(self._holder, method)(*arguments)
        except errors.AspenError as raised:
            error, message = type(raised).__name__, str(raised)
        return [error, message, result, self._holder.term, self._holder.progress]


def main() -> None:
    connection = socket.socket(fileno=os.dup(0))
    server = KeyServer(connection, ProcessKeyHolder(SystemEntropy()))
    error = message = ""
    is_locked = False
    try:
        is_locked = protect(int(sys.argv[1]))
    except errors.AspenError as raised:
        error, message = type(raised).__name__, str(raised)
    connection.sendall(frames.packed([error, message, is_locked, 0, 0]))
    if not error:
        os.dup2(1, 2)  # /dev/null: the log has why a start failed, but a later traceback might quote a key
        server.serve()


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C reaches this process too; only the daemon ends it
    main()
