"""Takeover, fencing and the bounds of a hook's rows, on a store in memory and a simulated clock."""

import errno
import os
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock, patch

import pytest
import trio
import trio.testing

from aspenfs import errors
from aspenfs.features.cluster_status.tree.tree import SUBDIRECTORY
from aspenfs.features.events.core import kv_events
from aspenfs.features.events.core.cluster_events import ObservedCluster
from aspenfs.features.events.core.envelope import StreamEvent, StreamPosition
from aspenfs.features.events.core.stream import EventStream
from aspenfs.features.hooks.core import rows
from aspenfs.features.hooks.core.declaration import RetryPolicy
from aspenfs.features.hooks.core.delivery import DeliveryOutcome, DeliveryRecorder, HookDelivery
from aspenfs.features.hooks.core.registry import HookRegistry
from aspenfs.features.hooks.service.ownership import BEAT_S, SILENCE_S, HookOwnership
from aspenfs.features.hooks.service.scheduler import HookScheduler
from aspenfs.features.hooks.service.service import HookService
from aspenfs.features.hooks.service.supervisor import GRACE_S
from aspenfs.features.hooks.tree.files import DRAFTS_MAX, HookFiles
from aspenfs.state_machine.memory_store import MemoryStore
from aspenfs.state_machine.types import delete, put
from aspenfs.vfs.tree import SetAttr
from tests.support.cluster.member_store import Member
from tests.support.state_machine.subject import FakeClock, FakeEntropy

TEXT = 'events = ["kv.*"]\ntopic.name = "t"\n'


class Scene:
    def __init__(self) -> None:
        store = MemoryStore(FakeClock(), FakeEntropy(), trio.Event)
        self.registry = HookRegistry(
            store, EventStream(store, FakeClock(), "demo", [kv_events.DECODER], trio.lowlevel.checkpoint)
        )
        self.members: list[Any] = [Member(store, 1), Member(store, 2)]
        self.first, self.second = map(HookOwnership, self.members)

    def running(
        self, member: Any, deliver: Callable[[HookDelivery], Awaitable[DeliveryOutcome]]
    ) -> HookScheduler:
        async def prepare(*_: object) -> object:
            return deliver

        resources: Any = SimpleNamespace(
            store=member, node_names=dict, clock=FakeClock(), view=lambda: ObservedCluster(0, 0, {})
        )
        handlers: Any = SimpleNamespace(prepare=prepare, is_unsealed=True)
        return HookScheduler(resources, self.registry, handlers)

    async def deliveries(self, seconds: float) -> list[StreamEvent]:
        """What the first node delivers if it is started for that long."""
        events = []

        async def note(delivery: HookDelivery) -> DeliveryOutcome:
            events.append(delivery.event)
            return DeliveryOutcome()

        running = self.running(self.members[0], note)
        assert running.problems() == []
        with trio.move_on_after(seconds):
            await running.run()
        return events

    def recorder(self, owner: HookOwnership, attempts: int) -> DeliveryRecorder:
        return DeliveryRecorder(self.registry, "h", owner.token("h"), RetryPolicy(attempts), "node")


def staged(test: Callable[[Scene], Awaitable[None]]) -> Callable[[], None]:
    """The hook `h` belongs to the first node."""

    async def main() -> None:
        scene = Scene()
        await scene.registry.declare("h", TEXT, 0)
        await scene.first.claim("h")
        await test(scene)

    return lambda: trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


async def attempt(recorder: DeliveryRecorder, revision: int, error: str = "") -> bool:
    return await recorder.record(
        recorder.delivery(StreamEvent("kv.write", "kv/a", {}, revision)), DeliveryOutcome(error), 0, 0
    )


@staged
async def test_only_a_silent_owner_is_replaced_and_then_it_is_fenced(scene: Scene) -> None:
    first, second, former = scene.first, scene.second, scene.recorder(scene.first, 2)
    assert not await attempt(former, 50, "no")
    for _ in range(20):
        await first.beat({}, {}, owns=True)
        second.notice(["h"])
        await trio.sleep(BEAT_S)
        await second.claim("h")
    assert not second.token("h")
    await trio.sleep(SILENCE_S - BEAT_S)
    assert first.trusted_until_s < trio.current_time()
    await second.claim("h")
    with pytest.raises(errors.Stale):
        await attempt(former, 50)
    await former.skip_to(StreamPosition(99))
    assert scene.recorder(second, 2).cursor() < StreamPosition(50)
    assert await attempt(scene.recorder(second, 2), 50, "no"), "the former owner's failure counts"


