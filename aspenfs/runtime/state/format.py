"""The format of the state database: one byte in its `meta`, which every release reads before anything else.

    bits 0-5   the feature level of the rows (docs/design/levels.md)
    bit 7      some values have a seal (`checksums.py`)
    bit 6      all values have one: what has none is damaged

Release 0.1.0 knows 1 alone, and refuses the others. So it opens a state that is like its own ones.
"""

from typing import Final, NamedTuple

from aspenfs.errors import Corrupt, UpgradeNeeded
from aspenfs.kv import levels

KEY: Final = b"format"  # its value never has a seal
_SOME, _ALL, _LEVEL = 0x80, 0x40, 0x3F


class Format(NamedTuple):
    level: int = levels.FIRST
    seals: bool = False
    complete: bool = False

    def pack(self) -> bytes:
        return bytes([self.level | self.seals * _SOME | self.complete * _ALL])


def unpack(path: str, stored: bytes | None) -> Format:
    """Corrupt; UpgradeNeeded: a newer release wrote it."""
    found = stored[0] if stored is not None and len(stored) == 1 else 0
    known = Format(found & _LEVEL, bool(found & _SOME), bool(found & _ALL))
    if known.level < levels.FIRST or (known.complete and not known.seals):
        raise Corrupt(path, 0, f"state format {stored!r}", "restore a backup, or another node's state")
    check_known(path, known.level)
    return known


def check_known(path: str, level: int) -> None:
    if level > levels.KNOWN:
        raise UpgradeNeeded(f"{path} has feature level {level}, and this release of aspenfs knows levels up "
                            f"to {levels.KNOWN}: install the release that wrote it, or a newer "
                            "one")  # fmt: skip


assert levels.KNOWN <= _LEVEL
