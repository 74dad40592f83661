"""Records who has written, deleted or erased a secret, from feature level 8 on.

An *act* is stored in the sealed metadata as [operation, time in ns, writer], and a rename adds the new path.
A write that has made a secret other than by a rename adds "" and true, which release 0.7.0 ignores.
A secret that is erased has no metadata any more, so it leaves a sealed `Erasure` for 30 days.
"""

import hashlib
import json
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, Final, NamedTuple, Self

from aspenfs.state_machine.history.attribution import Writer

ERASURES: Final = "n/"
ERASURE_KEPT_NS: Final = 30 * 86_400 * 10**9  # as long as the last value of a deleted key
# The operations, in Vault's words where it has one.
WRITES: Final = ("create", "update", "patch", "import")
REMOVALS: Final = ("delete", "rename", "destroy")
SETTINGS: Final = "metadata"
_WRITERS_KEPT: Final = 1024


class SecretAct(NamedTuple):
    operation: str
    time_ns: int
    writer: Writer
    target: str = ""  # the new path after a rename
    is_original: bool = False  # it has created the secret, and certainly not by a rename

    @classmethod
    def of_fields(cls, fields: Sequence[Any]) -> Self:
        # `target` and `is_original` may be missing, and a later release's further fields are ignored.
        return cls(fields[0], fields[1], Writer.of_fields(fields[2]), *fields[3:5])

    def as_json(self) -> str:
        if self.target:
            return json.dumps(self)
        mark = ', "", true' if self.is_original else ""
        return f'["{self.operation}", {self.time_ns}, {_writer_json(self.writer)}{mark}]'


@lru_cache(_WRITERS_KEPT)
def _writer_json(writer: Writer) -> str:
    return json.dumps(writer, separators=(",", ":"))


def as_in_vault(act: SecretAct | None) -> dict[str, str] | None:
    """Returns the value of Vault's fields `created_by`, `deleted_by` and `last_updated_by`."""
    if act is None:
        return None
    writer = act.writer
    shown = {"actor": writer.label, "operation": act.operation}
    if writer.entity_id:
        return shown | {"client_id": writer.entity_id, "entity_id": writer.entity_id}
    return shown | {"client_id": _digest(writer.user)}


class Erasure(NamedTuple):
    """The note on a secret that is gone with all its versions. `target` is its new path after a rename."""

    path: str
    created_ns: int
    target: str
    act: SecretAct

    @property
    def row(self) -> str:
        return erasures_from(self.act.time_ns) + _digest(self.path)  # names of rows are not sealed

    def packed(self) -> bytes:
        return json.dumps(self).encode()

    @classmethod
    def unpacked(cls, packed: bytes) -> Self:
        path, created_ns, target, act, *_ = json.loads(packed)
        return cls(path, created_ns, target, SecretAct.of_fields(act))


def erasures_from(time_ns: int) -> str:
    """Returns a name that sorts just before the rows of the erasures from this time on."""
    return f"{ERASURES}{max(time_ns, 0):020d}-"


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:32]