@staged
async def test_a_changed_hook_keeps_its_cursor_and_fences_the_running_attempt(scene: Scene) -> None:
    recorder = scene.recorder(scene.first, 1)
    await scene.registry.declare("h", TEXT, 0)
    delivery = recorder.delivery(StreamEvent("kv.write", "kv/a", {}, 50))
    for _ in range(2):  # as after an unknown outcome
        assert await recorder.record(delivery, DeliveryOutcome(), 0, 0)
    await scene.registry.declare("h", TEXT + "# new", 0)
    with pytest.raises(errors.Stale):
        await attempt(recorder, 51)
    assert scene.recorder(scene.first, 1).cursor() == StreamPosition(50, 1)
    assert scene.registry.progress("h").delivered == 1


@staged
async def test_full_dead_letters_hold_the_cursor_and_removal_leaves_no_row(scene: Scene) -> None:
    registry, recorder = scene.registry, scene.recorder(scene.first, 1)
    for revision in range(rows.DEAD_MAX):
        assert await attempt(recorder, revision, "no")
    assert not await attempt(recorder, 5000, "no")
    assert recorder.cursor() < StreamPosition(5000)
    assert len(list(registry.entries(rows.HISTORY, "h"))) == rows.HISTORY_MAX
    assert await registry.discard("h") == rows.DEAD_MAX
    assert await attempt(recorder, 5000, "no")
    await registry.redrive("h")
    letter = recorder.redriven()
    assert letter
    assert await recorder.record(letter, DeliveryOutcome("again"), 0, 0)
    assert recorder.redriven() is None
    assert [one["error"] for one in registry.entries(rows.DEAD, "h")] == ["again"]
    await registry.remove("h")
    assert registry.store.range(b"h/", b"h0") == []
    assert registry.stream.cursor("hook/h") is None


@staged
async def test_a_node_that_is_cut_off_ends_its_handler_before_another_begins(scene: Scene) -> None:
    times: list[float] = []

    async def hang(delivery: HookDelivery) -> DeliveryOutcome:
        times.append(trio.current_time())
        try:
            await trio.sleep_forever()
        finally:
            times.append(trio.current_time())

    await scene.registry.store.txn([], [put(b"k/a", b"")])
    async with trio.open_nursery() as nursery:
        for member in scene.members:
            nursery.start_soon(scene.running(member, hang).run)
        await trio.sleep(3 * SILENCE_S)
        assert len(times) == 1
        scene.members[0].is_cut_off = True
        await trio.sleep(2 * SILENCE_S)
        _, ended_s, begun_again_s = times
        assert ended_s + GRACE_S < begun_again_s
        nursery.cancel_scope.cancel()


@staged
async def test_a_hook_behind_the_journal_gets_one_gap_and_goes_on(scene: Scene) -> None:
    await scene.registry.stream.acknowledge("hook/h", StreamPosition(0))
    await scene.registry.store.txn([], [put(b"k/a", b"")])
    assert [event.type for event in await scene.deliveries(3)] == ["gap", "kv.write"]
    assert await scene.deliveries(3) == []
    assert scene.registry.progress("h").gaps == 1
    assert scene.registry.progress("h").last_gap_ns


@staged
async def test_discarding_ends_the_retries_of_a_redriven_letter(scene: Scene) -> None:
    await attempt(scene.recorder(scene.first, 1), 50, "no")
    await scene.registry.redrive("h")
    recorder = scene.recorder(scene.first, 5)
    letter = recorder.redriven()
    assert letter
    assert not await recorder.record(letter, DeliveryOutcome("again"), 0, 0)
    await scene.registry.discard("h")
    assert not scene.registry.progress("h").failing
    with pytest.raises(errors.Stale):
        recorder.delivery(letter.event, letter.letter)


@staged
async def test_the_cursor_follows_the_last_unwanted_event_before_a_silence(scene: Scene) -> None:
    """Left behind, it would turn into a gap once the journal is trimmed."""
    await scene.registry.declare("h", TEXT + 'prefix = "kv/wanted"', 0)
    written = await scene.registry.store.txn([], [put(b"k/a", b"")])
    assert await scene.deliveries(70) == []
    assert scene.registry.stream.cursor("hook/h") == StreamPosition(written.revision + 1)


