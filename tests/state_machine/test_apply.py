"""What only the log's reader can do: entries far apart, expiries overtaken, states compared whole."""

from typing import Any

import pytest

from aspenfs import errors
from aspenfs.limits import (
    COMPACT_EFFECTS_MAX,
    COMPACT_REVISIONS_MAX,
    DEDUP_REVISIONS,
    DEDUP_S,
    TXN_DELETED_KEYS_MAX,
)
from aspenfs.state_machine import commands, keys, leases
from aspenfs.state_machine.history import history
from aspenfs.state_machine.types import append, delete, delete_range, merge, put
from tests.support.state_machine.entries import Log

SECOND = 1_000_000_000
CLIENT, OTHER = b"c" * 16, b"o" * 16


def test_a_client_is_forgotten_by_log_position() -> None:
    log = Log()
    log.txn(merge(b"f/a", append(b"x")), dedup=(CLIENT, 1))
    log.index = DEDUP_REVISIONS - 1
    log.txn(merge(b"f/a", append(b"x")), dedup=(CLIENT, 1))
    record = log.state.get(b"f/a")
    assert record is not None
    assert record.value == b"x", "the last index at which it is remembered"
    log.txn(merge(b"f/a", append(b"y")), dedup=(CLIENT, 1))
    record = log.state.get(b"f/a")
    assert record is not None
    assert record.value == b"xy"


@pytest.mark.parametrize("later_s", [DEDUP_S, -DEDUP_S])
def test_at_level_5_a_client_is_remembered_for_an_hour_however_busy_the_log_is(later_s: int) -> None:
    def write(client: bytes, sequence: int, time_s: int) -> Any:
        time_ns = (DEDUP_S + time_s) * SECOND
        return log.run(commands.TXN, (), (), (), time_ns=time_ns, dedup=(client, sequence)).result

    log = Log()
    log.run(commands.LEVEL, 5)
    first = write(CLIENT, 1, 0)
    log.index += DEDUP_REVISIONS
    write(OTHER, 1, DEDUP_S - 1)
    assert write(CLIENT, 1, DEDUP_S - 1) == first
    write(OTHER, 2, later_s)
    assert log.keys(keys.CLIENT) == [keys.CLIENT + OTHER]


def test_the_table_of_clients_shrinks_back() -> None:
    log = Log()
    for number in range(50):
        client = number.to_bytes(16, "big")
        for sequence in (1, 2, 3):
            log.txn(dedup=(client, sequence))
    assert len(log.keys(keys.CLIENT)) == len(log.keys(keys.CLIENT_AT)) == 50
    log.index += DEDUP_REVISIONS
    for sequence in range(1, 14):
        log.txn(dedup=(CLIENT, sequence))
    assert log.keys(keys.CLIENT) == [keys.CLIENT + CLIENT]
    assert log.keys(keys.CLIENT_AT) == [keys.CLIENT_AT + keys.pack_u64(log.index) + CLIENT]


def test_a_client_that_comes_back_after_its_expiry_is_remembered_again() -> None:
    log = Log()
    log.txn(dedup=(CLIENT, 9))
    log.txn(dedup=(OTHER, 1))
    log.index += DEDUP_REVISIONS
    first = log.txn(merge(b"f/a", append(b"x")), dedup=(CLIENT, 1))
    touched = [key for key, _ in first.effects]
    assert len(touched) == len(set(touched)), "one effect per key"
    assert log.txn(merge(b"f/a", append(b"x")), dedup=(CLIENT, 1)).result == first.result
    assert log.keys(keys.CLIENT) == [keys.CLIENT + CLIENT]


def test_an_expiry_spares_leases_kept_alive_before_it_and_unknown_ones() -> None:
    log = Log()
    for lease in (1, 2):
        log.run(commands.LEASE_GRANT, lease, 1_000, time_ns=10 * SECOND)
        log.txn(put(b"k/%d" % lease, b"", lease))
    log.run(commands.LEASE_KEEPALIVE, 2, time_ns=11 * SECOND)
    outcome = log.run(commands.LEASE_EXPIRE, 2, 1, 1, 3, time_ns=11 * SECOND)
    assert outcome.result == 1
    assert [(event.key, event.record) for event in outcome.events] == [(b"k/1", None)]
    assert [lease.lease for lease in leases.all_leases(log.state)] == [2]
    assert log.run(commands.LEASE_EXPIRE, 2, time_ns=12 * SECOND).result == 1
    assert log.keys(b"k/") == log.keys(keys.LEASE) == log.keys(keys.ATTACHED) == []


def test_a_deletion_of_too_many_keys_is_refused_whole() -> None:
    log = Log()
    for number in range(0, TXN_DELETED_KEYS_MAX + 1, 100):
        log.txn(
            *(put(b"f/%d" % at, b"") for at in range(number, min(number + 100, TXN_DELETED_KEYS_MAX + 1)))
        )
    refused = log.txn(put(b"f/other", b""), delete_range(b"f/", b"f0"))
    assert isinstance(refused.result, errors.TxnTooLarge)
    assert (refused.effects, refused.events) == ((), ())
    outcome = log.txn(delete(b"f/0"), delete_range(b"f/", b"f0"))
    assert len(outcome.events) == TXN_DELETED_KEYS_MAX + 1
    assert log.keys(b"f/") == []


