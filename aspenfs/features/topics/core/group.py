"""The state of a consumer group and every rule that changes it. Pure: log time is an argument.

A group reads *lanes*: one for each partition of its topic, and a last one for redriven dead letters. In a
competing group each delivered message is *in flight* until its own ack deadline. In a partitioned group each
lane has one owner, which acknowledges in order.

A group reads no rows: it sees messages only through a `Keys` function.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.features.topics.core.model import (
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
    """The parts of a delivery's id, by which a consumer acknowledges the message."""

    lane: int
    offset: int
    token: int


@dataclass(slots=True)
class Lane:
    """A group's progress in one partition, or in its redriven dead letters.

    Messages below `next` are done or pending. The other fields are for partitioned groups.
    """

    next: int
    owner: int = 0  # a member; 0: none
    target: int = 0  # the member that gets the lane when the owner releases it
    token: int = 0  # part of the ids of its current deliveries
    failures: int = 0  # of the message at `next`
    due_ms: int = 0  # that message is not delivered again before this time
    held: int = 0  # the owner has received the messages below this offset, under `token`


class PendingMessage(NamedTuple):
    """A message that a group has taken from its lane, and that is neither acknowledged nor a dead letter yet.

    With a `token` it is in flight, and `due_ms` is its ack deadline. Without, it may be delivered from
    `due_ms` on. If its deadline has passed, `waiter` keeps the token for a late verdict. Releases up to 0.5.0
    ignore that field then, and would not accept a further one.
    """

    key: int  # the hash of its key, or 0
    deliveries: int = 0
    token: int = 0
    due_ms: int = 0
    waiter: int = 0  # the id of the call of `receive` that it is delivered to

    @property
    def last_token(self) -> int:
        """The token of the delivery that has had no verdict yet, or 0."""
        return self.token or self.waiter


class GroupMember(NamedTuple):
    name: str
    deadline_ms: int


def withdrawn(overdue: Mapping[int, int], first: int, end: int) -> list[int]:
    """Returns the offsets of the withdrawn dead letters in [first, end), given `ConsumerGroup.overdue`."""
    return [offset for offset, token in overdue.items() if not token and first <= offset < end]


def assign(former: Sequence[int], members: Iterable[int]) -> list[int]:
    """Assigns partitions to members, given each partition's `former` member. Returns the new member of each.

    The members' shares differ by one at most, and as few partitions as possible move.
    """
    held = Counter(former)
    ranked = sorted(members, key=lambda member: (-held[member], member))
    if not ranked:
        return [0] * len(former)
    # With 8 partitions and 3 members, each gets 2, and the two that had most before get a third.
    share, remainder = divmod(len(former), len(ranked))
    room = Counter({member: share + (rank < remainder) for rank, member in enumerate(ranked)})
    staying = []  # for each partition its former member, or 0 if it must move
    for member in former:
        staying.append(member if room[member] > 0 else 0)
        room[member] -= 1
    free = room.elements()
    return [member or next(free) for member in staying]