@staged
async def test_a_hook_goes_on_after_a_repair_has_dropped_its_progress_and_cursor(scene: Scene) -> None:
    registry, store = scene.registry, scene.registry.store
    await store.txn([], [put(b"k/a", b"")])
    assert len(await scene.deliveries(3)) == 1
    written = await store.txn([], [put(b"k/b", b"")])
    await attempt(scene.recorder(scene.first, 1), written.revision, "no")
    await store.txn([], [delete(b"h/p/h"), delete(b"j/fhook/h"), put(b"k/c", b"")])
    assert [event.subject for event in await scene.deliveries(3)] == ["kv/b", "kv/c"]
    assert [one["number"] for one in registry.entries(rows.HISTORY, "h")] == [1, 2, 3, 4]
    assert registry.progress("h").dead == 1


@staged
async def test_hooks_that_cannot_be_loaded_do_not_end_the_daemon(scene: Scene) -> None:
    failures = []

    class Starved(HookService):
        async def running(self) -> HookScheduler:
            failures.append(OSError(errno.EMFILE, "Too many open files"))
            raise failures[-1]

    resources: Any = SimpleNamespace(store=scene.registry.store)
    with trio.move_on_after(60):
        await Starved(resources, scene.registry).run()
    assert len(failures) > 1


@pytest.mark.parametrize("commits", [0, 1, 2])
def test_an_interrupted_declaration_leaves_the_whole_hook_or_nothing(commits: int) -> None:
    async def main() -> None:
        registry = Scene().registry
        store, txn = registry.store, registry.store.txn

        async def slow(*parts: Any) -> Any:
            await trio.sleep(1)
            return await txn(*parts)

        store.txn = slow  # type: ignore[method-assign, assignment]
        with trio.move_on_after(commits + 0.5):
            await registry.declare("h", TEXT, 0)
        assert bool(store.range(b"j/", b"j0")) == bool(registry.names())
        async with trio.open_nursery() as nursery:  # each of them may find the journal stopped
            for name in "hhi":
                nursery.start_soon(registry.declare, name, TEXT, 0)
        assert registry.names() == ["h", "i"]

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


@staged
async def test_a_node_that_stops_or_pauses_a_hook_gives_it_up_at_once(scene: Scene) -> None:
    await scene.running(scene.members[0], unreachable).hand_over()
    await scene.second.claim("h")
    assert scene.second.token("h")
    await scene.registry.pause("h", True)
    with trio.move_on_after(1):
        await scene.running(scene.members[1], unreachable).run()
    assert not scene.second.token("h")


async def unreachable(delivery: HookDelivery) -> DeliveryOutcome:
    raise errors.PeerUnreachable("no route")


@staged
async def test_a_full_disk_delays_the_record_of_an_attempt_and_does_not_repeat_it(scene: Scene) -> None:
    stream, attempts = scene.registry.stream, []

    async def refuse(*_: object) -> None:
        raise errors.NoSpace("full")

    async def deliver(delivery: HookDelivery) -> DeliveryOutcome:
        attempts.append(delivery.attempt)
        return await unreachable(delivery)

    await scene.registry.declare("h", TEXT + "retry.attempts = 1", 0)
    await stream.store.txn([], [put(b"k/a", b"")])
    async with trio.open_nursery() as nursery:
        vars(stream)["acknowledge"] = refuse
        nursery.start_soon(scene.running(scene.members[0], deliver).run)
        await trio.sleep(10)
        assert not scene.registry.progress("h").dead
        del vars(stream)["acknowledge"]
        await trio.sleep(10)
        nursery.cancel_scope.cancel()
    assert (attempts, [one["error"] for one in scene.registry.entries(rows.DEAD, "h")]) == ([1], ["no route"])


@staged
async def test_status_reports_a_hook_that_is_blocked_or_of_a_later_release(scene: Scene) -> None:
    store, running = scene.registry.store, scene.running(scene.members[0], unreachable)
    await store.txn([], [put(b"h/p/h", rows.HookProgress(dead=rows.DEAD_MAX).encode())])
    await attempt(scene.recorder(scene.first, 1), 50, "no")
    assert "no space for more dead letters" in str(running.problems())
    await store.txn([], [put(rows.key(rows.DECLARATION, "h"), b"new_field = 1")])
    with trio.move_on_after(10):
        await running.run()
    assert "no node can run the hook h" in str(running.problems())
    assert "this release cannot read" in running.describe("h")["refusals"]["1"]


@staged
async def test_the_number_of_hooks_is_bounded_but_each_can_be_replaced(scene: Scene) -> None:
    for number in range(rows.HOOKS_MAX - 1):
        await scene.registry.declare(f"h{number}", TEXT, 0)
    with pytest.raises(errors.NoSpace, match="remove one"):
        await scene.registry.declare("more", TEXT, 0)
    assert not await scene.registry.declare("h", TEXT + "# new", 0)


