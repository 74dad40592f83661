"""Applies entries to a state or an engine, in place of a log."""

from typing import Any

from aspenfs import errors
from aspenfs.state_machine import commands
from aspenfs.state_machine.apply import evaluate
from aspenfs.state_machine.commands import Command
from aspenfs.state_machine.engine import Engine
from aspenfs.state_machine.memory_state import MemoryState
from aspenfs.state_machine.state import Outcome
from aspenfs.state_machine.types import Operation, prefix_end


class Log:
    """Applies entries to a state; indices may be skipped, as if other entries were there."""

    def __init__(self) -> None:
        self.state = MemoryState()
        self.index = 0

    def run(self, kind: int, *body: Any, time_ns: int = 0, dedup: tuple[bytes, int] | None = None) -> Outcome:
        self.index += 1
        outcome = evaluate(self.state, self.index, Command(kind, time_ns, dedup, body))
        self.state.apply(outcome.effects)
        return outcome

    def txn(self, *operations: Operation, dedup: tuple[bytes, int] | None = None) -> Outcome:
        return self.run(commands.TXN, (), operations, (), dedup=dedup)

    def keys(self, prefix: bytes) -> list[bytes]:
        return [key for key, _ in self.state.items(prefix, prefix_end(prefix))]


def run(engine: Engine, *operations: Operation, origin: object = None) -> int:
    index, outcome = engine.submit(engine.txn_command([], operations)[0], origin)
    assert not isinstance(outcome.result, errors.AspenError)
    return index


def settle(engine: Engine, base: MemoryState) -> None:
    engine.committed_to(engine.revision)
    base.apply(engine.overlay.pending(engine.revision))
    engine.overlay.evict(engine.revision)