def test_compaction_of_everything_leaves_the_current_records_only() -> None:
    log = Log()
    for number in range(30):
        log.txn(put(b"k/%d" % (number % 4), b"%d" % number), delete(b"k/%d" % ((number + 1) % 4)))
    current = {key: log.state.get(key) for key in log.keys(b"k/")}
    log.txn(put(b"f/last", b""))
    assert log.run(commands.COMPACT, log.index).result == 0
    assert {key: log.state.get(key) for key in log.keys(b"k/")} == current
    assert log.keys(keys.VERSION_OF) == log.keys(keys.CHANGED_AT) == []


def test_compaction_takes_a_bounded_part_at_a_time() -> None:
    log = Log()
    for number in range(COMPACT_REVISIONS_MAX + 1):
        log.txn(put(b"k/a", b"%d" % number))
    first = log.run(commands.COMPACT, log.index)
    assert first.result == 0, "the newest revision itself stays"
    log = Log()
    for _ in range(300):
        log.txn(*(put(b"k/%d" % number, b"") for number in range(100)))
    mark = log.index
    rounds = 1
    while (outcome := log.run(commands.COMPACT, mark)).result:
        assert len(outcome.effects) < COMPACT_EFFECTS_MAX + 200
        rounds += 1
    assert rounds == 3
    assert len(log.keys(keys.VERSION_OF)) == 100, "what the revision of the mark replaced"


def test_other_keyspaces_have_no_internal_keys_at_all() -> None:
    """They are the hot path: an effect more for each transaction of a file system would show."""
    log = Log()
    outcome = log.txn(put(b"f/a", b"1"), put(b"s/a", b"1"), put(b"g/a", b"1"))
    assert [key for key, _ in outcome.effects] == [b"f/a", b"s/a", b"g/a"]
    assert log.keys(b"\x00") == []


def test_replay_of_history_looks_at_its_range_only() -> None:
    log = Log()
    log.txn(put(b"k/a", b""), put(b"k/b", b""), put(b"k/c", b""), put(b"t/b", b""))
    log.txn(put(b"k/c", b""))
    log.txn(put(b"k/b", b""))
    following, batch = history.next_batch(log.state, b"k/b", b"k/c", 1, 3)
    assert batch is not None
    assert [event.key for event in batch.events] == [b"k/b"]
    following, batch = history.next_batch(log.state, b"k/b", b"k/c", following, 3)
    assert batch is not None
    assert (batch.revision, following) == (3, 4)
    assert history.next_batch(log.state, b"k/b", b"k/c", following, 3) == (4, None)


@pytest.mark.parametrize(
    ("first", "second"),
    [(b"a", b"a\x00"), (b"a", b"a\x00\xff"), (b"a\x00", b"a\x01"), (b"", b"\x00"), (b"a", b"b")],
)
def test_history_keys_keep_the_order_of_user_keys_and_never_mix_them(first: bytes, second: bytes) -> None:
    newest = (1 << 63) - 1
    assert keys.version_key(first, newest) < keys.version_key(second, 0)
    assert keys.version_key(first, 1) < keys.version_key(first, 256)
    for key in (first, second):
        assert keys.split_version_key(keys.version_key(key, 77)) == (key, 77)
        assert keys.version_key(key, 77).startswith(keys.versions_prefix(key))
    assert not keys.version_key(second, 0).startswith(keys.versions_prefix(first))


@pytest.mark.parametrize("stored", [b"k/a", b"\x00hshort", b"\x00h" + b"x" * 12])
def test_what_is_no_history_key_is_corrupt(stored: bytes) -> None:
    with pytest.raises(errors.Corrupt):
        keys.split_version_key(stored)


@pytest.mark.parametrize(("level", "copies"), [(4, 101), (5, 3)])
def test_the_history_shares_a_value_that_stays_and_reads_as_if_it_did_not(level: int, copies: int) -> None:
    log, value, records = Log(), bytes(64 << 10), {}
    log.run(commands.LEVEL, level)
    touches = [put(b"k/a", value, 0, {"mtime": time}) for time in range(100)]
    for operation in (*touches, delete(b"k/a"), touches[0], *[put(b"k/a", b"x" * 9000)] * 2):
        log.txn(operation)
        records[log.index] = log.state.get(b"k/a")
    assert [log.state.get(key).value for key in log.keys(keys.VERSION_OF)].count(value) == copies
    for oldest in (2, 80):
        log.run(commands.COMPACT, oldest)
        for at in range(oldest, max(records) + 1):
            assert history.get_at(log.state, b"k/a", at) == records[at]
            assert dict(history.items_at(log.state, b"k/", b"k0", at)).get(b"k/a") == records[at]
            _, batch = history.next_batch(log.state, b"k/", b"k0", at, at)
            assert batch.events == [(b"k/a", records[at], records.get(at - 1))]
