"""Evaluates FORGET, which erases single versions of users' keys and leaves the rest of the history readable.

An erased version keeps its row, with a placeholder and a mark (`history.erased`). The command also reaches
the two copies that the state may have of it: a spared value, and the first bytes in the journal. It never
changes a key's present record, or a snapshot.

The command names each version, so the choice of them is no part of the log's format
(`features/kv/service/history/forget_plan.py`).
"""

from collections.abc import Sequence
from typing import NamedTuple

from aspenfs.state_machine import journal, keys
from aspenfs.state_machine.history import history, spared
from aspenfs.state_machine.state import Effect, State


class Forgotten(NamedTuple):
    """One version in the body of FORGET."""

    key: bytes
    revision: int  # that has written it
    number: int  # the same for all versions with the same bytes; a digest would let a password be guessed
    moved_to: bytes  # the key that it was renamed to, which its bytes can no longer prove; or empty


def forgetting(state: State, index: int, versions: Sequence[Forgotten]) -> list[Effect]:
    """Returns the effects of FORGET. It passes over versions that are gone, or erased already."""
    effects: dict[bytes, Effect] = {}  # by row, since a command may name a version twice
    spared_values = spared.Replacements(state, index)
    for key, revision, number, moved_to in versions:
        row_key = keys.version_key(key, revision)
        version = state.get(row_key)
        if version is None:
            for place, value in spared_values.find(key, revision):
                spared_values.replace(key, place, history.erased(value, index, number, moved_to))
        elif history.has_own_value(version) and not history.is_erased(version):
            effects[row_key] = row_key, history.erased(version, index, number, moved_to)
    writes = {(key, revision) for key, revision, _, _ in versions}
    return [*effects.values(), *spared_values.effects(), *journal.without_values(state, index, writes)]
