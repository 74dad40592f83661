"""Many watchers of one store: each gets what its range has, and holds nothing while it does not read."""

import gc
from types import ModuleType

import trio
from hypothesis import given, settings
from hypothesis import strategies as st

from aspenfs.limits import WATCH_BUFFER_BATCHES
from aspenfs.state_machine.keys import TOPICS_CLOCK
from aspenfs.state_machine.memory_store import MemoryStore
from aspenfs.state_machine.types import Batch, prefix_end, put
from tests.support.state_machine.subject import FakeClock, FakeEntropy
from tests.support.waiting import DEADLINE_S

names = st.text("abc", min_size=1, max_size=3).map(lambda name: b"k/" + name.encode())
ranges = (
    names.map(lambda key: (key, key + b"\0"))
    | names.map(lambda key: (key, prefix_end(key)))
    | st.tuples(names, names | st.just(b""))
)


@settings(deadline=None)
@given(
    ranges=st.lists(ranges, max_size=12),
    writes=st.lists(st.lists(names, min_size=1, max_size=3), max_size=12),
)
def test_each_watcher_gets_what_its_range_has(
    ranges: list[tuple[bytes, bytes]], writes: list[list[bytes]]
) -> None:
    async def main() -> None:
        store = MemoryStore(FakeClock(), FakeEntropy(), trio.Event)
        watches = [(start, end, store.watch(start, end)) for start, end in ranges]
        for number, keys in enumerate(writes):
            await store.txn([], [put(key, b"") for key in keys])
            for start, end, watch in watches[number % 2 :: 2]:  # the others read it all in the end
                await check(start, end, watch, number)
        for start, end, watch in watches:
            await check(start, end, watch, len(writes) - 1)

    seen: dict[int, list[list[bytes]]] = {}

    async def check(start: bytes, end: bytes, watch: object, upto: int) -> None:
        got = seen.setdefault(id(watch), [])
        wanted = [
            found
            for keys in writes[: upto + 1]
            if (found := [key for key in dict.fromkeys(keys) if start <= key and (not end or key < end)])
        ]
        while len(got) < len(wanted):
            with trio.fail_after(DEADLINE_S):
                got.append([event.key for event in (await anext(watch)).events])  # type: ignore[call-overload]
        assert got == wanted

    trio.run(main)


def batches_reachable_from(root: object) -> int:
    """Follows data only: classes, modules and functions lead to every object of the process."""
    seen, unvisited = {id(root): root}, [root]
    while unvisited:
        for thing in gc.get_referents(unvisited.pop()):
            if id(thing) not in seen and not callable(thing) and not isinstance(thing, ModuleType):
                seen[id(thing)] = thing
                unvisited.append(thing)
    return sum(type(thing) is Batch for thing in seen.values())


def test_the_changes_of_topics_take_no_room_from_watchers() -> None:
    async def main() -> None:
        store = MemoryStore(FakeClock(), FakeEntropy(), trio.Event)
        watch = store.watch(b"f/", b"f0")  # a range without history
        await store.txn([], [put(b"f/a", b"")])
        for number in range(WATCH_BUFFER_BATCHES + 1):
            await store.txn([], [put(TOPICS_CLOCK, b"%d" % number), put(b"q/m", b"")])
        assert (await anext(watch)).events[0].key == b"f/a"

    trio.run(main)


def test_watchers_that_do_not_read_hold_nothing() -> None:
    async def main() -> None:
        store = MemoryStore(FakeClock(), FakeEntropy(), trio.Event)
        watches = [store.watch(b"k/a", b"k/b") for _ in range(20)]
        for number in range(WATCH_BUFFER_BATCHES + 100):
            await store.txn([], [put(b"k/a", b"%d" % number), put(b"k/c", b"")])
        assert batches_reachable_from(watches) == WATCH_BUFFER_BATCHES
        assert (await anext(watches[0])).events[0].key == b"k/a"

    trio.run(main)
