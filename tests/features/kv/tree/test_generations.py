"""The generations of folders, in the tickets of clients."""

import itertools

import pytest

from aspenfs import errors
from aspenfs.features.kv.tree import generations
from aspenfs.features.kv.tree.scope import KvScope
from aspenfs.features.kv.tree.tree import KVTree
from aspenfs.state_machine.types import put
from aspenfs.vfs.fronts import Fronts
from aspenfs.vfs.mount import Mount
from aspenfs.vfs.rename_flags import RENAME_EXCHANGE
from tests.support.trees.subject import Mounted, run


class Member(Mount):
    """Another member, which keeps the newest description of some inodes, as their client would."""

    def __init__(self, kv):
        self.tree = KVTree(store=kv.store, clock=kv.clock, mount=self)
        self.scope = KvScope(self.tree, Fronts())
        self.tickets = {}

    async def hold(self, *paths):
        for path in paths:
            ino = (await Mounted(self.tree).stat(path)).ino
            self.tickets[ino] = self.scope.describe(ino)

    def inode_changed(self, ino):
        if ino in self.tickets:
            self.tickets[ino] = self.scope.describe(ino)


async def fill(kv, *folders):
    await kv.store.txn([], [put(b"k/%b/sub/f" % folder, folder) for folder in folders])


def test_a_ticket_from_before_an_exchange_is_stale_and_its_successor_leads_to_the_same_folder():
    async def test(kv):
        await fill(kv, b"live", b"new")
        member = Member(kv)
        await member.hold(b"live", b"live/sub", b"live/sub/f")
        before = list(member.tickets.values())
        await kv.tree.rename(1, b"new", 1, b"live", RENAME_EXCHANGE)
        next_member = Member(kv)
        for ticket in before:
            with pytest.raises(errors.Stale):
                next_member.scope.resolve(ticket)
        await next_member.hold(b"new", b"new/sub", b"new/sub/f")
        assert list(map(next_member.scope.resolve, member.tickets.values())) == list(next_member.tickets)

    run(test)


def test_a_folder_gets_new_tickets_when_a_rename_writes_the_row_that_it_shares():
    async def test(kv):
        names = (b"%d" % number for number in itertools.count())
        twin = next(name for name in names if generations.row_of(name + b"/") == generations.row_of(b"app/"))
        await fill(kv, b"app", b"new")
        member = Member(kv)
        await member.hold(b"app", b"app/sub", b"app/sub/f")
        await kv.mounted.rename(b"new", twin)
        assert list(map(member.scope.resolve, member.tickets.values())) == list(member.tickets)
        assert not generations.was_renamed(kv.store, b"app/")

    run(test)


def test_beside_older_members_a_ticket_has_no_generation():
    async def test(kv):
        kv.store.is_only_member = False
        await fill(kv, b"new")
        member = Member(kv)
        await member.hold(b"new")
        await kv.mounted.rename(b"new", b"live")
        assert list(member.tickets.values()) == [b"dlive/"]

    run(test)


@pytest.mark.parametrize("name", [b"g", b"renamed", b"%empty"])
def test_a_rename_is_not_taken_for_an_exchange_by_the_name_of_its_folder(name):
    async def test(kv):
        await kv.store.txn([], [put(b"d/", b"")])
        await kv.mounted.mkdir(name)
        await kv.mounted.mkdir(b"empty")
        member = Member(kv)
        await member.hold(name, b"empty")
        await kv.mounted.rename(name, b"empty")
        assert [(await member.tree.getattr(ino)).nlink for ino in member.tickets] == [1, 0]

    run(test)