@staged
async def test_files_refuse_other_users_and_drafts_never_displace_a_hook(scene: Scene) -> None:
    files = HookFiles(scene.registry, lambda: 0, trio.sleep, 1000, 1000)
    owner: Any = SimpleNamespace(uid=1000, gid=0, pid=1)
    other: Any = SimpleNamespace(uid=1001, gid=0, pid=1)
    with pytest.raises(errors.AccessDenied):
        await files.unlink(b"h.toml", other)
    with pytest.raises(errors.AlreadyExists):
        files.create(b"h.toml", os.O_EXCL, owner)
    with pytest.raises(errors.IsADirectory):
        files.open(SUBDIRECTORY, os.O_RDONLY, owner)
    with pytest.raises(errors.NotSupported):  # truncate(2)
        files.setattr((await files.lookup(b"h.toml")).ino, SetAttr(size=0), owner)
    for number in range(DRAFTS_MAX + 1):
        files.create(b"draft%d" % number, os.O_RDONLY, owner)
    for flags, error in ((1, errors.AlreadyExists), (2, errors.InvalidArgument)):  # no replace, exchange
        with pytest.raises(error):
            await files.rename(b"draft1", b"h.toml", flags, owner)
    assert (len(files.names()), scene.registry.text("h")) == (DRAFTS_MAX + 1, TEXT)


@staged
async def test_no_text_is_declared_after_a_refused_write(scene: Scene) -> None:
    files = HookFiles(scene.registry, lambda: 0, trio.sleep, 0, 0)
    root: Any = SimpleNamespace(uid=0, gid=0, pid=1)
    for name in (b"h.toml", b"draft"):
        _, file = files.create(name, os.O_WRONLY | os.O_TRUNC, root)
        size = await file.write(0, TEXT.encode() + b"# new")
        if name == b"draft":
            await file.sync(False)
        with pytest.raises(errors.TooLarge):
            await file.write(size, bytes(1 << 20))
        await file.release()
    with pytest.raises(errors.NotPermitted, match="write the file again"):
        await files.rename(b"draft", b"h.toml", 0, root)
    assert scene.registry.text("h") == TEXT


@staged
async def test_a_pause_stops_an_owner_that_would_win_every_race(scene: Scene) -> None:
    store, owner_key = scene.registry.store, rows.key(rows.OWNER, "h")
    txn, owned = store.txn, rows.unchanged(owner_key, store.get(owner_key))
    progress = put(rows.key(rows.PROGRESS, "h"), scene.registry.progress("h").encode())

    async def overtaken(*parts: Any) -> Any:
        await txn([owned], [progress])
        return await txn(*parts)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(store, "txn", overtaken)
        await scene.registry.pause("h", True)
    assert scene.registry.progress("h").paused


@staged
async def test_a_pause_that_loses_every_race_is_refused(scene: Scene) -> None:
    lost = patch.object(scene.registry.store, "txn", return_value=Mock(succeeded=False))
    with lost, pytest.raises(errors.Busy, match="try again"):
        await scene.registry.pause("h", True)


def test_the_status_leaves_hooks_out_while_the_state_cannot_be_read() -> None:
    service = HookService(Mock(), Mock())
    service._running = Mock(problems=Mock(side_effect=errors.Diverged("in quarantine")))
    assert service.problems() == ()


def test_no_hook_starts_while_the_state_cannot_be_read() -> None:
    store = Mock(range=Mock(side_effect=errors.Diverged("in quarantine")))
    service = HookService(Mock(store=store), Mock())

    async def main() -> None:
        with patch.object(service, "running") as running, trio.move_on_after(10):
            await service.run()
        running.assert_not_called()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert store.range.call_count > 1


@staged
async def test_a_receiver_pauses_its_hook_and_the_event_waits_for_a_resume(scene: Scene) -> None:
    registry, attempts = scene.registry, []

    async def gone_once(delivery: HookDelivery) -> DeliveryOutcome:
        attempts.append(delivery.event.id)
        return (
            DeliveryOutcome("HTTP 410", is_final=True, pauses=True)
            if len(attempts) == 1
            else DeliveryOutcome()
        )

    await registry.declare("h", TEXT + "retry.jitter = true", 0)
    await registry.store.txn([], [put(b"k/a", b"1")])
    running = scene.running(scene.members[0], gone_once)
    with patch("aspenfs.features.hooks.service.worker.log"), trio.move_on_after(60):
        await running.run()
    assert (running.describe("h")["state"], registry.progress("h").dead, len(attempts)) == ("paused", 0, 1)
    assert "paused by its receiver: HTTP 410" in str(running.problems())
    await registry.pause("h", False)
    assert [event.id for event in await scene.deliveries(60)] == attempts


