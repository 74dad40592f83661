"""Parses the start of a push request: ref changes, capabilities and push options (gitprotocol-pack(5))."""

import re
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

import trio

from aspenfs import errors
from aspenfs.features.forge.core import pkt_line
from aspenfs.features.forge.core.ports import RefChange
from aspenfs.features.forge.web.smart.exchange import HttpExchange
from aspenfs.limits import KIB, MIB

COMMANDS_BYTES_MAX: Final = 10 * MIB  # some 100,000 refs
OPTIONS_BYTES_MAX: Final = 128 * KIB
_COMMAND: Final = re.compile(rb"([0-9a-f]{40}) ([0-9a-f]{40}) ([^\n]{1,4096})")


@dataclass(slots=True)
class PushCommands:
    """The commands of a push. After an error in `read`, the capabilities read so far decide how to
    report it.
    """

    changes: dict[bytes, RefChange] = field(default_factory=dict)
    capabilities: frozenset[bytes] = frozenset()
    options: list[str] = field(default_factory=list)
    is_shallow: bool = False

    async def read(self, exchange: HttpExchange) -> None:
        """Reads the ref changes and push options. Raises InvalidArgument if malformed, and TooLarge if too
        long.
        """
        await _read_section(exchange, COMMANDS_BYTES_MAX, "refs", self._add_command)
        if b"push-options" in self.capabilities:
            await _read_section(exchange, OPTIONS_BYTES_MAX, "options", self._add_option)

    def _add_command(self, line: bytes) -> None:
        if line.startswith(b"shallow "):
            self.is_shallow = True
            return
        command, _, capabilities = line.partition(b"\0")
        if not self.changes:
            self.capabilities = frozenset(capabilities.split())
        matched = _COMMAND.fullmatch(command)
        if matched is None:
            raise errors.InvalidArgument(f"not a change of a ref with SHA-1 ids: {command[:200]!r}")
        old, new = (None if value == pkt_line.NO_OBJECT else value for value in matched.group(1, 2))
        if matched[3] in self.changes:
            raise errors.InvalidArgument(f"the push names {matched[3]!r} twice")
        self.changes[matched[3]] = RefChange(matched[3], old, new)

    def _add_option(self, line: bytes) -> None:
        try:
            self.options.append(line.decode())
        except UnicodeDecodeError:
            raise errors.InvalidArgument(f"a push option is not UTF-8: {line[:80]!r}") from None


async def _read_section(
    exchange: HttpExchange, bytes_max: int, items: str, add: Callable[[bytes], None]
) -> None:
    """Calls `add` with each pkt-line up to the next flush packet."""
    total = 0
    while (head := await exchange.read(pkt_line.HEAD_BYTES)) != pkt_line.FLUSH:
        size = pkt_line.data_size(head)
        total += pkt_line.HEAD_BYTES + size
        if total > bytes_max:
            raise errors.TooLarge(f"the {items} of one push may have {bytes_max} bytes: send fewer at a time")
        add((await exchange.read(size)).removesuffix(b"\n"))
        await trio.lowlevel.checkpoint()
