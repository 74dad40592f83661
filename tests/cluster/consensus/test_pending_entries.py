"""Which reads must wait for an entry that is not applied, by its command and on running stores."""

from pathlib import Path

import pytest
import trio

from aspenfs.cluster.consensus.pending_entries import PendingEntries
from aspenfs.cluster.raft.messages import HEADER
from aspenfs.cluster.raft.types import Entry, EntryKind
from aspenfs.features.files.core import layout, scopes
from aspenfs.features.files.core.delegations import ids
from aspenfs.features.files.core.namespace import parent_edits
from aspenfs.features.files.core.schema import SCHEMA
from aspenfs.features.files.core.scopes import inodes_changed_by
from aspenfs.state_machine import commands, levels
from aspenfs.state_machine import scopes as row_scopes
from aspenfs.state_machine.commands import Command
from aspenfs.state_machine.keys import pack_u64
from aspenfs.state_machine.store import REVISION
from aspenfs.state_machine.types import Operation, delete, delete_range, get, merge, patch, put
from tests.support.cluster.store_cluster import store_cluster

SEVEN, EIGHT = pack_u64(7), pack_u64(8)


def txn(*operations: Operation) -> Command:
    return Command(commands.TXN, 1, None, ((), operations[:1], operations[1:]))


def proposal(node: int, command: Command) -> Entry:
    return Entry(1, 5, EntryKind.PROPOSAL, HEADER.pack(node, 1) + commands.encode(command))


@pytest.mark.parametrize(
    ("command", "inodes"),
    [
        (txn(put(b"f/i" + SEVEN, b""), delete(b"f/d" + EIGHT + b"name")), {7, 8}),
        (txn(put(b"k/a", b""), put(b"f/u", b""), get(b"f/i" + SEVEN)), set()),
        (txn(delete_range(b"k/", b""), delete_range(b"c/", b"c0")), set()),
        (txn(delete_range(b"f/e" + SEVEN, b"f/e" + EIGHT)), {7}),
        (txn(delete_range(b"f/e" + SEVEN, b"f/e" + EIGHT + b"\0")), None),
        (txn(delete_range(b"f/e" + SEVEN, b"")), None),
        (txn(delete_range(b"c/", b"k/")), None),
        (txn(delete(b"f/g" + SEVEN)), None),
        (Command(commands.GROUP, 1, None, (2, 1, 0, 1, (), (delete(b"f/x" + SEVEN + b"a"),))), {7}),
        (Command(commands.LEASE_KEEPALIVE, 1, None, (1,)), set()),
        (Command(commands.LEASE_REVOKE, 1, None, (1,)), None),
    ],
)
def test_the_keys_of_a_command_name_its_inodes(command: Command, inodes: set[int] | None) -> None:
    scope = inodes_changed_by(command)
    assert (scope and {number for number in scope if 0 < number < 1 << 48}) == inodes


@pytest.mark.parametrize(
    ("operation", "waits"),
    [
        (put(layout.dirent_key(7, b"other"), b""), False),
        (put(layout.dirent_key(8, b"name"), b""), False),
        (merge(layout.inode_key(7), *parent_edits(1, 1, 5)), False),
        (put(layout.dirent_key(7, b"name"), b""), True),
        (delete(layout.dirent_key(7, b"name")), True),
        (delete_range(b"f/d" + SEVEN, b"f/d" + EIGHT), True),
        (ids.write(7, 20), True),
        (merge(layout.inode_key(7), *parent_edits(1, 0, 5), patch(layout.MODE, bytes(4))), True),
        (put(layout.xattr_key(7, b"system.posix_acl_access"), b""), True),
        (delete(layout.inode_key(7)), True),
    ],
)
def test_a_lookup_waits_for_its_name_and_for_mark_and_permissions(operation: Operation, waits: bool) -> None:
    scope = scopes.of_name(layout.dirent_key(7, b"name"))
    assert PendingEntries(1, bool, SCHEMA).affects(proposal(2, txn(operation)), scope) is waits


@pytest.mark.parametrize(
    ("command", "key_waits", "secret_waits"),
    [
        (txn(put(b"k/app/other", b""), put(b"f/i" + SEVEN, b""), get(b"k/app/db")), False, False),
        (txn(delete_range(b"k/app/d", b"k/app/d\0"), delete_range(b"q/", b"s/")), False, False),
        (txn(put(b"k/app/db", b"")), True, False),
        (txn(delete_range(b"k/a", b"k/b")), True, False),
        (txn(delete(b"s/e/row")), False, True),
        (txn(delete_range(b"q/", b"")), False, True),
        (Command(commands.LEASE_EXPIRE, 1, None, (1,)), True, True),
    ],
)
def test_keys_and_secrets_wait_for_their_own_rows(
    command: Command, key_waits: bool, secret_waits: bool
) -> None:
    pending, entry = PendingEntries(1, bool, SCHEMA), proposal(2, command)
    assert pending.affects(entry, row_scopes.of_name(b"app/db")) is key_waits
    assert pending.affects(entry, row_scopes.SECRETS) is secret_waits


@pytest.mark.parametrize(
    ("node", "is_shown", "affects"), [(1, True, False), (1, False, True), (2, True, True)]
)
def test_only_own_work_that_reads_show_already_is_exempt(node: int, is_shown: bool, affects: bool) -> None:
    group = Command(commands.GROUP, 1, None, (node, 1, 0, 1, (), (delete(b"f/i" + SEVEN),)))
    pending, entry = PendingEntries(1, lambda _: is_shown, SCHEMA), proposal(node, group)
    assert pending.affects(entry, None) is pending.affects(entry, [6, 7]) is affects
    assert not pending.affects(entry, [8])
    assert pending.affects(entry, REVISION)


@pytest.mark.parametrize("kind", list(EntryKind))
def test_an_entry_without_a_command_affects_every_read(kind: EntryKind) -> None:
    assert PendingEntries(1, bool, SCHEMA).affects(Entry(1, 5, kind, bytes(20)), [7])


def test_a_replaced_entry_is_decoded_anew() -> None:
    pending, command = PendingEntries(1, bool, SCHEMA), txn(delete(b"f/i" + EIGHT))
    old, new = proposal(2, txn(delete(b"f/i" + SEVEN))), proposal(2, command)
    assert not pending.affects(old, [8])
    assert pending.take(new) is None
    assert not pending.affects(old, [8])
    assert pending.affects(new, [8])
    assert pending.take(new) == command


def test_a_follower_that_is_current_has_every_acknowledged_change(tmp_path: Path) -> None:
    async def main() -> None:
        async with store_cluster(tmp_path) as cluster:
            writer, key = cluster.stores[1], b"f/i" + SEVEN
            await writer._writer.execute(writer.engine.level_command(levels.READ_LEASES))
            under_lease = 0
            with trio.fail_after(120):
                while under_lease < 20:
                    done = await writer.txn([], [put(key, b"")])
                    reader = next(one for one in cluster.stores.values() if not one.consensus.leading)
                    assert reader.revision >= done.revision or not reader.is_current([7])
                    assert await reader.barrier([7]) >= done.revision
                    under_lease += reader.is_current([7])
            reader.consensus.retire()
            assert not reader.status()["read_lease_held"]

    trio.run(main)
