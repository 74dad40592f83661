"""Locks against a model that has one entry a byte, and what must hold while requests wait."""

from hypothesis import given
from hypothesis import strategies as st

from aspenfs.vfs.locks.table import (
    Lock,
    Table,
    blocking_locks,
    conflict,
    earlier_requests,
    same_owner,
    with_lock,
    with_request,
    with_request_undone,
    with_waiters_granted,
    without_range,
)

BYTES = 12
numbers = st.integers(0, BYTES - 1)
locks = st.builds(
    lambda host, owner, write, one, other, handle: Lock(
        host, owner, False, write, min(one, other), max(one, other), handle, 0, 0
    ),
    st.integers(1, 2),
    st.integers(1, 2),
    st.booleans(),
    numbers,
    numbers,
    st.integers(1, 2),
)
steps = st.lists(st.tuples(st.sampled_from(["try", "wait", "unlock"]), locks), max_size=25)
Model = dict[tuple[int, int, int], bool]  # host, owner, byte -> for writing


def model_of(table: Table) -> Model:
    model: Model = {}
    for lock in table:
        for at in range(lock.start, lock.end + 1) if not lock.turn else ():
            assert (lock.host, lock.owner, at) not in model, "no byte twice"
            model[lock.host, lock.owner, at] = lock.is_exclusive
    return model


@given(steps)
def test_without_waiting_it_is_what_a_table_of_bytes_says(steps: list[tuple[str, Lock]]) -> None:
    table: Table = ()
    model: Model = {}
    for what, lock in steps:
        mine = [(lock.host, lock.owner, at) for at in range(lock.start, lock.end + 1)]
        if what == "unlock":
            table = without_range(table, lock, lock.start, lock.end)
            for key in mine:
                model.pop(key, None)
            continue
        free = not any(
            lock.start <= at <= lock.end
            and (host, owner) != (lock.host, lock.owner)
            and (write or lock.is_exclusive)
            for (host, owner, at), write in model.items()
        )
        assert free is (not blocking_locks(table, lock))
        if free:
            before = table
            table = with_lock(table, lock)
            model.update(dict.fromkeys(mine, lock.is_exclusive))
            undone = model_of(with_request_undone(table, lock, before))
            for key, write in undone.items():
                assert model_of(before)[key] or not write, "never more than before"
        assert model_of(table) == model


@given(steps)
def test_nobody_waits_without_a_reason_and_nobody_shares_what_is_exclusive(
    steps: list[tuple[str, Lock]],
) -> None:
    table: Table = ()
    for what, lock in steps:
        if what == "unlock":
            table = without_range(table, lock, lock.start, lock.end)
        elif not blocking_locks(table, lock) and not (what == "wait" and earlier_requests(table, lock)):
            table = with_lock(table, lock)
        elif what == "wait":
            table = with_request(table, lock)
        before = model_of(table)
        table = with_waiters_granted(table)
        after = model_of(table)
        assert before.keys() <= after.keys(), "who gets a lock takes nothing from anybody"
        held = [one for one in table if not one.turn]
        assert not any(conflict(one, other) for one in held for other in held)
        for one in table:
            if one.turn:
                assert blocking_locks(table, one) or earlier_requests(table, one)
    # When all that is held is let go of, again and again, everybody has had his turn.
    while table:
        owners = [one for one in table if not one.turn]
        assert owners, "somebody always has his lock"
        for one in owners:
            table = with_waiters_granted(
                tuple(other for other in table if other.turn or not same_owner(one, other))
            )