@pytest.mark.parametrize(
    ("is_older", "line", "wanted"),
    [
        (False, "", "a.old a.new .a.swift"),
        (False, "editor_files = true", ".a.swp a~ a.old a.new .a.swift"),
        (False, 'where.subject = "*.swp"', ".a.swp"),
        (True, 'timeout = "9s"', ".a.swp a~ a.old a.new .a.swift"),
        (True, "editor_files = false", "a.old a.new .a.swift"),
    ],
)
def test_only_new_hooks_skip_editors_files_unasked(is_older: bool, line: str, wanted: str) -> None:
    async def main() -> None:
        scene = Scene()
        store = scene.registry.store
        await scene.registry.declare("h", TEXT, 1)
        if is_older:
            await store.txn([], [put(rows.key(rows.DECLARATION, "h"), TEXT.encode(), 0, {"mtime": 1})])
        await scene.registry.declare("h", f"{TEXT}{line}\n", 2)
        for name in (b".a.swp", b"a~", b"a.old", b"a.new", b".a.swift"):
            await store.txn([], [put(b"k/" + name, b"")])
        assert [event.data["key"] for event in await scene.deliveries(30)] == wanted.split()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


WAITING = 'events = ["kv.*"]\nforward.secret = "s/t"\nretry = { attempts = 3, wait_for_receiver = true }\n'


@staged
async def test_a_hook_waits_with_growing_delays_and_then_has_all_attempts(scene: Scene) -> None:
    await scene.registry.declare("h", WAITING, 0)
    tried: list[tuple[str, int]] = []

    async def deliver(delivery: HookDelivery) -> DeliveryOutcome:
        tried.append((delivery.event.subject, delivery.attempt))
        if trio.current_time() < 1800:
            return DeliveryOutcome("refused", is_away=True)
        return DeliveryOutcome("HTTP 500" if delivery.event.subject == "kv/a" else "")

    for key in b"k/a", b"k/b":
        await scene.registry.store.txn([], [put(key, b"")])
    running = scene.running(scene.members[0], deliver)
    with trio.move_on_after(1700):
        await running.run()
    assert (running.describe("h")["state"], running.describe("h")["dead"]) == ("waiting", 0)
    assert tried == [("kv/a", 1)] * 13
    with trio.move_on_after(1000):  # as the next daemon
        await scene.running(scene.members[0], deliver).run()
    assert tried[-4:] == [("kv/a", 1), ("kv/a", 2), ("kv/a", 3), ("kv/b", 1)]


@staged
async def test_the_wait_ends_with_the_journal_but_not_for_a_gap(scene: Scene) -> None:
    policy = RetryPolicy(1, waits_for_receiver=True)
    recorder = DeliveryRecorder(scene.registry, "h", scene.first.token("h"), policy, "node")

    async def is_given_up(kind: str, **outcome: bool) -> bool:
        delivery = recorder.delivery(StreamEvent(kind, "kv/a", {}, 50))
        return await recorder.record(delivery, DeliveryOutcome("503", is_away=True, **outcome), 0, 0)

    assert not await is_given_up("kv.write")
    assert await is_given_up("kv.write", is_final=True)
    await recorder.skip_to(StreamPosition(0))
    assert not await is_given_up("gap")
    assert await is_given_up("kv.write")


@staged
async def test_a_letter_keeps_its_identity_and_knows_that_it_was_overtaken(scene: Scene) -> None:
    registry, recorder = scene.registry, scene.recorder(scene.first, 1)
    first = recorder.delivery(StreamEvent("kv.write", "kv/a", {}, 50))
    await attempt(recorder, 50, "no")
    await attempt(recorder, 51)
    for _ in range(rows.HISTORY_MAX):  # the delivery leaves the history
        await attempt(scene.recorder(scene.first, 1000), 52, "no")
    await attempt(recorder, 52, "no")
    assert [letter["overtaken"] for letter in registry.dead_letters("h")] == [True, False]
    await registry.replay("h", registry.store.revision)
    recorder = scene.recorder(scene.first, 1)
    assert recorder.delivery(first.event).identity != first.identity
    for _ in range(2):
        await registry.redrive("h")
        letter = recorder.redriven()
        assert (letter.identity, letter.series != first.series) == (first.identity, True)
        while letter := recorder.redriven():
            await recorder.record(letter, DeliveryOutcome("again"), 0, 0)
