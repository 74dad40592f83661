"""Checks linearizability: searches for an order of the calls that respects real time and fits a model.

The algorithm is Wing and Gong's with Lowe's memoization ("Testing for linearizability", 2017; WGL), as in
Porcupine. It walks the calls in time order, tries each one that overlaps the first open return, backtracks at
a return whose call is not placed, and never revisits a set of placed calls with the same state. Since
linearizability is local, each object is searched separately; a call on several objects joins them.

The models are in `models.py`. The verdict 'unknown' means that the search hit its limit; it is not a pass.
"""

from collections import deque
from collections.abc import Hashable, Sequence
from typing import Any, Final, Literal, NamedTuple

from tools.simulator.consistency.history import HistoryOperation
from tools.simulator.consistency.models import UNKNOWN, SequentialModel

# Of the search in one partition, some ten seconds. It counts steps, so that a seed gives the same verdict on
# every machine.
STEPS_MAX: Final = 2_000_000

Outcome = Literal["linearizable", "violation", "unknown"]
_SHOWN = 12  # calls of an explanation on either side of where the search got stuck


class LinearizabilityVerdict(NamedTuple):
    """The result of a check.

    On failure, `longest` is the longest valid order, and no call in `stuck` can follow it.
    """

    outcome: Outcome
    keys: tuple[Hashable, ...] = ()  # the objects of the partition that failed
    longest: Sequence[HistoryOperation] = ()
    stuck: Sequence[HistoryOperation] = ()
    state: Any = None  # after `longest`
    operations: int = 0  # checked, in all partitions
    steps: int = 0

    def explain(self) -> str:
        """Describes the end of the longest order, the state after it, and the calls that do not fit."""
        if self.outcome == "linearizable":
            return f"linearizable: {self.operations} operations"
        lines = [f"{self.outcome} at {', '.join(sorted(map(repr, self.keys)))}"]
        lines.append(f"the longest order has {len(self.longest)} operations; its end:")
        lines += [f"  {operation}" for operation in self.longest[-_SHOWN:]]
        lines.append(f"after it the state is {self.state!r}, and none of these can be next:")
        lines += [f"  {operation}" for operation in self.stuck[:_SHOWN]]
        return "\n".join(lines)


def check(
    operations: Sequence[HistoryOperation], model: SequentialModel, *, steps_max: int = STEPS_MAX
) -> LinearizabilityVerdict:
    """Checks a history against `model`.

    Returns the first violation, else 'unknown' if a search was cut off, else success.
    """
    undecided: LinearizabilityVerdict | None = None
    steps = 0
    groups = partition(operations, model)
    for keys, group in groups:
        verdict = _Search(group, model).run(steps_max)
        steps += verdict.steps
        if verdict.outcome == "violation":
            return verdict._replace(keys=keys, operations=len(operations), steps=steps)
        if verdict.outcome == "unknown" and undecided is None:
            undecided = verdict._replace(keys=keys, operations=len(operations))
    if undecided is not None:
        return undecided._replace(steps=steps)
    return LinearizabilityVerdict("linearizable", operations=len(operations), steps=steps)


def partition(
    operations: Sequence[HistoryOperation], model: SequentialModel
) -> list[tuple[tuple[Hashable, ...], list[HistoryOperation]]]:
    """Splits calls into groups that share no object.

    Returns (objects, calls) pairs, ordered by their first calls.
    """
    parent: dict[Hashable, Hashable] = {}  # a union-find forest of the objects

    def root(key: Hashable) -> Hashable:
        parent.setdefault(key, key)
        while parent[key] != key:
            parent[key] = parent[parent[key]]
            key = parent[key]
        return key

    for operation in operations:
        first, *others = model.keys(operation)
        home = root(first)
        for other in others:
            parent[root(other)] = home
    groups: dict[Hashable, list[HistoryOperation]] = {}
    for operation in operations:
        groups.setdefault(root(model.keys(operation)[0]), []).append(operation)
    keys: dict[Hashable, list[Hashable]] = {}
    for key in parent:
        keys.setdefault(root(key), []).append(key)
    return [(tuple(keys[home]), group) for home, group in groups.items()]


class _Timeline:
    """The call and return events of completed calls, as a doubly linked list in time order.

    A *place* is an event's index in the lists. The place 0 is the sentinel.
    """

    def __init__(self, operations: Sequence[HistoryOperation]) -> None:
        # At equal times a call sorts before a return, so two operations that touch count as overlapping.
        events = [(call.called, 0, number) for number, call in enumerate(operations)]
        events += [(call.returned, 1, number) for number, call in enumerate(operations)]
        events.sort()
        size = len(events)
        self.operation = [-1] + [number for _, _, number in events]
        self.is_call = [False] + [not kind for _, kind, _ in events]
        self.next: list[int] = [*range(1, size + 1), 0]
        self.previous: list[int] = [size, *range(size)]
        self.return_of = [0] * len(operations)
        for place, (_, kind, number) in enumerate(events, 1):
            if kind:
                self.return_of[number] = place

    def lift(self, place: int) -> None:
        """Unlinks the call at `place` and its return from the list."""
        following = self.next
        previous = self.previous
        for event in (place, self.return_of[self.operation[place]]):
            before = previous[event]
            after = following[event]
            following[before] = after
            previous[after] = before

    def unlift(self, place: int) -> None:
        """Undoes the last `lift`. The two events still know their former neighbours."""
        following = self.next
        previous = self.previous
        for event in (self.return_of[self.operation[place]], place):
            following[previous[event]] = previous[following[event]] = event


