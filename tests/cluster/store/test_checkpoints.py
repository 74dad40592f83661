"""The state at a checkpoint: exactly that entry's, as the database has it, looked at within bounds."""

import threading
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import trio
import trio.lowlevel
import trio.testing

from aspenfs.cluster.state.applier import Applier
from aspenfs.cluster.state.database import StateDb
from aspenfs.cluster.store import checkpoints
from aspenfs.cluster.store.checkpoints import CheckpointDigest, Checkpoints
from aspenfs.state_machine.apply import state_hash
from aspenfs.state_machine.memory_state import MemoryState
from aspenfs.state_machine.types import NO_ATTRIBUTES, Record
from tests.support.waiting import NEVER_S, trio_pause, until

PLENTY = 1 << 40
SLOW = 0.01  # percent of a core: nothing gets done


class Looked:
    """A state, its applier, and what looks at it, running."""

    def __init__(self, place: Path, **options: Any) -> None:
        self.state = StateDb(place / "state")
        self.failures: list[BaseException] = []
        self.applier = Applier(self.state, self._applied, self.failures.append, self.failures.append)
        self.free_bytes = PLENTY
        self.checkpoints = Checkpoints(self.state, self.applier, lambda: self.free_bytes, **options)
        self.model = MemoryState()
        self.expected: dict[int, bytes] = {}
        self.index = 0

    def _applied(self, steps: list[int]) -> None:
        self.state.refresh()

    def write(self, count: int) -> None:
        for _ in range(count):
            self.index += 1
            effects = [(b"k/%d" % (self.index * number % 97), _record(self.index)) for number in range(1, 5)]
            self.model.apply(effects)
            self.applier.add(self.index, effects)

    def checkpoint(self) -> int:
        self.index += 1
        self.applier.checkpoint(self.index)
        self.applier.add(self.index, ())
        self.expected[self.index] = state_hash(self.model)
        return self.index

    async def found(self, index: int) -> CheckpointDigest | str:
        await until(lambda: self.checkpoints.find(index) is not None)
        found = self.checkpoints.find(index)
        assert found is not None
        return found


def _record(index: int) -> Record:
    return Record((b"%d" % index).ljust(8_000, b"."), index, index, 1, 0, 0, NO_ATTRIBUTES)


def on(place: Path, test: Callable[[Looked], Any], **options: Any) -> None:
    async def main() -> None:
        looked = Looked(place, **options)
        looked.applier.start(trio.lowlevel.current_trio_token())
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(looked.checkpoints.run)
                await trio.testing.wait_all_tasks_blocked()
                await test(looked)
                nursery.cancel_scope.cancel()
        finally:
            await trio.to_thread.run_sync(looked.applier.stop)
            looked.state.close()
        assert not looked.failures

    trio.run(main)


def test_the_digest_is_that_of_the_entry_though_all_was_committed_at_once(tmp_path: Path) -> None:
    async def test(looked: Looked) -> None:
        for _ in range(3):
            looked.write(100)
            index = looked.checkpoint()
            looked.write(100)
            looked.applier.request(looked.index)
            found = await looked.found(index)
            assert isinstance(found, CheckpointDigest)
            assert found.digest == looked.expected[index]
            await until(lambda: looked.state.applied_index == looked.index)
            assert state_hash(looked.state) == state_hash(looked.model) != found.digest

    on(tmp_path, test)


def test_of_several_the_last_one_is_looked_at(tmp_path: Path) -> None:
    async def test(looked: Looked) -> None:
        looked.write(300)
        first = looked.checkpoint()
        looked.write(10)
        second = looked.checkpoint()
        looked.applier.request(first)
        await until(lambda: looked.checkpoints._walked is not None)
        looked.applier.request(second)
        assert await looked.found(first) == "a later one came"
        looked.checkpoints.hurry(second)
        looked.checkpoints.forget()
        assert await looked.found(second) == "another state took its place"

    on(tmp_path, test, percent=SLOW)


def test_a_walk_that_ends_while_its_state_is_replaced_counts_for_nothing(tmp_path: Path) -> None:
    async def test(looked: Looked) -> None:
        looked.write(50)
        index = looked.checkpoint()
        looked.applier.request(index)
        await until(lambda: looked.checkpoints._walked is not None)
        pin = looked.checkpoints._walked
        assert pin is not None
        pin.give_up = lambda why: None  # type: ignore[method-assign]  # too late: it has just ended
        looked.checkpoints.forget()
        pin.hurry()
        assert await looked.found(index) == "another state took its place"

    on(tmp_path, test, percent=SLOW)


def test_a_walk_that_would_cost_the_last_of_the_disk_is_given_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checkpoints, "_PAUSE_SECONDS_MAX", NEVER_S)

    async def test(looked: Looked) -> None:
        looked.write(300)
        index = looked.checkpoint()
        looked.applier.request(index)
        await until(lambda: looked.checkpoints._walked is not None)
        await trio_pause(0.05)
        assert looked.checkpoints.find(index) is None
        looked.free_bytes = 0
        assert await looked.found(index) == "the disk is nearly full"

    on(tmp_path, test, percent=SLOW / NEVER_S, poll_s=0.01)


