"""The replicated state machine: what a command does to a state. Pure and deterministic.

`evaluate` reads nothing but the state and the command: no clock, no randomness, no order of a set. All
nodes, and any replay, give the same effects for the same log. Belongs here: the dispatch by kind and
the lease commands. Not here: transactions (`txn.py`), history, apply-once, durability.
"""

from blake3 import blake3

from aspenfs import errors
from aspenfs.limits import LEASE_TTL_MS_MAX
from aspenfs.state_machine import commands, dedup, keys, leases, levels, records, rows, txn
from aspenfs.state_machine.commands import TXN, Command
from aspenfs.state_machine.history import spared
from aspenfs.state_machine.history.forgetting import forgetting
from aspenfs.state_machine.leases import Lease
from aspenfs.state_machine.overlay import Overlay
from aspenfs.state_machine.speculative import writers
from aspenfs.state_machine.state import Effect as Effect
from aspenfs.state_machine.state import Outcome as Outcome
from aspenfs.state_machine.state import State as State
from aspenfs.state_machine.state import nothing_changed
from aspenfs.state_machine.types import TxnResult, delete

_NS_PER_MS = 1_000_000


def evaluate(state: State, index: int, command: Command) -> Outcome:
    """Returns the outcome of `command` as log entry `index`, on a `state` that holds all earlier entries.

    The command must have been validated (`commands.check_size` or `decode`). An error caused by the command
    becomes the outcome's result. A StorageError is raised instead, because it is a fault of this node.
    """
    kind, time_ns, request_id, body, by = command
    try:
        if kind == TXN:
            compares, then, else_ = body
            if request_id is None:
                return txn.run(state, index, compares, then, else_, time_ns, by)
            return _run_once(state, index, command, *request_id)
        if kind == commands.GROUP:
            return writers.run_group(state, index, *body)
        if kind == commands.EPOCH:
            return _begin_epoch(state, index, time_ns, *body)
        if kind == commands.LEASE_GRANT:
            return _grant(state, index, time_ns, *body)
        if kind == commands.LEASE_KEEPALIVE:
            return _keepalive(state, index, time_ns, *body)
        if kind == commands.LEASE_REVOKE:
            lease = leases.require(state, *body)
            _, effects = leases.advanced(state, index, time_ns)
            return _end(state, index, [lease], effects, by, time_ns)
        if kind == commands.LEASE_EXPIRE:
            return _expire(state, index, time_ns, body, by)
        if kind == commands.COMPACT:
            return Outcome(*spared.compaction(state, index, *body), ())
        if kind == commands.SPARE:
            return Outcome(*spared.sparing(state, index, time_ns, *body), ())
        if kind == commands.ERASE:
            return Outcome(*spared.erasure(state, index, *body), ())
        if kind == commands.FORGET:
            return Outcome(None, forgetting(state, index, body), ())
        if kind == commands.LEVEL:
            return Outcome(None, levels.raised(state, index, body[0], time_ns), ())
    except errors.StorageError:
        raise
    except errors.AspenError as error:
        return nothing_changed(error)
    if kind == commands.CHECKPOINT:
        return nothing_changed(index)  # the state after this entry is compared
    assert kind == commands.NOOP, f"unchecked command of kind {kind}"
    return nothing_changed(None)


def _run_once(state: State, index: int, command: Command, client: bytes, sequence: int) -> Outcome:
    """Runs a client's transaction and records its result. A retry gets that result, and changes nothing."""
    earlier = dedup.first_result(state, index, client, sequence)
    if earlier is not None:
        return nothing_changed(earlier)
    compares, then, else_ = command.body
    outcome = txn.run(state, index, compares, then, else_, command.time_ns, command.by)
    assert isinstance(outcome.result, TxnResult)
    ran = then if outcome.result.succeeded else else_
    remembered = dedup.remembered(state, index, client, sequence, outcome.result, command.time_ns, ran)
    return Outcome(outcome.result, [*outcome.effects, *remembered], outcome.events)


def _grant(state: State, index: int, time_ns: int, lease: int, ttl_ms: int) -> Outcome:
    if leases.find(state, lease) is not None:
        raise errors.AlreadyExists(f"lease {lease} already exists")
    now, effects = leases.advanced(state, index, time_ns)
    effects.append(leases.written(index, Lease(lease, ttl_ms, now + ttl_ms * _NS_PER_MS)))
    return Outcome(lease, effects, ())


def _begin_epoch(state: State, index: int, time_ns: int, node: int, lease: int, position: int) -> Outcome:
    """Begins a writer epoch: revokes the node's previous lease, grants `lease`, and attaches a new writer
    row.

    This is one entry, because a crash between the steps would leave a ten-year lease that no row refers to.
    """
    effects = list(_grant(state, index, time_ns, lease, LEASE_TTL_MS_MAX).effects)
    granted = Overlay(state)
    granted.stage(index, tuple(effects))
    deletions = []
    if last := writers.find(state, node):
        deletions = [delete(key) for key in leases.attached(state, last.lease)]
        effects.append((keys.lease_key(last.lease), None))
    changed = txn.run(granted, index, (), [*deletions, writers.written(node, lease, position)], ())
    return Outcome(lease, [*changed.effects, *effects], changed.events)


def _keepalive(state: State, index: int, time_ns: int, lease: int) -> Outcome:
    held = leases.require(state, lease)
    now, effects = leases.advanced(state, index, time_ns)
    effects.append(leases.written(index, held._replace(deadline_ns=now + held.ttl_ms * _NS_PER_MS)))
    return Outcome(held.ttl_ms, effects, ())


def _expire(state: State, index: int, time_ns: int, candidates: tuple[int, ...], by: bytes) -> Outcome:
    """Ends the leases in `candidates` whose deadline has passed in log time. The result is their number.

    Leases that were renewed between the proposal and this entry stay.
    """
    now, effects = leases.advanced(state, index, time_ns)
    current = [leases.find(state, lease) for lease in dict.fromkeys(candidates)]
    due = [lease for lease in current if lease is not None and lease.deadline_ns <= now]
    return _end(state, index, due, effects, by, time_ns)._replace(result=len(due))


def _end(
    state: State, index: int, ended: list[Lease], effects: list[Effect], by: bytes, time_ns: int
) -> Outcome:
    """Returns the outcome of removing the leases and all keys attached to them."""
    to_delete = [key for lease in ended for key in leases.attached(state, lease.lease)]
    removed = txn.removal(state, index, to_delete, None, by, time_ns)
    # An effect is a key and its new record. With None it deletes the lease's row.
    gone: list[Effect] = [(leases.written(index, lease)[0], None) for lease in ended]
    return Outcome(None, [*removed.effects, *gone, *effects], removed.events)


def state_hash(state: State) -> bytes:
    """Returns the digest of all rows (`rows.py`), which is equal on all nodes that applied the same log.

    It reads the whole state.
    """
    digest = blake3()
    for key, record in state.items(b"", b""):
        digest.update(rows.pack(key, records.pack(record)))
    return digest.digest()