class _Frame(NamedTuple):
    """A backtracking point: the call that was placed at `place`, and the state of the search before it."""

    place: int
    state: Any
    placed: int
    used: int
    chain: tuple[int, ...]  # calls of unknown outcome that were placed just before it
    waiting: deque[_Loose]


class _Loose(NamedTuple):
    """A state that is reached by applying the calls of unknown outcome in `chain`."""

    state: Any
    used: int  # the bit set of all such calls that are applied so far
    chain: tuple[int, ...]


class _Search:
    """The search within one partition.

    A search point consists of the completed calls placed so far, the model's state, and the calls of unknown
    outcome (`loose`) that were applied. Those may never have happened, so they are tried last, fewest first,
    and only where they change the state.
    """

    def __init__(self, operations: Sequence[HistoryOperation], model: SequentialModel) -> None:
        self.model = model = model.within(operations)
        self.known = [call for call in operations if call.known]
        loose = [call for call in operations if not call.known and model.changes(call)]
        self.loose = sorted(loose, key=lambda call: call.called)
        self.line = _Timeline(self.known)
        self.steps = 0
        self.state: Any = model.initial()
        self.placed = self.used = 0  # bit sets, by number in `known` and in `loose`
        self.chain: tuple[int, ...] = ()  # the loose calls applied since the last placed call
        self.waiting: deque[_Loose] = deque()  # other such chains that are yet to be tried here
        self.stack: list[_Frame] = []
        # By placed calls and state: the sets of loose calls with which that was seen. A configuration that
        # has used up more of them can do nothing that the one with fewer cannot.
        self.seen: dict[tuple[int, Hashable], list[int]] = {}
        self.longest: list[HistoryOperation] = []
        self.longest_state: Any = self.state

    def run(self, steps_max: int) -> LinearizabilityVerdict:
        line = self.line
        known = self.known
        model = self.model
        following = line.next
        is_call = line.is_call
        operation_at = line.operation
        place = following[0]
        while following[0]:
            if self.steps > steps_max:
                return self._verdict("unknown")
            if is_call[place]:
                number = operation_at[place]
                call = known[number]
                self.steps += 1
                fits, after = model.step(self.state, call, call.result)
                placed = self.placed | 1 << number
                if fits and self._visit(placed, after, self.used):
                    self._push(place)
                    self.state = after
                    self.placed = placed
                    place = following[0]
                else:
                    place = following[place]
                continue
            # A return whose call is not placed: what was placed last was wrong, or came too early, or a
            # call of unknown outcome took place here.
            if len(self.stack) >= len(self.longest):
                self.longest = self._order()
                self.longest_state = self.state
            self._expand(known[operation_at[place]].returned)
            if self.waiting:
                self.state, self.used, self.chain = self.waiting.popleft()
                place = following[0]
            elif self.stack:
                place = following[self._pop()]
            else:
                return self._verdict("violation")
        return LinearizabilityVerdict("linearizable", steps=self.steps)

    def _push(self, place: int) -> None:
        self.stack.append(_Frame(place, self.state, self.placed, self.used, self.chain, self.waiting))
        self.chain = ()
        self.waiting = deque()
        self.line.lift(place)

    def _pop(self) -> int:
        place, self.state, self.placed, self.used, self.chain, self.waiting = self.stack.pop()
        self.line.unlift(place)
        return place

    def _expand(self, before: float) -> None:
        """Queues in `waiting` each new state that one more loose call gives, if it was made by `before`."""
        for number, call in enumerate(self.loose):
            if call.called > before:
                return
            if self.used >> number & 1:
                continue
            self.steps += 1
            fits, after = self.model.step(self.state, call, UNKNOWN)
            used = self.used | 1 << number
            if fits and after != self.state and self._visit(self.placed, after, used):
                self.waiting.append(_Loose(after, used, (*self.chain, number)))

    def _visit(self, placed: int, state: Hashable, used: int) -> bool:
        """Records a point of the search. Returns False if an earlier one covers it."""
        sets = self.seen.setdefault((placed, state), [])
        if any(fewer & used == fewer for fewer in sets):
            return False
        sets.append(used)
        return True

    def _order(self) -> list[HistoryOperation]:
        order = []
        for frame in self.stack:
            order += [self.loose[number] for number in frame.chain]
            order.append(self.known[self.line.operation[frame.place]])
        return order + [self.loose[number] for number in self.chain]

    def _verdict(self, outcome: Outcome) -> LinearizabilityVerdict:
        placed = {id(call) for call in self.longest}
        unplaced = [call for call in (*self.known, *self.loose) if id(call) not in placed]
        first_return = min(call.returned for call in unplaced)
        stuck = sorted(
            (call for call in unplaced if call.called <= first_return), key=lambda call: call.called
        )
        return LinearizabilityVerdict(outcome, (), self.longest, stuck, self.longest_state, 0, self.steps)
