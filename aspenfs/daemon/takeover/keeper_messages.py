"""The messages of a keeper: each is one JSON object, with named descriptors, in one packet of a unix socket.

docs/dev/design/takeover.md lists them. A keeper lives through upgrades, so a released message never changes
its meaning, and unknown fields are ignored.
"""

import array  # noqa: F401 – socket.send_fds would import it late
import json
import socket
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final, TypedDict

PLAN_VARIABLE: Final = "ASPEN_KEEPER_PLAN"  # the keeper's first `Plan`, as JSON
CHANNEL_VARIABLE: Final = "ASPEN_KEEPER_FD"  # the daemon's end of its socket to the keeper
_MESSAGE_BYTES_MAX: Final = 128 * 1024  # far above the options of a mount, or an error's text
_DESCRIPTORS_MAX: Final = 32

Message = dict[str, Any]


class Plan(TypedDict):
    """How to start a daemon. `variables` change the keeper's environment, where None removes one."""

    command: list[str]
    variables: dict[str, str | None]
    options: str  # MountOptions as JSON
    pause_max_s: float


def send(channel: socket.socket, message: Message, descriptors: Mapping[str, int] | None = None) -> None:
    """Sends a message. Does nothing if the other end is gone, which `receive` then reports."""
    names = descriptors or {}
    with suppress(ConnectionError):
        socket.send_fds(channel, [json.dumps([message, list(names)]).encode()], list(names.values()))


def receive(channel: socket.socket) -> tuple[Message, dict[str, int]]:
    """Waits for a message, and returns it with its descriptors. The message is empty at the end."""
    flags = socket.MSG_CMSG_CLOEXEC
    space = socket.CMSG_SPACE(4 * _DESCRIPTORS_MAX)
    try:
        try:
            data, attached, _, _ = channel.recvmsg(_MESSAGE_BYTES_MAX, space, flags)
        except ConnectionResetError:  # the other end exited with messages unread; what it sent follows
            data, attached, _, _ = channel.recvmsg(_MESSAGE_BYTES_MAX, space, flags)
        message, names = json.loads(data)
        numbers = [number for _, _, part in attached for number in memoryview(part).cast("i")]
        return dict(message), dict(zip(names, numbers, strict=True))
    except ValueError, TypeError:
        return {}, {}
