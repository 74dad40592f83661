"""Serves transactions and linearizable reads on a simulated process, as `NodeStore` does in the daemon.

Call these functions through `SimProcess.do`. Each passes its result to a callback, unless the process ends
first.
"""

from collections.abc import Callable
from typing import Any

from aspenfs.cluster.raft.types import Entry, EntryKind
from aspenfs.errors import AspenError, NoSpace
from aspenfs.state_machine import commands, scopes
from aspenfs.state_machine.commands import Command
from aspenfs.state_machine.engine import Engine
from tools.simulator.process import SimProcess
from tools.simulator.scheduler import MS

Done = Callable[[object], object]
Look = Callable[[Engine], Any]


def submit(process: SimProcess, command: Command, done: Done) -> None:
    """Submits a command. `done` gets its result once it is committed and applied on this node, or an
    AspenError.
    """
    encoded = commands.encode(command)
    if process.replica.alone:
        _accept(process, command, encoded, done)
    else:
        process.replica.propose(encoded, (command, None), done, repeatable=command.dedup is not None)
        process.replica.pump()


def _accept(process: SimProcess, command: Command, encoded: bytes, done: Done) -> None:
    """Executes a command on a single node: it is logged and visible at once, and acknowledged once it is
    durable.
    """
    index, outcome = process.engine.prepare(command)
    if isinstance(outcome.result, AspenError):
        done(outcome.result)
        return
    term = process.raft.term
    kind = int(EntryKind.NORMAL)
    entry = Entry(term, index, kind, encoded)
    try:
        process.wal.append(kind, term, index, encoded)
    except NoSpace as error:
        done(error)
        return
    process.invariants.wrote(process.node, [entry], None, process.raft.role)
    process.note_term(index, term)
    process.engine.accept(index, outcome)
    process.replica.accept(kind, encoded)
    process.evaluated.add(index, outcome.effects)
    process.report(entry, accepted=True)
    process.request()
    process.when_committed(index, lambda: done(outcome.result))


def can_read_now(process: SimProcess, path: bytes) -> bool:
    """Whether the mount would show a path of `kv/` without waiting, and all that it shows is durable."""
    is_durable = process.engine.committed_revision == process.engine.revision
    return is_durable and not process.paused and process.replica.can_read(scopes.of_name(path))


def read(
    process: SimProcess, look: Look, done: Callable[[Any, int], object], failed: Callable[[], object]
) -> None:
    """Does a linearizable read: calls `look` on a state that includes every commit from before the call.

    `done` gets the result and its revision. `failed` is called instead if there is no quorum.
    """
    at_call = process.invariants.acknowledged
    replica = process.replica
    engine = process.engine
    rng = process.machine.rng

    def answer(how: str, seen: Any, revision: int) -> None:
        process.invariants.may_read(process.node, revision, at_call, how)
        process.when_committed(revision, lambda: done(seen, revision))

    def indexed(result: object) -> None:
        if isinstance(result, AspenError):
            failed()
        else:
            answer("a read", look(engine), engine.revision)

    def confirm_lease(seen: Any, revision: int) -> None:
        # The process may have stood still since: the lease must hold after the state was read.
        replica.keep_lease()
        if replica.can_read():
            answer("a read under lease", seen, revision)
        else:
            ask()

    def ask() -> None:
        replica.read(indexed)
        replica.pump()

    replica.keep_lease()
    if replica.can_read():
        seen, revision = look(engine), engine.revision
        delay = rng.choice((0, 0, rng.randrange(5 * MS)))
        process.scheduler.after(delay, lambda: process.do(confirm_lease, seen, revision), "read")
    else:
        ask()
