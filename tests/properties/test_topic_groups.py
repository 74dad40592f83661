"""A consumer group under any order of joins, deliveries, verdicts and time."""

from collections import Counter
from itertools import product

from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from aspenfs.features.topics.core import rows
from aspenfs.features.topics.core.group import ConsumerGroup, Lane, Receipt, assign
from aspenfs.features.topics.core.model import COMPETING, PARTITIONED, GroupSettings
from tests.support.sizes import sized

KEYS: list[list[int]] = [[1, 1, 0, 2, 1, 2], [3, 0, 3, 3], []]  # of the messages in each lane
TIMEOUT_MS = 100


@settings(derandomize=True)
@given(st.lists(st.integers(0, 4), min_size=1, max_size=5), st.sets(st.integers(1, 4), min_size=1))
def test_no_even_assignment_moves_fewer_partitions(former: list[int], members: set[int]) -> None:
    moves = {}
    for owners in product(members, repeat=len(former)):
        shares = [owners.count(member) for member in members]
        if max(shares) - min(shares) <= 1:
            moves[owners] = sum(old != new for old, new in zip(former, owners, strict=True))
    assert moves[tuple(assign(former, members))] == min(moves.values())


class Consumers(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.group = ConsumerGroup(GroupSettings(), [Lane(0) for _ in KEYS])
        self.now_ms, self.committed = 1, [0, 0, 0]
        self.given: list[tuple[Receipt, int]] = []  # with the member
        self.done: Counter[tuple[int, int]] = Counter()

    @initialize(mode=st.sampled_from([COMPETING, PARTITIONED]), deliveries=st.integers(0, 3))
    def begin(self, mode: str, deliveries: int) -> None:
        self.group.settings = GroupSettings(mode, TIMEOUT_MS, deliveries)

    @rule(ms=st.sampled_from([0, 60, TIMEOUT_MS]))
    def wait(self, ms: int) -> None:
        self.now_ms += ms
        _, held = rows.unpack_notes(rows.pack_notes(self.group))
        self.group = rows.unpack_group(rows.pack_group(self.group))
        for index, lane in enumerate(self.group.lanes):
            lane.held = held.get((index, lane.token), 0)
        self.group.advance(self.now_ms, [0, 0, 0])
        for place in self.group.exhausted():
            assert self.group.take_dead_letter(place) == self.group.settings.max_deliveries
            self.done[place] += 1

    @rule(name=st.sampled_from("abc"), restarts=st.booleans())
    def receive(self, name: str, restarts: bool) -> None:
        self.wait(0)
        group, member = self.group, 0
        if group.is_partitioned:
            known = [number for number, one in group.members.items() if one.name == name]
            member = known[0] if known and not restarts else group.join(name, self.now_ms)
            self.wait(0)  # a restart may have exhausted a message
            group = self.group
            group.heartbeat(member, self.now_ms)
            group.release(member)
            found = [
                Receipt(at, lane.next, lane.token)
                for at, lane in enumerate(group.lanes)
                if lane.owner == member and not lane.due_ms and lane.next < len(KEYS[at])
            ]
            group.hold(member, found)
        else:
            leased = group.lease(2, self.now_ms, lambda lane, at: ((key, 1) for key in KEYS[lane][at:]))
            found = [one for one, _ in leased]
        for lane, offset, _ in found:
            key = KEYS[lane][offset]
            assert not self.done[lane, offset]
            assert all(self.done[lane, at] for at in range(offset) if key and KEYS[lane][at] == key)
        self.given += [(receipt, member) for receipt in found]

    @precondition(lambda self: self.given)
    @rule(back=st.integers(1, 6), delay_ms=st.sampled_from([None, 0, 50]))
    def decide(self, back: int, delay_ms: int | None) -> None:
        receipt, _ = self.given[-back % len(self.given)]
        if delay_ms is not None:
            self.group.nack(receipt, self.now_ms + delay_ms)
        elif self.group.ack(receipt):
            self.done[receipt[:2]] += 1

    @invariant()
    def a_message_has_one_living_holder_and_offsets_only_rise(self) -> None:
        valid = {one for one in self.given if self.group.is_valid(one[0])}
        assert len(valid) == len({receipt[:2] for receipt, _ in valid})
        assert all(member in self.group.members for _, member in valid if member)
        former, self.committed = self.committed, self.group.committed()
        for lane, offset in enumerate(self.committed):
            assert offset >= former[lane]
            assert all(self.done[lane, at] == 1 for at in range(offset))

    def teardown(self) -> None:
        """One consumer that lives gets all that is left."""
        self.wait(TIMEOUT_MS)
        for _ in range(sum(map(len, KEYS))):
            self.given.clear()
            self.receive("last", restarts=False)
            self.done.update(receipt[:2] for receipt, _ in self.given if self.group.ack(receipt))
        assert self.done == {(lane, at): 1 for lane, keys in enumerate(KEYS) for at in range(len(keys))}


TestConsumers = Consumers.TestCase
TestConsumers.settings = settings(max_examples=sized(15, long=60), stateful_step_count=30, derandomize=True)
