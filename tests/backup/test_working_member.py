"""The daemon's side of a continuous run, with a script in place of its child process."""

from contextlib import nullcontext

import pytest
import trio
from trio.testing import MockClock

from aspenfs import errors
from aspenfs.backup.continuous import pipe
from aspenfs.backup.continuous.member import SILENCE_S_MAX, Assignment, BackedUpNode, MemberRuns
from aspenfs.backup.continuous.rows import PERIOD_S, BackupSettings
from aspenfs.chunks.bucket.port import BucketAddress
from aspenfs.host.system import SystemEntropy
from aspenfs.limits import TRANSFER_AGE_MAX_S
from tests.support.backup.backed_up import on_a_node
from tests.support.state_machine.subject import FakeClock

SETTINGS = BackupSettings(BucketAddress("backups", "demo"), b"id", "mark", PERIOD_S, bytes(32))
ASSIGNMENT = Assignment(SETTINGS.address, SETTINGS.mark, [])


class Child:
    def __init__(self, node, directory):
        self.node = node
        self.assignment = ASSIGNMENT
        self.cpu_s = 0.0
        self.requests = 0  # of the member's users
        parts = node.store, node.volume.chunks, node.chunk_store, FakeClock(), SystemEntropy(), directory
        ask_all = node.volume.delegations.ask_all
        backed_up = BackedUpNode(*parts, "test", ask_all, lambda _: nullcontext(), lambda: self.requests)
        self.runs = MemberRuns(backed_up, lambda: self.assignment)

    async def ask(self, method, *arguments):
        await pipe.send(self.stream, method, arguments, None, self.cpu_s)
        return await pipe.receive(self.stream)

    async def play(self, script):
        """Runs `script` after the run has begun. Returns the run's result, or its error."""

        async def connected(_):
            return daemon_end

        async def follow_script():
            await pipe.receive(self.stream)
            await self.ask("begin", 0)
            await script()

        daemon_end, self.stream = map(trio.SocketStream, trio.socket.socketpair())
        self.runs._connected = connected
        async with daemon_end, self.stream, trio.open_nursery() as nursery:
            nursery.start_soon(follow_script)
            try:
                return await self.runs.run(SETTINGS, ASSIGNMENT)
            except errors.AspenError as error:
                return error

    def protected_chunks(self):
        return sorted(filter(self.node.volume.chunks.garbage.is_protected, self.node.chunk_store.digests()))


@pytest.fixture
def with_child(tmp_path):
    clock = MockClock(rate=1)
    return lambda scenario: on_a_node(tmp_path, lambda node: scenario(Child(node, tmp_path), clock), clock)


def test_chunks_are_protected_until_they_are_read_or_the_child_is_silent_for_an_hour(with_child):
    async def scenario(child, clock):
        async def script():
            first_digest, *other_digests = sorted(child.node.chunk_store.digests())
            assert child.protected_chunks() == [first_digest, *other_digests]
            await child.ask("end_rows")
            await child.ask("chunk", first_digest, [])
            assert child.protected_chunks() == other_digests
            await trio.testing.wait_all_tasks_blocked()
            clock.jump(SILENCE_S_MAX)

        assert "no progress" in str(await child.play(script))
        assert not child.protected_chunks()

    with_child(scenario)


def test_a_slow_upload_loses_its_read_view_and_is_continued_without_a_failure(with_child):
    async def scenario(child, clock):
        async def script():
            assert (await child.ask("block", b""))[0] == "answer"
            await trio.testing.wait_all_tasks_blocked()
            clock.jump(TRANSFER_AGE_MAX_S)
            await trio.testing.wait_all_tasks_blocked()
            kind, error = await child.ask("block", b"")
            assert kind == "error"
            await pipe.send(child.stream, "ended", [error], None, 0)

        assert await child.play(script) is False

    with_child(scenario)


def test_a_member_that_was_replaced_may_not_store_or_delete(with_child):
    async def scenario(child, clock):
        async def script():
            assert (await child.ask("record", {}))[0] == "answer"
            child.assignment = None
            _, error = await child.ask("record", {})
            await pipe.send(child.stream, "ended", [error], None, 0)

        assert isinstance(await child.play(script), errors.Stale)

    with_child(scenario)


def test_the_child_rests_after_a_burst_of_work_only_if_users_are_busy(tmp_path):
    async def scenario(node):
        async def waits_after(cpu_s, requests):
            child.cpu_s += cpu_s
            child.requests += requests
            asked_s = trio.current_time()
            await child.ask("end_rows")
            return trio.current_time() > asked_s

        async def script():
            await child.ask("end_rows")
            clock.autojump_threshold = 0.05
            assert not await waits_after(cpu_s=1, requests=0)
            assert not await waits_after(cpu_s=0.01, requests=1)
            assert await waits_after(cpu_s=1, requests=0)
            await pipe.send(child.stream, "ended", [None], None, 0)

        child = Child(node, tmp_path)
        assert await child.play(script) is True

    clock = MockClock()
    on_a_node(tmp_path, scenario, clock)
