"""The format of the state database: one byte in its `meta`, which every release reads before anything else.

    bits 0-5   the feature level of the rows (docs/dev/design/store.md)
    bit 7      some values have checksums (`checksums.py`)
    bit 6      all values have checksums, so a value without is damaged

Release 0.1.0 accepts only the value 1, so it opens only states that it could have written itself.
"""

from typing import Final, NamedTuple

from aspenfs.errors import Corrupt, UpgradeNeeded
from aspenfs.state_machine import levels

KEY: Final = b"format"  # its value never has checksums
_SOME = 0x80
_ALL = 0x40
_LEVEL = 0x3F


class StateFormat(NamedTuple):
    level: int = levels.FIRST
    seals: bool = False
    complete: bool = False

    def pack(self) -> bytes:
        return bytes([self.level | self.seals * _SOME | self.complete * _ALL])


def unpack(path: str, stored: bytes | None) -> StateFormat:
    """Decodes the format byte. Raises Corrupt if it is invalid, and UpgradeNeeded if a newer release wrote
    it.
    """
    format_byte = stored[0] if stored is not None and len(stored) == 1 else 0
    known = StateFormat(format_byte & _LEVEL, bool(format_byte & _SOME), bool(format_byte & _ALL))
    if known.level < levels.FIRST or (known.complete and not known.seals):
        raise Corrupt(
            path, 0, f"unknown state format {stored!r}", "restore a backup, or another node's state"
        )
    check_known(path, known.level)
    return known


def check_known(path: str, level: int) -> None:
    if level > levels.KNOWN:
        raise UpgradeNeeded(
            f"{path} has feature level {level}, but this release of aspenfs supports levels up to "
            f"{levels.KNOWN}: install the release that wrote it, or a newer one"
        )


assert levels.KNOWN <= _LEVEL
