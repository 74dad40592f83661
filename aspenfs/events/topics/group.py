"""The state of a consumer group and every rule that changes it. Pure: log time is an argument.

A group reads *lanes*: one for each partition of its topic, and a last one for the dead letters that were
redriven. In a competing group each message is leased by itself. In a partitioned group each lane has one
owner, which acknowledges in order.

Not here: messages and rows. `Keys` is all that a group sees of the messages.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.events.topics.model import (
    BATCH_BYTES_MAX,
    MEMBERS_MAX,
    NUMBER_MAX,
    PARTITIONED,
    PENDING_MAX,
    GroupSettings,
)

NEVER: Final = NUMBER_MAX

# (lane, offset) -> for each message from there on, the hash of its key (0 if it has none) and its weight.
Keys = Callable[[int, int], Iterator[tuple[int, int]]]


class Receipt(NamedTuple):
    """What the id of a delivery consists of."""

    lane: int
    offset: int
    token: int


@dataclass(slots=True)
class Lane:
    """Messages below `next` are done or pending. The other fields are for partitioned groups."""

    next: int
    owner: int = 0  # a member; 0: none
    target: int = 0  # the member that gets the lane when the owner releases it
    token: int = 0
    failures: int = 0  # of the message at `next`
    due_ms: int = 0  # it is not delivered earlier
    held: int = 0  # the owner has received the messages below this offset, under `token`


class Pending(NamedTuple):
    """With a `token` the message is leased until `due_ms`; without, it may be leased from then on."""

    key: int
    deliveries: int = 0
    token: int = 0
    due_ms: int = 0
    waiter: int = 0  # the id of the call of `receive` that the lease is for


class Member(NamedTuple):
    name: str
    deadline_ms: int


def assign(former: Sequence[int], members: Iterable[int]) -> list[int]:
    """For each partition its member: shares differ by one at most, and as few partitions as possible move."""
    held = Counter(former)
    ranked = sorted(members, key=lambda member: (-held[member], member))
    if not ranked:
        return [0] * len(former)
    share, larger = divmod(len(former), len(ranked))
    room = Counter({member: share + (rank < larger) for rank, member in enumerate(ranked)})
    kept = []
    for member in former:
        kept.append(member if room[member] > 0 else 0)
        room[member] -= 1
    free = room.elements()
    return [member or next(free) for member in kept]


@dataclass(slots=True)
class Group:
    """Call `advance` before any other change. `pending` is in the order of offsets within each lane."""

    settings: GroupSettings
    lanes: list[Lane]
    token: int = 0  # the last one given out; the number of a member is a token too
    generation: int = 0  # counts changes of the members
    redriven: int = 0  # the end of the last lane, an offset in the dead-letter topic
    skipped: int = 0  # messages that retention removed before they were acknowledged
    turn: int = 0  # the lane that the next new message is taken from
    members: dict[int, Member] = field(default_factory=dict)
    pending: dict[tuple[int, int], Pending] = field(default_factory=dict)  # by (lane, offset)
    reported: int = 0  # the part of `skipped` that was reported to a consumer

    @property
    def is_partitioned(self) -> bool:
        return self.settings.mode == PARTITIONED

    def committed(self) -> list[int]:
        """For each lane, the offset below which every message is done."""
        offsets = [lane.next for lane in self.lanes]
        for lane, offset in self.pending:
            offsets[lane] = min(offsets[lane], offset)
        return offsets

    def _new_token(self) -> int:
        self.token += 1
        return self.token

    def _fence(self, lane: Lane) -> None:
        """Ends the deliveries of a lane: their ids are refused from now on."""
        lane.token, lane.held = self._new_token(), 0

    # --- time and retention ---

    def advance(self, now_ms: int, firsts: Sequence[int]) -> None:
        """Ends the leases, delays and sessions that are over, and skips what lies below `firsts`."""
        for lane, first in zip(self.lanes, firsts, strict=True):
            if lane.next < first:
                self.skipped += first - lane.next
                lane.next, lane.failures, lane.due_ms = first, 0, 0
            elif lane.due_ms <= now_ms:
                lane.due_ms = 0
        for place, one in list(self.pending.items()):
            if one.token and one.due_ms > now_ms:
                continue  # its consumer has it, whatever retention did
            if place[1] < firsts[place[0]]:
                del self.pending[place]
                self.skipped += 1
            elif 0 < one.due_ms <= now_ms:
                self.pending[place] = Pending(one.key, one.deliveries)
        silent = [number for number, member in self.members.items() if member.deadline_ms <= now_ms]
        for number in silent:
            self._fail_held(number)
        self.leave(*silent)

    def missed(self, firsts: Sequence[int]) -> int:
        """Counts the messages that retention took from the group, also if `advance` has not run yet."""
        unread = sum(max(0, first - lane.next) for lane, first in zip(self.lanes, firsts, strict=True))
        waiting = sum(offset < firsts[lane] and not one.token for (lane, offset), one in self.pending.items())
        return self.skipped + unread + waiting

    def due_ms(self, firsts: Sequence[int]) -> int:
        """When `advance` or `exhausted` next has something to do."""
        if (
            self.exhausted()
            or any(lane.next < first for lane, first in zip(self.lanes, firsts, strict=True))
            or any(offset < firsts[lane] and not one.token for (lane, offset), one in self.pending.items())
        ):
            return 0
        times = [member.deadline_ms for member in self.members.values()]
        times += [lane.due_ms for lane in self.lanes] + [one.due_ms for one in self.pending.values()]
        return min(filter(None, times), default=NEVER)

    # --- members of a partitioned group ---

    def join(self, name: str, now_ms: int) -> int:
        """The number of a new member. It fences a member of the same name and inherits its lanes."""
        if not self.is_partitioned:
            raise errors.InvalidArgument("a competing group has no members: receive without joining")
        former = next((number for number, member in self.members.items() if member.name == name), None)
        if former is None and len(self.members) >= MEMBERS_MAX:
            raise errors.Overloaded(f"a group has at most {MEMBERS_MAX} members")
        number = self._new_token()
        if former is not None:
            self._fail_held(former)
            del self.members[former]
            for lane in self.lanes:
                if lane.target == former:
                    lane.target = number
        self.members[number] = Member(name, now_ms + self.settings.timeout_ms)
        self._rebalance()
        return number

    def member(self, number: int) -> Member:
        if number not in self.members:
            raise errors.Stale(
                "this member is fenced: its session ended, or another took its name; join again"
            )
        return self.members[number]

    def heartbeat(self, number: int, now_ms: int) -> None:
        self.members[number] = Member(self.member(number).name, now_ms + self.settings.timeout_ms)

    def leave(self, *numbers: int) -> None:
        if [self.members.pop(number) for number in numbers if number in self.members]:
            self._rebalance()

    def hold(self, number: int, lasts: Iterable[Receipt]) -> None:
        """Records what a member works on: in each lane of `lasts`, the messages up to that one."""
        ends = {(one.lane, one.token): one.offset + 1 for one in lasts}
        for index, lane in enumerate(self.lanes):
            if lane.owner == number:
                lane.held = ends.get((index, lane.token), 0)

    def _fail_held(self, number: int) -> None:
        """Counts a failure for the first message that a dead member held in each lane."""
        for index, lane in enumerate(self.lanes):
            if lane.owner == number and lane.held > lane.next:
                self.nack(Receipt(index, lane.next, lane.token), 0)

    def owed(self, number: int) -> list[Lane]:
        """The lanes that a member still owns although they are assigned to another."""
        return [lane for lane in self.lanes if lane.owner == number != lane.target]

    def release(self, number: int) -> None:
        """The member works on no message now, so its lanes can move without two working on one."""
        for lane in self.owed(number):
            lane.owner = lane.target
            self._fence(lane)

    def _rebalance(self) -> None:
        self.generation += 1
        targets = assign([lane.target for lane in self.lanes[:-1]], self.members)
        for lane, target in zip(self.lanes, [*targets, targets[0]], strict=True):
            lane.target = target
            if lane.owner not in self.members:
                lane.owner = target
                self._fence(lane)

    # --- leases of a competing group ---

    def _is_exhausted(self, one: Pending) -> bool:
        return not one.token and (self.is_partitioned or 0 < self.settings.max_deliveries <= one.deliveries)

    def _ready(self) -> Iterator[tuple[int, int]]:
        """Pending messages that can be leased: no earlier one with the same key is pending."""
        seen = set()
        for place, one in self.pending.items():
            if not one.due_ms and one.key not in seen and not self._is_exhausted(one):
                yield place
            if one.key:
                seen.add(one.key)

    def _ready_batch(self, limit: int, keys: Keys) -> tuple[list[tuple[int, int]], int]:
        """The first of `_ready` that make one batch, and their weight."""
        places, size = [], 0
        readers: dict[tuple[int, int], Iterator[tuple[int, int]]] = {}  # by the place that each reads next
        for lane, offset in islice(self._ready(), limit):
            reader = readers.pop((lane, offset), None) or keys(lane, offset)
            readers[lane, offset + 1] = reader
            places.append((lane, offset))
            with suppress(StopIteration, errors.Corrupt):  # a lost message fails one consumer, not the group
                size += next(reader)[1]
            if size > BATCH_BYTES_MAX:
                break
        return places, size

    def can_lease(self, ends: Sequence[int]) -> bool:
        """Whether `lease` would change anything."""
        has_new = any(lane.next < end for lane, end in zip(self.lanes, ends, strict=True))
        return (has_new and len(self.pending) < PENDING_MAX) or any(self._ready())

    def lease(self, limit: int, now_ms: int, keys: Keys, waiter: int = 0) -> list[tuple[Receipt, int]]:
        """Up to `limit` messages, each with the number of this delivery. Those that waited come first.

        It stops after reading BATCH_BYTES_MAX, even if all of those messages wait for an earlier one's key.
        """
        places, size = self._ready_batch(limit, keys)
        seen = {one.key for one in self.pending.values()}
        unread = {number: keys(number, lane.next) for number, lane in enumerate(self.lanes)}
        while unread and len(places) < limit and size <= BATCH_BYTES_MAX and len(self.pending) < PENDING_MAX:
            number, self.turn = self.turn, (self.turn + 1) % len(self.lanes)
            found = next(unread[number], None) if number in unread else None
            if found is None:
                unread.pop(number, None)
                continue
            key, weight = found
            size += weight
            place = number, self.lanes[number].next
            self.lanes[number].next += 1
            self.pending[place] = Pending(key)
            if not key or key not in seen:
                places.append(place)
            seen.add(key)
        leased, due_ms = [], now_ms + self.settings.timeout_ms
        for place in places:
            key, deliveries, *_ = self.pending[place]
            token = self._new_token()
            self.pending[place] = Pending(key, deliveries + 1, token, due_ms, waiter)
            leased.append((Receipt(*place, token), deliveries + 1))
        return leased

    def leased_to(self, waiter: int) -> list[tuple[Receipt, int]]:
        """The running leases of a waiter, as `lease` returns them."""
        return [
            (Receipt(*place, one.token), one.deliveries)
            for place, one in self.pending.items()
            if one.waiter == waiter and one.token
        ]

    def give_back(self, waiter: int) -> None:
        """Ends leases that reached no consumer. They do not count as deliveries."""
        for receipt, deliveries in self.leased_to(waiter):
            self.pending[receipt[:2]] = Pending(self.pending[receipt[:2]].key, deliveries - 1)

    def can_lease_ahead(self) -> bool:
        """Whether the next leases are first deliveries that are not also the last.

        Only those go to a waiter whose node may have failed, so that this alone makes no dead letter.
        """
        return self.settings.max_deliveries != 1 and not any(
            self.pending[place].deliveries for place in self._ready()
        )

    # --- verdicts: False, and no change, unless the receipt is valid ---

    def is_valid(self, receipt: Receipt) -> bool:
        number, offset, token = receipt
        if self.is_partitioned:
            lane = self.lanes[number]
            return bool(lane.owner) and (lane.next, lane.token) == (offset, token)
        return (number, offset) in self.pending and self.pending[number, offset].token == token != 0

    def ack(self, receipt: Receipt) -> bool:
        if not self.is_valid(receipt):
            return False
        if self.is_partitioned:
            lane = self.lanes[receipt.lane]
            lane.next, lane.failures = lane.next + 1, 0
        else:
            del self.pending[receipt[:2]]
        return True

    def nack(self, receipt: Receipt, due_ms: int) -> bool:
        """The message is delivered again from `due_ms` on (0: at once), unless it is exhausted."""
        if not self.is_valid(receipt):
            return False
        place = receipt[:2]
        if not self.is_partitioned:
            self.pending[place] = self.pending[place]._replace(token=0, due_ms=due_ms)
            return True
        lane = self.lanes[receipt.lane]
        lane.failures, lane.due_ms = lane.failures + 1, due_ms
        self._fence(lane)
        if 0 < self.settings.max_deliveries <= lane.failures:
            self.pending[place] = Pending(0, lane.failures)
            lane.next, lane.failures, lane.due_ms = lane.next + 1, 0, 0
        return True

    def extend(self, receipt: Receipt, now_ms: int) -> bool:
        """The timeout begins anew."""
        if not self.is_valid(receipt):
            return False
        place = receipt[:2]
        if self.is_partitioned:
            self.heartbeat(self.lanes[receipt.lane].owner, now_ms)
        else:
            self.pending[place] = self.pending[place]._replace(due_ms=now_ms + self.settings.timeout_ms)
        return True

    def seek(self, number: int, offset: int) -> None:
        """Makes `offset` the next message of a lane, and ends the lane's deliveries, delays and failures."""
        lane = self.lanes[number]
        lane.next, lane.failures, lane.due_ms = offset, 0, 0
        self._fence(lane)
        self.pending = {
            place: one
            for place, one in self.pending.items()
            if place[0] != number or (place[1] < offset and self._is_exhausted(one))
        }

    # --- dead letters ---

    def exhausted(self) -> list[tuple[int, int]]:
        """Messages whose last delivery has failed. They stay pending until they are buried."""
        return [place for place, one in self.pending.items() if self._is_exhausted(one)]

    def bury(self, place: tuple[int, int]) -> int:
        """The caller copies the message to the dead letters in this transaction. Its deliveries."""
        return self.pending.pop(place).deliveries

    def redrive(self, first: int, end: int) -> int:
        """Makes the dead letters in [first, end) deliverable; how many were not so before."""
        count = max(0, end - max(first, self.redriven))
        self.redriven = max(self.redriven, end)
        return count
