"""The checks that no sabotage reaches first: each fires on a report that breaks its rule."""

from collections.abc import Callable, Sequence

import pytest

from aspenfs.cluster.raft.types import Configuration, Entry, EntryKind, HardState, Role
from aspenfs.state_machine.types import NO_ATTRIBUTES, Record
from tools.simulator.invariants import Invariants, Violation
from tools.simulator.state import SimState

ALONE, VOTED = Configuration((1,)), HardState(2, 1)
LOG = [Entry(2, index, EntryKind.NORMAL, b"") for index in (1, 2, 3)]


def write(record: Invariants, node: int, term: int, *indices: int, kind: int = EntryKind.NORMAL) -> None:
    record.wrote(node, [Entry(term, index, kind, b"other") for index in indices], None, Role.LEADER)


def restart(
    record: Invariants, log: Sequence[Entry] = LOG, hard: HardState = VOTED, applied: int = 1
) -> None:
    record.started(1, 0, log, hard, applied, 2, ALONE, 0)


@pytest.mark.parametrize(("check", "report"), [
    ("leader-append-only", lambda record: record.truncates(1, 2, Role.LEADER)),
    ("term-monotone", lambda record: record.wrote(1, (), HardState(1, 0), Role.FOLLOWER)),
    ("vote-kept", lambda record: record.wrote(1, (), HardState(2, 2), Role.FOLLOWER)),
    ("log-contiguous", lambda record: write(record, 1, 2, 5)),
    ("log-terms", lambda record: write(record, 1, 1, 4)),
    ("log-matching", lambda record: write(record, 3, 2, 1)),
    ("one-configuration", lambda record: write(record, 1, 2, 4, 5, kind=EntryKind.CONFIGURATION)),
    ("transfer-committed", lambda record: record.state_installed(2, 3, 2)),
    ("committed-kept", lambda record: record.state_installed(1, 1, 2)),
    ("term-monotone", lambda record: restart(record, hard=HardState(2, 0))),
    ("state-durable", lambda record: restart(record, applied=0)),
    ("log-durable", lambda record: restart(record, LOG[:2])),
    ("log-durable", lambda record: restart(record, [*LOG[:2], LOG[2]._replace(term=3)])),
    ("applied-in-log", lambda record: restart(record, applied=4)),
    ("state-machine-safety", lambda record: record.decides(2, 1)),
    ("state-machine-safety", lambda record: record.looked_at(2, Role.FOLLOWER, 2, 1, ALONE)),
    ("stickiness", lambda record: record.grants(2, 3, own_term=0, own_ns=1)),
    ("one-leader-a-term", lambda record: record.looked_at(2, Role.LEADER, 2, 0, Configuration((2,)))),
    ("leader-completeness", lambda record: record.looked_at(2, Role.LEADER, 3, 0, Configuration((2,)))),
    ("commit-monotone", lambda record: record.looked_at(1, Role.LEADER, 2, 1, ALONE)),
    ("commit-in-log", lambda record: record.looked_at(1, Role.LEADER, 2, 4, ALONE)),
    ("applied-in-order", lambda record: record.applies(1, LOG[1], ())),
    ("applied-committed", lambda record: record.applies(2, LOG[0]._replace(term=1), ())),
])  # fmt: skip
def test_a_broken_rule_is_named(check: str, report: Callable[[Invariants], object]) -> None:
    """Node 1 leads term 2, with 3 entries durable, 2 committed, 1 in its state. Node 2 has a stale entry."""
    record = Invariants()
    write(record, 2, 1, 1)
    record.wrote(1, LOG, VOTED, Role.LEADER)
    record.sync_started(1)
    record.sync_ended(1)
    record.state_synced(1, 1)
    record.looked_at(1, Role.LEADER, 2, 2, ALONE)
    with pytest.raises(Violation, match=f"^{check}:"):
        report(record)


def test_a_truncation_at_the_end_of_the_log_breaks_no_rule() -> None:
    record = Invariants()
    record.wrote(1, LOG, VOTED, Role.LEADER)
    record.truncates(1, 3, Role.LEADER)
    assert record.node(1).last == 3


def test_an_ignored_commit_beyond_the_log_commits_nothing() -> None:
    record = Invariants(frozenset({"commit-in-log", "commit-own-term"}))
    record.looked_at(1, Role.LEADER, 2, 1, ALONE)
    assert record.committed == {}


def test_a_commit_after_a_gap_is_noticed() -> None:
    record = Invariants(frozenset({"transfer-committed", "commit-durable"}))
    record.state_installed(1, 3, 2)
    write(record, 1, 2, 4)
    with pytest.raises(Violation, match=r"^commit-contiguous:"):
        record.looked_at(1, Role.FOLLOWER, 2, 4, ALONE)


def test_a_row_that_no_entry_wrote_is_noticed() -> None:
    state = SimState()
    state.apply([(b"k/a", Record(b"", 1, 1, 1, 0, 0, NO_ATTRIBUTES))], 0, {})
    with pytest.raises(Violation, match=r"^state-hash:"):
        Invariants().check_state(1, state, 0)
