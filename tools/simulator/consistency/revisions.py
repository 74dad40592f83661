"""Checks the results of clients and the events of watches against the log, using the revision in each result.

This needs no search and takes O(n log n). Each check returns a list of problem descriptions, which is empty
on success. Histories without revisions are checked by `linearizability.py`.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from tools.simulator.consistency.history import NEVER

Value = bytes | None  # None: the key is not there


class RevisionedCall(NamedTuple):
    """A client call with the revision that it returned.

    `write` identifies the write, or is None for a read; `seen` is the value that a read of `key` returned.
    """

    called: float
    returned: float  # NEVER: unknown, and then `revision` means nothing
    revision: int
    write: object = None
    key: bytes = b""
    seen: Value = None


class LogChange(NamedTuple):
    """The (key, value) events of one revision, in order. `write` identifies the client write behind it, if
    any.
    """

    revision: int
    events: Sequence[tuple[bytes, Value]]
    write: object = None


def check_answers(answers: Sequence[RevisionedCall], log: Sequence[LogChange]) -> list[str]:
    """Checks that each result matches the log at its revision, and respects real-time order. Returns the
    problems.

    `log` must be complete and sorted by revision. With unique writes this proves strict serializability: no
    write is lost or applied twice, and no read is stale.
    """
    wrong = [*_writes_in_log(answers, log), *_real_time(answers)]
    history: dict[bytes, list[tuple[int, Value]]] = {}
    for change in log:
        for key, value in change.events:
            history.setdefault(key, []).append((change.revision, value))
    last = log[-1].revision if log else 0
    reads = (call for call in answers if call.write is None and call.returned != NEVER)
    for read in sorted(reads, key=lambda read: read.revision):
        if read.revision > last:
            wrong.append(f"a read at revision {read.revision}, but the log ends with {last}")
        elif (there := value_at(history.get(read.key, []), read.revision)) != read.seen:
            wrong.append(f"read of {read.key!r} at {read.revision} gave {read.seen!r}; it was {there!r}")
    return wrong


def value_at(history: Sequence[tuple[int, Value]], revision: int) -> Value:
    """Returns a key's value at `revision`, from its `history` of (revision, value) pairs in
    ascending order.
    """
    low, high = 0, len(history)
    while low < high:
        middle = (low + high) // 2
        if history[middle][0] <= revision:
            low = middle + 1
        else:
            high = middle
    return history[low - 1][1] if low else None


def _writes_in_log(answers: Iterable[RevisionedCall], log: Iterable[LogChange]) -> list[str]:
    """Checks that no write is in the log twice, and that each acknowledged one is at its revision."""
    wrong = []
    at: dict[object, int] = {}
    for change in log:
        if change.write is None:
            continue
        if change.write in at:
            wrong.append(f"{change.write!r} was applied twice: at {at[change.write]} and {change.revision}")
        at[change.write] = change.revision
    for call in answers:
        if call.write is not None and call.returned != NEVER and at.get(call.write) != call.revision:
            in_log = f"the log has it at {at[call.write]}" if call.write in at else "it is not in the log"
            wrong.append(f"{call.write!r} was acknowledged at revision {call.revision}, but {in_log}")
    return wrong


def _real_time(answers: Iterable[RevisionedCall]) -> list[str]:
    """Checks that a call's revision is at least that of every call that returned before it; for a write,
    greater.
    """
    wrong = []
    # Each has its time, 0 for the call or 1 for the return, the call's number, and the call. At equal times
    # the calls sort first, so they count as overlapping.
    events: list[tuple[float, int, int, RevisionedCall]] = []
    for number, call in enumerate(answers):
        if call.returned != NEVER:
            events += [(call.called, 0, number, call), (call.returned, 1, number, call)]
    events.sort(key=lambda event: event[:3])
    floor = 0  # the highest revision that has been returned so far
    floors: dict[int, int] = {}  # maps a running call's number to the floor at its start
    for _, is_return, number, call in events:
        if not is_return:
            floors[number] = floor
            continue
        before = floors.pop(number)
        if call.revision < before or (call.write is not None and call.revision == before):
            what = f"write {call.write!r}" if call.write is not None else f"read of {call.key!r}"
            wrong.append(f"{what} stands at {call.revision}, after {before} had been answered to somebody")
        floor = max(floor, call.revision)
    return wrong


class WatchRecord(NamedTuple):
    """The batches of events that one watch of the keys in [start, end) received. An `end` of b'' is
    unbounded.

    `upto` is the revision up to which the watch was reported complete; 0 means that of its last batch. The
    batches of a watch that ended with an error are checked too.
    """

    start: bytes
    end: bytes
    from_revision: int
    batches: Sequence[LogChange]
    upto: int = 0


def check_watch(watch: WatchRecord, log: Mapping[int, LogChange]) -> list[str]:
    """Checks that a watch got exactly the matching revisions from `from_revision` on: whole, in order and
    once.
    """
    wrong = []
    last = watch.from_revision - 1
    for batch in watch.batches:
        if batch.revision <= last:
            wrong.append(f"revision {batch.revision} was given after {last}")
        wrong += _missing(watch, log, last + 1, batch.revision - 1)
        expected = _wanted(watch, log, batch.revision)
        if not expected:
            wrong.append(f"revision {batch.revision} changed nothing that is watched, yet it was given")
        elif list(batch.events) != expected:
            wrong.append(f"revision {batch.revision} was given as {list(batch.events)}, it did {expected}")
        last = max(last, batch.revision)
    return [*wrong, *_missing(watch, log, last + 1, watch.upto)]


def check_resumed(watches: Sequence[WatchRecord], log: Mapping[int, LogChange]) -> list[str]:
    """Checks the successive watches of one client, on any nodes: each by itself, and for gaps or repeats
    between them.
    """
    wrong = []
    last: int | None = None
    for watch in watches:
        wrong += check_watch(watch, log)
        if last is not None:
            wrong += _missing(watch, log, last + 1, watch.from_revision - 1)
            for batch in watch.batches:
                if batch.revision <= last:
                    wrong.append(f"revision {batch.revision} was given again after {last}")
        seen = [watch.from_revision - 1, watch.upto, *(batch.revision for batch in watch.batches)]
        last = max(seen if last is None else [last, *seen])
    return wrong


def _wanted(watch: WatchRecord, log: Mapping[int, LogChange], revision: int) -> list[tuple[bytes, Value]]:
    change = log.get(revision)
    if change is None:
        return []
    start, end = watch.start, watch.end
    return [(key, value) for key, value in change.events if start <= key and (not end or key < end)]


def _missing(watch: WatchRecord, log: Mapping[int, LogChange], first: int, last: int) -> list[str]:
    return [
        f"revision {revision} was left out"
        for revision in range(first, last + 1)
        if _wanted(watch, log, revision)
    ]
