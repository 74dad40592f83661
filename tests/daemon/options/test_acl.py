"""The option `acl` for the whole cluster: when it is recorded, and how other mounts learn of it."""

from dataclasses import replace

import pytest
import trio
import trio.testing

from aspenfs import errors
from aspenfs.daemon.options.acl import ClusterAcl
from aspenfs.daemon.options.mount_options import parse_mount
from aspenfs.limits import ACL_ANSWERS_S
from aspenfs.state_machine.memory_store import MemoryStore
from tests.support.state_machine.subject import FakeClock, FakeEntropy

OPTIONS = parse_mount("demo", "/mnt/aspen", [], environ={}, uid=0)


class Member:
    """A node with a store of its own. `others`: by id, a member or the error that a request to it raises."""

    def __init__(self, acl=None, store=None, others=None, *, down=(), **fields):
        self.store, self.others = store or MemoryStore(FakeClock(), FakeEntropy(), trio.Event), others or {}
        options = replace(OPTIONS, acl=acl, **fields)
        self.acl = ClusterAcl(options, self.store, self, lambda node: node in down)

    def handle(self, kind, handler):
        self.answer = handler

    async def request(self, to, kind, body, *, timeout_s):
        if isinstance(self.others[to], Exception):
            raise self.others[to]
        return await self.others[to].answer(0, body)

    async def mounted(self):
        await self.acl.decide(self.others)
        return self


def run(main):
    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_the_first_mount_with_acl_turns_it_on_for_later_ones_and_running_ones_are_named():
    async def main():
        running = await Member().mounted()
        assert running.acl.problem(lambda: "b") is None
        await Member(True, running.store).mounted()
        assert "/mnt/aspen on b is mounted without acl" in running.acl.problem(lambda: "b").cause
        later = await Member(None, running.store).mounted()
        assert (later.acl.is_on, later.acl.problem(str)) == (True, None)
        refusing = await Member(False, running.store).mounted()
        assert "without noacl" in refusing.acl.problem(str).advice

    run(main)


def test_a_member_without_a_mount_is_not_told_to_mount_again():
    async def main():
        running = await Member(mountpoint="").mounted()
        await Member(True, running.store).mounted()
        assert running.acl.problem(str) is None

    run(main)


def test_a_node_that_lacks_the_row_asks_the_others():
    async def main():
        others = {1: errors.PeerUnreachable("silent"), 2: Member(True)}
        assert (await Member(others=others).mounted()).acl.is_on
        assert trio.current_time() == 0

    run(main)


@pytest.mark.parametrize(
    ("error", "down", "waits_s"),
    [
        (errors.PeerUnreachable("refused"), (1, 2), 0),
        (errors.PeerUnreachable("silent"), (), ACL_ANSWERS_S),
        (errors.NotSupported("an older release"), (), 0),
    ],
)
def test_members_that_cannot_answer_hold_a_mount_up_briefly_at_most(error, down, waits_s):
    async def main():
        assert not (await Member(others={1: error, 2: error}, down=down).mounted()).acl.is_on
        assert trio.current_time() == waits_s

    run(main)
