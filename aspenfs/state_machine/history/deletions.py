"""Records the ranges of keys whose deletions automatic compaction has dropped, so a quiet watch can resume.

A key that was written still shows that in its mod revision, but a deleted one leaves no trace. So SPARE notes
the deletions of users' keys in one row, as a bounded number of *spans* of keys. Neighbouring spans are
joined, first those with the longest common prefix. A span may thus cover keys that were never deleted, which
costs a watcher the error Compacted, and never an event.

    00 'x'    msgpack [the revision from which all dropped deletions are noted, [[start, end, newest], ...]]

All but `resumption` is part of the log's format.
"""

from collections.abc import Awaitable, Callable, Sequence
from itertools import pairwise
from typing import Final

import msgpack

from aspenfs.state_machine import keys, ranges
from aspenfs.state_machine.history import history
from aspenfs.state_machine.state import Effect, Listable, State, internal
from aspenfs.state_machine.types import prefix_end

SPANS_MAX: Final = 256
_KEY_BYTES_MAX: Final = 128  # a longer key counts for all that begin alike
_STEP_KEYS: Final = 512  # that `resumption` reads before other tasks run
_LEFT_ROWS_MAX: Final = 20_000  # of a compaction under way that it reads; any further one may be a deletion
_ATTEMPTS_MAX: Final = 3  # each compaction makes it begin again

_Span = tuple[bytes, bytes, int]  # [start, end), and the revision of its newest deletion


def _read(state: State) -> tuple[int, Sequence[_Span]]:
    """Returns the revision from which all dropped deletions are noted, and their spans."""
    row = state.get(keys.DELETIONS)
    return msgpack.unpackb(row.value, use_list=False) if row else (history.compacted(state), ())


def noted(state: State, index: int, deleted: Sequence[tuple[bytes, int]]) -> list[Effect]:
    """Returns the effects that note these keys, each with the revision of its deletion."""
    if not deleted and state.get(keys.DELETIONS):
        return []
    since, known = _read(state)
    spans: list[_Span] = []
    for start, end, revision in sorted([*known, *((*_around(key), at) for key, at in deleted)]):
        if spans and start < spans[-1][1]:
            last_start, last_end, last_revision = spans[-1]
            spans[-1] = last_start, max(last_end, end), max(last_revision, revision)
        else:
            spans.append((start, end, revision))
    if len(spans) > SPANS_MAX:
        # Only the gaps whose two sides have the shortest common prefix stay. The run of spans between two
        # such gaps becomes one span, with the newest of their revisions.
        gaps = sorted(range(1, len(spans)), key=lambda at: _common_bytes(spans[at - 1][0], spans[at][0]))
        runs = (
            spans[first:last] for first, last in pairwise([0, *sorted(gaps[: SPANS_MAX - 1]), len(spans)])
        )
        spans = [(run[0][0], run[-1][1], max(span[2] for span in run)) for run in runs]
    return [(keys.DELETIONS, internal(index, msgpack.packb((since, spans))))]


def _common_bytes(one: bytes, other: bytes) -> int:
    return next((at for at, (a, b) in enumerate(zip(one, other, strict=False)) if a != b), len(one))


def _around(key: bytes) -> tuple[bytes, bytes]:
    """Returns the range of one key, or for a long key that of all keys with the same first bytes."""
    start = key[:_KEY_BYTES_MAX]
    return start, key + b"\0" if start == key else prefix_end(start)


def forgotten(state: State, index: int, revision: int) -> list[Effect]:
    """Returns the effects of a requested compaction, after which no watch begins below `revision`."""
    since, spans = _read(state)
    if revision <= since or not state.get(keys.DELETIONS):
        return []
    if revision >= history.compacted(state):
        return [(keys.DELETIONS, None)]
    later_spans = [span for span in spans if span[2] >= revision]
    return [(keys.DELETIONS, internal(index, msgpack.packb((revision, later_spans))))]


async def resumption(
    state: Listable, start: bytes, end: bytes, first: int, pause: Callable[[], Awaitable[object]]
) -> int | None:
    """Returns the oldest revision of the history, if the users' keys in [start, end) provably have no event
    from the compacted revision `first` until then. `pause` is awaited between its steps.
    """
    for _ in range(_ATTEMPTS_MAX):
        mark = history.compacted(state)
        if not max(_read(state)[0], history.last_leap_end(state)) <= first < mark:
            return None
        rest: bytes | None = start
        count = 0
        while rest is not None and history.compacted(state) == mark:
            # The events at the mark keep their previous values, so the revision before it can still be read.
            names = ranges.names_at(state, rest, end, mark - 1, keys_only=True)
            rows, rest = ranges.page(names, _STEP_KEYS, keys_only=True)
            if any(record.mod_revision >= first for _, record, _ in rows):
                return None
            count += len(rows)
            if rest is None:
                has_all_keys = count == 1 and end == start + b"\0"
                return mark if has_all_keys or not _may_have_deleted(state, start, end, first) else None
            await pause()
    return None


def _may_have_deleted(state: State, start: bytes, end: bytes, first: int) -> bool:
    since, spans = _read(state)
    if first < since:
        return True
    for low, high, revision in spans:
        overlaps = low < end and start < high
        if overlaps and revision >= first:
            return True
    # Compaction moves its mark at once, and drops the revisions below it in steps.
    left = state.items(keys.changed_key(first), keys.changed_key(history.compacted(state)))
    for count, (_, row) in enumerate(left):
        if count == _LEFT_ROWS_MAX or any(start <= change.key < end for change in history.changes(row)):
            return True
    return False