@dataclass(slots=True)
class ConsumerGroup:
    """The state of a consumer group.

    Call `advance` before any other change. `pending` is in the order of offsets within each lane.
    """

    settings: GroupSettings
    lanes: list[Lane]
    token: int = 0  # the last one given out; the number of a member is a token too
    generation: int = 0  # counts changes of the members
    redriven: int = 0  # the end of the last lane, an offset in the dead-letter topic
    skipped: int = 0  # messages that retention removed before they were acknowledged
    turn: int = 0  # the lane that the next new message is taken from
    members: dict[int, GroupMember] = field(default_factory=dict)
    pending: dict[tuple[int, int], PendingMessage] = field(default_factory=dict)  # by (lane, offset)
    reported: int = 0  # the part of `skipped` that was reported to a consumer
    # The dead letters whose last delivery has had no verdict, in the order of their offsets in the last lane.
    # Each has the token of that delivery, or 0 once a late acknowledgement has *withdrawn* it.
    overdue: dict[int, int] = field(default_factory=dict)

    @property
    def is_partitioned(self) -> bool:
        return self.settings.mode == PARTITIONED

    def committed(self) -> list[int]:
        """Returns for each lane the offset below which every message is done."""
        offsets = [lane.next for lane in self.lanes]
        for lane, offset in self.pending:
            offsets[lane] = min(offsets[lane], offset)
        return offsets

    def _new_token(self) -> int:
        self.token += 1
        return self.token

    def _fence(self, lane: Lane) -> None:
        """Gives a lane a new token, which invalidates the ids of its current deliveries."""
        lane.token = self._new_token()
        lane.held = 0

    # --- time and retention ---

    def advance(self, now_ms: int, firsts: Sequence[int]) -> None:
        """Expires the ack deadlines, delays and sessions that are over at `now_ms`.

        It also skips the messages that retention has removed: `firsts` is the oldest remaining offset of each
        lane.
        """
        for lane, first in zip(self.lanes, firsts, strict=True):
            if lane.next < first:
                self.skipped += first - lane.next
                lane.next = first
                lane.failures = 0
                lane.due_ms = 0
            elif lane.due_ms <= now_ms:
                lane.due_ms = 0
        for place, message in list(self.pending.items()):
            if message.token and message.due_ms > now_ms:
                continue  # its consumer has it, whatever retention did
            lane_number, offset = place
            if offset < firsts[lane_number]:
                del self.pending[place]
                self.skipped += 1
            elif 0 < message.due_ms <= now_ms:
                self.pending[place] = PendingMessage(message.key, message.deliveries, waiter=message.token)
        self._pass_withdrawn()
        silent = [number for number, member in self.members.items() if member.deadline_ms <= now_ms]
        for number in silent:
            self._fail_held(number)
        self.leave(*silent)

    def missed(self, firsts: Sequence[int]) -> int:
        """Counts the unacknowledged messages that retention has removed, even before `advance` has run."""
        return self.skipped + self._removed_count(firsts)

    def _removed_count(self, firsts: Sequence[int]) -> int:
        """Counts the messages that retention has removed and `advance` has not skipped yet."""
        count = sum(max(0, first - lane.next) for lane, first in zip(self.lanes, firsts, strict=True))
        for (lane_number, offset), message in self.pending.items():
            if offset < firsts[lane_number] and not message.token:
                count += 1
        return count

    def due_ms(self, firsts: Sequence[int]) -> int:
        """Returns the log time at which the group next needs `advance`, or has dead letters to move."""
        if self.exhausted() or self._removed_count(firsts):
            return 0
        times = [member.deadline_ms for member in self.members.values()]
        times += [lane.due_ms for lane in self.lanes] + [message.due_ms for message in self.pending.values()]
        return min(filter(None, times), default=NEVER)

    # --- members of a partitioned group ---

    def join(self, name: str, now_ms: int) -> int:
        """Adds a member and returns its number. It replaces a member of the same name, and gets its lanes."""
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
        self.members[number] = GroupMember(name, now_ms + self.settings.timeout_ms)
        self._rebalance()
        return number

    def member(self, number: int) -> GroupMember:
        if number not in self.members:
            raise errors.Stale(
                "this member is fenced: its session expired, or another took its name; join again"
            )
        return self.members[number]

    def heartbeat(self, number: int, now_ms: int) -> None:
        self.members[number] = GroupMember(self.member(number).name, now_ms + self.settings.timeout_ms)

    def leave(self, *numbers: int) -> None:
        departed = [self.members.pop(number) for number in numbers if number in self.members]
        if departed:
            self._rebalance()

    def hold(self, number: int, lasts: Iterable[Receipt]) -> None:
        """Records that a member has received the messages up to the receipts `lasts`, one for each lane."""
        ends = {(last.lane, last.token): last.offset + 1 for last in lasts}
        for index, lane in enumerate(self.lanes):
            if lane.owner == number:
                lane.held = ends.get((index, lane.token), 0)

    def _fail_held(self, number: int) -> None:
        """Counts a failure for the first message that a dead member held in each lane."""
        for index, lane in enumerate(self.lanes):
            if lane.owner == number and lane.held > lane.next:
                self.nack(Receipt(index, lane.next, lane.token), 0)

    def owed(self, number: int) -> list[Lane]:
        """Returns the lanes that a member still owns, though a rebalance has assigned them to another."""
        return [lane for lane in self.lanes if lane.owner == number and lane.target != number]

    def release(self, number: int) -> None:
        """Hands a member's reassigned lanes to their new owners.

        The member must be working on no message; otherwise two members could work on the same one.
        """
        for lane in self.owed(number):
            lane.owner = lane.target
            self._fence(lane)

    def _rebalance(self) -> None:
        self.generation += 1
        targets = assign([lane.target for lane in self.lanes[:-1]], self.members)
        # The member that has the first partition also gets the lane of redriven dead letters.
        for lane, target in zip(self.lanes, [*targets, targets[0]], strict=True):
            lane.target = target
            if lane.owner not in self.members:
                lane.owner = target
                self._fence(lane)

    # --- deliveries in a competing group ---

    def _is_exhausted(self, message: PendingMessage) -> bool:
        if message.token:
            return False  # it is in flight
        # A partitioned group has no other pending messages than exhausted ones.
        return self.is_partitioned or 0 < self.settings.max_deliveries <= message.deliveries

    def _ready(self) -> Iterator[tuple[int, int]]:
        """Yields the (lane, offset) of the pending messages that can be delivered now.

        A message waits while an earlier one with the same key is pending.
        """
        seen = set()
        for place, message in self.pending.items():
            if not message.due_ms and message.key not in seen and not self._is_exhausted(message):
                yield place
            if message.key:
                seen.add(message.key)

    def _ready_batch(self, limit: int, keys: Keys) -> tuple[list[tuple[int, int]], int]:
        """Returns the first messages of `_ready` that fit into one batch, and their total weight."""
        places = []
        size = 0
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

    def can_deliver(self, ends: Sequence[int]) -> bool:
        """Returns whether `lease` would change anything, given the end offset of each lane."""
        has_new = any(lane.next < end for lane, end in zip(self.lanes, ends, strict=True))
        return (has_new and len(self.pending) < PENDING_MAX) or any(self._ready())

    def lease(self, limit: int, now_ms: int, keys: Keys, waiter: int = 0) -> list[tuple[Receipt, int]]:
        """Puts up to `limit` messages in flight, pending ones first. Returns each receipt and attempt.

        It stops after reading BATCH_BYTES_MAX, even if all of those messages wait for an earlier one with
        their key.
        """
        places, size = self._ready_batch(limit, keys)
        seen = {message.key for message in self.pending.values()}
        unread = {number: keys(number, lane.next) for number, lane in enumerate(self.lanes)}
        while unread and len(places) < limit and size <= BATCH_BYTES_MAX and len(self.pending) < PENDING_MAX:
            number = self.turn
            self.turn = (number + 1) % len(self.lanes)
            head = next(unread[number], None) if number in unread else None
            if head is None:
                unread.pop(number, None)
                continue
            key, weight = head
            size += weight
            offset = self.lanes[number].next
            place = number, offset
            self.lanes[number].next += 1
            is_redriven = number == len(self.lanes) - 1
            if is_redriven and self.overdue.pop(offset, None) == 0:
                continue  # a late acknowledgement has withdrawn this dead letter
            self.pending[place] = PendingMessage(key)
            if not key or key not in seen:
                places.append(place)
            seen.add(key)
        leased = []
        due_ms = now_ms + self.settings.timeout_ms
        for place in places:
            key, deliveries, *_ = self.pending[place]
            token = self._new_token()
            self.pending[place] = PendingMessage(key, deliveries + 1, token, due_ms, waiter)
            leased.append((Receipt(*place, token), deliveries + 1))
        return leased

    def in_flight_for(self, waiter: int) -> list[tuple[Receipt, int]]:
        """Returns the receipt and delivery count of each message that is in flight for a waiting consumer."""
        return [
            (Receipt(*place, message.token), message.deliveries)
            for place, message in self.pending.items()
            if message.waiter == waiter and message.token
        ]

    def give_back(self, waiter: int) -> None:
        """Requeues the messages in flight for a `waiter` that never got them. These attempts do not count."""
        for receipt, deliveries in self.in_flight_for(waiter):
            place = receipt.lane, receipt.offset
            self.pending[place] = PendingMessage(self.pending[place].key, deliveries - 1)

    def can_deliver_ahead(self) -> bool:
        """Returns whether the next deliveries would be first attempts that are not also the last.

        Only those go to a waiting consumer whose node may have failed, so that this failure alone makes no
        dead letter.
        """
        if self.settings.max_deliveries == 1:
            return False
        return not any(self.pending[place].deliveries for place in self._ready())

    # --- verdicts: False, and no change, unless the receipt is valid ---

    def is_valid(self, receipt: Receipt) -> bool:
        number, offset, token = receipt
        if self.is_partitioned:
            lane = self.lanes[number]
            return bool(lane.owner) and (lane.next, lane.token) == (offset, token)
        message = self.pending.get((number, offset))
        return message is not None and token != 0 and message.last_token == token

    def ack(self, receipt: Receipt) -> bool:
        if not self.is_valid(receipt):
            return self._withdraw(receipt.token)  # it may have become a dead letter meanwhile
        if self.is_partitioned:
            lane = self.lanes[receipt.lane]
            lane.next += 1
            lane.failures = 0
        else:
            del self.pending[receipt[:2]]
        return True

    def nack(self, receipt: Receipt, due_ms: int) -> bool:
        """Schedules a message for redelivery at `due_ms` (0: at once), unless it has no attempts left.

        Returns False, without a change, if the receipt is not valid.
        """
        if not self.is_valid(receipt):
            return False
        place = receipt[:2]
        if not self.is_partitioned:
            self.pending[place] = self.pending[place]._replace(token=0, due_ms=due_ms, waiter=0)
            return True
        lane = self.lanes[receipt.lane]
        lane.failures += 1
        lane.due_ms = due_ms
        self._fence(lane)
        if 0 < self.settings.max_deliveries <= lane.failures:
            self.pending[place] = PendingMessage(0, lane.failures)  # until it becomes a dead letter
            lane.next += 1
            lane.failures = 0
            lane.due_ms = 0
        return True

    def extend(self, receipt: Receipt, now_ms: int) -> bool:
        """Restarts a message's ack deadline, or its owner's session. Returns whether the receipt is valid."""
        if not self.is_valid(receipt):
            return False
        place = receipt[:2]
        if self.is_partitioned:
            self.heartbeat(self.lanes[receipt.lane].owner, now_ms)
        else:
            message = self.pending[place]
            due_ms = now_ms + self.settings.timeout_ms
            waiter = message.waiter if message.token else 0
            self.pending[place] = message._replace(token=receipt.token, due_ms=due_ms, waiter=waiter)
        return True

    def seek(self, number: int, offset: int) -> None:
        """Makes `offset` the next message of a lane, and ends the lane's deliveries, delays and failures."""
        lane = self.lanes[number]
        lane.next = offset
        lane.failures = 0
        lane.due_ms = 0
        self._fence(lane)
        for (lane_number, pending_offset), message in list(self.pending.items()):
            becomes_dead_letter = pending_offset < offset and self._is_exhausted(message)
            if lane_number == number and not becomes_dead_letter:
                del self.pending[lane_number, pending_offset]

    # --- dead letters ---

    def exhausted(self) -> list[tuple[int, int]]:
        """Returns the (lane, offset) of messages whose last allowed delivery has failed.

        They stay pending until `take_dead_letter`.
        """
        return [place for place, message in self.pending.items() if self._is_exhausted(message)]

    def take_dead_letter(self, place: tuple[int, int]) -> int:
        """Removes an exhausted message from the group, and returns its delivery count.

        The caller must copy it to the dead-letter topic in the same transaction.
        """
        return self.pending.pop(place).deliveries

    def note_dead_letter(self, place: tuple[int, int], offset: int) -> None:
        """Lets a late acknowledgement find an exhausted message at `offset` in the dead-letter topic."""
        overdue = self.overdue
        while overdue and next(reversed(overdue)) >= offset:  # that topic was deleted, and begins again
            overdue.popitem()
        if token := self.pending[place].last_token:
            overdue[offset] = token
            if len(overdue) > PENDING_MAX:
                oldest_with_token = next(at for at in overdue if overdue[at])
                del overdue[oldest_with_token]

    def _withdraw(self, token: int) -> bool:
        """Withdraws the dead letter whose last delivery had this token. Returns whether there is one."""
        offset = next((at for at, last_token in self.overdue.items() if last_token == token != 0), None)
        if offset is not None:
            self.overdue[offset] = 0
            self._pass_withdrawn()
        return offset is not None

    def _pass_withdrawn(self) -> None:
        """Moves the last lane past the withdrawn letters at its head, and forgets the letters behind it."""
        lane = self.lanes[-1]
        while self.overdue.get(lane.next) == 0:
            lane.next += 1
            self.redriven = max(self.redriven, lane.next)
        while self.overdue and (oldest := next(iter(self.overdue))) < lane.next:
            del self.overdue[oldest]

    def redrive(self, first: int, end: int) -> int:
        """Makes the dead letters in [first, end) deliverable. Returns how many were not so before."""
        first = max(first, self.redriven)
        count = max(0, end - first) - len(withdrawn(self.overdue, first, end))
        self.redriven = max(self.redriven, end)
        return count
