"""Watchers of secrets/ get events of what their policies show, and of nothing else."""

import json

from aspenfs.vfs.inotify.watches import Batch, Watches
from tests.features.secrets.tree.user import as_root
from tests.support.vfs.file_systems import file_system

RULES = {"secret/data/app/*": "read", "secret/metadata/app/*": "list"}


async def no_pause():
    pass


async def watch(user, path):
    """Returns a function that gives the events since its last call."""
    inodes, batches = file_system([lambda mount: user.tree], 0).inodes, []
    watches = Watches(inodes, user.tree, user.tree.inotify, no_pause)
    watched = {inodes.inode_of(user.tree, (await user.stat(path)).ino)}
    user.api.store.observe(lambda revision, events, origin: batches.append(Batch(revision, events, False)))

    async def events(*, is_overtaken=False):
        due = [] if is_overtaken else batches[:]
        del batches[: len(due)]
        watches.pending.clear()
        await watches.update(watched, due, set(), has_gap=False, later=batches)
        await watches.finish((), 0)
        return {f"{one.kind} {one.place[1].decode()}".strip() for one in watches.pending}

    return events


async def put(root, *names, value="1"):
    for name in names:
        await root.api("update", f"secret/data/app/{name}", {"data": {"A": value}})


def test_changes_between_a_watch_and_its_discovery_are_reported():
    async def main(root):
        await put(root, "changed", "removed", "same")
        events = await watch(await root.other(RULES), "secret/app")
        await put(root, "changed", "new", value="22")
        await root.unlink("secret/app/removed")
        assert await events() == {"modify changed", "delete removed", "create new", "modify new"}
        assert await events() == set()

    as_root(main)


def test_changes_during_the_round_that_discovers_a_watch_are_reported():
    async def main(root):
        await put(root, "changed")
        events = await watch(root, "secret/app")
        await put(root, "changed", "new", value="22")
        found = await events(is_overtaken=True) | await events()
        assert found == {"modify changed", "create new", "modify new"}

    as_root(main)


def test_a_watcher_who_may_no_longer_list_gets_no_name():
    async def main(root):
        await put(root, "old")
        user = await root.other(RULES)
        found, undiscovered = await watch(user, "secret/app"), await watch(user, "secret/app")
        await found()
        policy = {"path": {"secret/data/app/*": {"capabilities": ["read"]}}}
        await root.api("update", f"sys/policies/acl/u{user.uid}", {"policy": json.dumps(policy)})
        await put(root, "hidden", "old")
        assert await found() == await undiscovered() == set()

    as_root(main)


def test_a_plain_key_with_a_value_of_the_same_size_is_reported():
    async def main(root):
        await root.write("keys/a", b"1")
        events = await watch(root, "keys/a")
        assert await events() == set()
        await root.write("keys/a", b"2")
        assert await events() == {"modify"}

    as_root(main)


def test_a_watcher_on_its_way_gets_no_name_of_another_secret():
    async def main(root):
        await put(root, "own", "changed", "removed")
        events = await watch(await root.other({"secret/data/app/own": "read"}), "secret/app")
        await put(root, "own", "changed", "new", value="22")
        await root.unlink("secret/app/removed")
        assert await events() == {"modify own"}

    as_root(main)
