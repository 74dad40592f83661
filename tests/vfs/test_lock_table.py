"""Who gets which lock of a file, in which order, and who waits for itself."""

import pytest

from aspenfs.vfs.locks.table import (
    END_MAX,
    Lock,
    Table,
    blocking_locks,
    deadlock_cycle,
    earlier_requests,
    with_lock,
    with_request,
    with_request_undone,
    with_waiters_granted,
    without_range,
)


def lock(
    owner: int,
    start: int = 0,
    end: int = END_MAX,
    *,
    write: bool = True,
    flock: bool = False,
    host: int = 1,
    handle: int = 0,
) -> Lock:
    return Lock(host, owner, flock, write, start, end, handle or owner, 100 + owner, 0)


def held(table: Table, owner: int) -> list[tuple[int, int, bool]]:
    return sorted(
        (one.start, one.end, one.is_exclusive) for one in table if one.owner == owner and not one.turn
    )


def queue(table: Table) -> list[int]:
    return [one.owner for one in sorted(table, key=lambda one: one.turn) if one.turn]


def test_a_lock_in_the_middle_splits_the_owners_former_one() -> None:
    table = with_lock((lock(1, 0, 99, write=False),), lock(1, 40, 59))
    assert held(table, 1) == [(0, 39, False), (40, 59, True), (60, 99, False)]
    assert held(with_lock(table, lock(1, 40, 59, write=False)), 1) == [(0, 99, False)]
    assert held(without_range(table, lock(1), 50, 69), 1) == [(0, 39, False), (40, 49, True), (70, 99, False)]


def test_ranges_taken_through_two_open_files_stay_apart() -> None:
    table = with_lock((lock(1, 0, 9, handle=7),), lock(1, 10, 19, handle=8))
    assert len(table) == 2


def test_the_same_owner_number_on_two_hosts_is_two_owners() -> None:
    assert blocking_locks((lock(1),), lock(1, host=2)) == [lock(1)]


def test_flock_and_fcntl_do_not_see_each_other() -> None:
    assert blocking_locks((lock(1, flock=True),), lock(2)) == []


def test_a_reader_does_not_overtake_a_writer_that_waits() -> None:
    table = with_request((lock(1, write=False),), lock(2))
    assert earlier_requests(table, lock(3, write=False)) == [table[-1]]
    table = with_waiters_granted(with_request(table, lock(3, write=False)))
    assert queue(table) == [2, 3]
    table = with_waiters_granted(without_range(table, lock(1)))
    assert (held(table, 2), queue(table)) == ([(0, END_MAX, True)], [3])


def test_who_is_waited_for_gets_a_stronger_lock_first() -> None:
    table = with_request((lock(1, write=False),), lock(2))
    assert earlier_requests(table, lock(1)) == []
    table = with_waiters_granted(with_request((*table, lock(3, write=False)), lock(1)))
    assert queue(table) == [2, 1]
    table = with_waiters_granted(without_range(table, lock(3)))
    assert (held(table, 1), queue(table)) == ([(0, END_MAX, True)], [2])


def test_several_get_their_locks_at_once_when_nothing_is_in_the_way() -> None:
    table: Table = (lock(1),)
    for owner in (2, 3, 4):
        table = with_request(table, lock(owner, write=owner == 4))
    assert queue(with_waiters_granted(without_range(table, lock(1)))) == [4]


def test_what_nobody_was_told_of_is_taken_back() -> None:
    before = (lock(1, 0, 9, write=False),)
    assert held(with_request_undone(with_lock(before, lock(1, 5, 19)), lock(1, 5, 19), before), 1) == [
        (0, 4, False),
        (5, 9, False),
    ]
    assert with_request_undone(before, lock(1, 5, 19), before) == before, "it was never granted"
    waits = with_request((*before, lock(2, 10, 10)), lock(1, 5, 19))
    assert with_request_undone(waits, waits[-1], before) == waits[:-1]
    gone = without_range(with_lock(before, lock(1, 5, 19)), lock(1))
    assert held(with_request_undone(gone, lock(1, 5, 19), before), 1) == [], "let go of since"


@pytest.mark.parametrize("length", [2, 3, 5])
def test_who_waits_for_itself_over_several_files_is_found(length: int) -> None:
    tables: list[Table] = [(lock(owner),) for owner in range(length)]
    for owner in range(length):
        file = (owner + 1) % length
        tables[file] = with_request(tables[file], lock(owner))
        found = deadlock_cycle(tables[file][-1], tables)
        assert len(found) == (length - 1 if owner == length - 1 else 0)


def test_two_readers_that_both_want_to_write_wait_for_each_other() -> None:
    table = with_request((lock(1, write=False), lock(2, write=False)), lock(1))
    assert deadlock_cycle(table[-1], [table]) == []
    table = with_request(table, lock(2))
    assert deadlock_cycle(table[-1], [table]) == [table[-2]]