def test_a_state_that_can_not_be_read_has_a_digest_that_nobody_has(tmp_path: Path) -> None:
    async def test(looked: Looked) -> None:
        looked.write(5)
        long = b"k/" + b"x" * 2000
        looked.index += 1
        looked.applier.add(looked.index, [(long, _record(looked.index))])
        looked.applier.request(looked.index)
        await until(lambda: looked.state.applied_index == looked.index)
        with looked.state._env.begin(write=True, db=looked.state._root) as txn:
            assert txn.put(long[:511], b"no link")  # the rest of the key is nowhere
        index = looked.checkpoint()
        looked.applier.request(index)
        found = await looked.found(index)
        assert isinstance(found, CheckpointDigest)
        assert found.digest != looked.expected[index]

    on(tmp_path, test)


def test_what_is_about_to_be_looked_at_was_not_missed(tmp_path: Path) -> None:
    """The loop may see in the state what the applier has not told it of."""

    async def test(looked: Looked) -> None:
        goes_on = threading.Event()

        def late(index: int) -> None:
            assert goes_on.wait(30)

        looked.applier.at_checkpoint.insert(0, late)
        looked.write(5)
        index = looked.checkpoint()
        looked.applier.request(index)

        def seen() -> bool:
            looked.state.refresh()
            return looked.state.applied_index == index

        await until(seen)
        assert looked.checkpoints.find(index) is None
        goes_on.set()
        assert isinstance(await looked.found(index), CheckpointDigest)

    on(tmp_path, test)


def test_what_was_not_looked_at_is_told(tmp_path: Path) -> None:
    async def test(looked: Looked) -> None:
        looked.write(5)
        index = looked.checkpoint()
        assert looked.checkpoints.find(index) is None
        listener = looked.applier.at_checkpoint.pop()
        looked.applier.request(index)
        assert await looked.found(index) == "it did not look at its state there"
        looked.applier.at_checkpoint.append(listener)

    on(tmp_path, test)


@pytest.mark.parametrize(
    ("bound", "why"), [("DIGEST_GROWTH_BYTES_MAX", "grew"), ("DIGEST_AGE_MAX_S", "took")]
)
def test_a_walk_beyond_a_bound_is_given_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, bound: str, why: str
) -> None:
    def endless(read_view: object, pause: Callable[[], object]) -> None:
        while True:
            pause()

    monkeypatch.setattr(checkpoints, bound, -1)
    monkeypatch.setattr(checkpoints, "digest_of", endless)

    async def test(looked: Looked) -> None:
        for _ in range(6):  # more than are remembered
            looked.applier.request(index := looked.checkpoint())
            assert why in await looked.found(index)
        assert why not in await looked.found(1)

    on(tmp_path, test, percent=SLOW, poll_s=0.001)


def test_a_walk_hurries_when_the_file_grows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    hurried, walk = threading.Event(), checkpoints._Pin.walk
    monkeypatch.setattr(checkpoints, "DIGEST_HURRY_BYTES", -1)
    monkeypatch.setattr(checkpoints._Pin, "hurry", lambda pin: hurried.set())
    monkeypatch.setattr(checkpoints._Pin, "walk", lambda pin: walk(pin) if hurried.wait(20) else None)

    async def test(looked: Looked) -> None:
        looked.applier.request(index := looked.checkpoint())
        assert isinstance(await looked.found(index), CheckpointDigest)

    on(tmp_path, test, poll_s=0.001)


def test_any_failure_of_a_walk_counts_as_an_unreadable_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(checkpoints, "digest_of", Mock(side_effect=KeyError("a bug")))

    async def test(looked: Looked) -> None:
        looked.applier.request(index := looked.checkpoint())
        assert (await looked.found(index))[:2] == (index, checkpoints.UNREADABLE)

    on(tmp_path, test)
    assert "KeyError: 'a bug'" in caplog.text


def test_a_checkpoint_that_waits_for_its_walk_ends_with_its_state(tmp_path: Path) -> None:
    async def test(looked: Looked) -> None:
        pin = checkpoints._Pin(looked.state, 0, SLOW)
        looked.checkpoints._take(pin)
        looked.checkpoints.forget()
        assert looked.checkpoints.find(0) == "another state took its place"
        assert looked.state._environment._read_view_count == 0

    on(tmp_path, test)


def test_a_checkpoint_at_any_stage_of_a_shutdown_pins_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    looked, make_pin, pins = Looked(tmp_path), checkpoints._Pin, []

    def kept_pin(*arguments: Any) -> object:
        pins.append(make_pin(*arguments))  # or the garbage collector would end it
        return pins[-1]

    async def main() -> Callable[[int], object]:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(looked.checkpoints.run)
            await trio.testing.wait_all_tasks_blocked()
            [reached] = looked.applier.at_checkpoint  # as the applier's thread has copied it
            nursery.cancel_scope.cancel()
        reached(0)
        return reached

    monkeypatch.setattr(checkpoints, "_Pin", kept_pin)
    with closing(looked.state):
        reached = trio.run(main)
        reached(0)
    reached(0)
    assert (len(pins), looked.state._environment._read_view_count, looked.checkpoints._next) == (2, 0, None)


def test_entries_after_a_checkpoint_are_applied_without_the_thread(tmp_path: Path) -> None:
    looked = Looked(tmp_path)
    with closing(looked.state):
        looked.checkpoint()
        looked.write(1)
        assert looked.applier.apply_now(2) == [1, 2]
