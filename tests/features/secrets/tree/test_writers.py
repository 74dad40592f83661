"""Several writers of one secret lose no appended line, and bring back nothing that was removed."""

import gc
import os
import weakref
from contextlib import nullcontext

import pytest
import trio
import trio.testing

from aspenfs import errors
from aspenfs.features.client_mounts.tree.kept_draft import KeptDraft
from aspenfs.features.client_mounts.tree.link import RemoteCall
from aspenfs.features.secrets.core.kv.versions import VersionStore
from aspenfs.features.secrets.tree.engines.kv import KvSecretsView
from aspenfs.features.secrets.tree.engines.plain_keys import PlainKeysView
from aspenfs.features.secrets.tree.tree import SecretsTree
from aspenfs.features.secrets.tree.writers import DraftCopy
from aspenfs.vfs.rename_flags import RENAME_NOREPLACE
from tests.features.secrets.tree.user import AREAS, REPLACE, User, as_root

APPEND = os.O_WRONLY | os.O_CREAT | os.O_APPEND
both = pytest.mark.parametrize("path", ["secret/a", "keys/a"])


async def begin(user, path, flags, content, pid=0):
    """Returns a written file that is still open. A client's calls have the pid 0."""
    user.pid = pid
    file = await user.open(path, flags)
    file.appends = bool(flags & os.O_APPEND)
    if content:
        await file.write(0, content)
    return file


async def append(user, path, content):
    await (await begin(user, path, APPEND, content)).release()


@both
@pytest.mark.parametrize(("flags", "own"), [(REPLACE, b"w"), (REPLACE, b""), (REPLACE | os.O_EXCL, b"w")])
def test_a_replacement_keeps_what_was_appended_since_its_truncation(path, flags, own):
    async def main(root):
        if not flags & os.O_EXCL:
            await root.write(path, b"old")
        file = await begin(root, path, flags, own)
        for line in (b"1", b"2"):
            await append(root, path, line)
        await file.sync(False)
        assert await root.read(path) == own + b"12"
        assert file.for_client().content == own  # its user may not be allowed to read the rest
        await file.truncate(0)
        await file.release()
        assert await root.read(path) == b""

    as_root(main)


@both
@pytest.mark.parametrize("later", [b"", b"later"])
def test_a_truncation_after_a_sync_yields_only_to_later_writes(path, later):
    async def main(root):
        file = await begin(root, path, REPLACE, b"w")
        await file.sync(False)
        await root.write(path, b"earlier")
        await file.truncate(0)
        if later:
            await root.write(path, later)
        await file.release()
        assert await root.read(path) == later

    as_root(main)


@both
def test_a_replacement_waits_for_an_append_that_is_being_committed(path):
    async def main(root):
        await root.write(path, b"old")
        file, committed = await begin(root, path, REPLACE, b"w"), root.api.store.committed

        async def slow(*arguments):
            root.api.store.committed = committed
            nursery.start_soon(file.release)
            await trio.testing.wait_all_tasks_blocked()
            return await committed(*arguments)

        root.api.store.committed = slow
        async with trio.open_nursery() as nursery:
            await append(root, path, b"a")
        assert await root.read(path) == b"wa"

    as_root(main)


@both
def test_two_streams_of_one_process_are_appended_once_after_those_of_another(path):
    async def main(root):
        await root.write(path, b"0")
        files = [await begin(root, path, APPEND, line, pid=7) for line in (b"2", b"3")]
        await append(root, path, b"1")
        for file in files:
            await file.release()
        assert await root.read(path) == b"0123"

    as_root(main)


@pytest.mark.parametrize("event", ["restart", "another member"])
def test_an_append_stays_one_under_another_daemon(event):
    async def main(root):
        await root.write("secret/a", b"0")
        ino, file = (await root.stat("secret/a")).ino, await begin(root, "secret/a", APPEND, b"")
        kept = KeptDraft(*file.for_client())
        kept.apply(RemoteCall("write", (1, 0, b"2", True)))
        await file.write(0, b"2")
        if event == "restart":
            file = root.tree.reopen(ino, file.describe_privately())
        else:
            file = await root.tree.files.restore_draft(ino, DraftCopy(*kept.fields()))
        await append(root, "secret/a", b"1")
        await file.release()
        assert await root.read("secret/a") == b"012"

    as_root(main)


@both
def test_no_open_file_brings_back_a_value_that_another_host_has_deleted(path):
    async def main(root):
        await root.write(path, b"leaked")
        editor, appender = await begin(root, path, os.O_RDWR, b"L"), await begin(root, path, APPEND, b"a")
        await root.api("delete", path.replace("secret/", "secret/data/"))
        with pytest.raises(errors.Conflict):
            await editor.release()
        await appender.release()
        assert await root.read(path) == b"a"

    as_root(main)


@pytest.mark.parametrize("mount", ["secret", "keys"])
@pytest.mark.parametrize(("target", "written"), [(None, None), ("own2", "own2"), ("closed", "own")])
def test_the_file_of_another_user_follows_as_far_as_its_policies_allow(mount, target, written):
    async def main(root):
        await root.write(f"{mount}/own", b"old")
        user = await root.other({"secret/data/own*": "create update", "keys/own*": "create update"})
        file = await begin(user, f"{mount}/own", REPLACE, b"new")
        await (root.rename(f"{mount}/own", f"{mount}/{target}") if target else root.unlink(f"{mount}/own"))
        await file.release()
        if written:
            assert await root.read(f"{mount}/{written}") == b"new"
        if written == "own":
            assert await root.read(f"{mount}/closed") == b"old"
        else:
            with pytest.raises(errors.NotFound):
                await root.stat(f"{mount}/own")

    as_root(main)


def before_next_commit(root, change):
    """Lets another host's `change` overtake the next transaction."""
    txn = root.api.store.txn

    async def overtaken(*arguments, **options):
        root.api.store.txn = txn
        await change()
        return await txn(*arguments, **options)

    root.api.store.txn = overtaken


async def put(root, path, value):
    data = {"data": {"value": value}} if path.startswith("secret/") else {"value": value}
    await root.api("update", path.replace("secret/", "secret/data/"), data)


@pytest.mark.parametrize("mount", ["secret", "old"])
@pytest.mark.parametrize(
    "event", ["none", "renamed before", "renamed after", "another member", "during the commit", "created"]
)
def test_an_edit_does_not_replace_a_later_secret_of_the_same_name_and_version(mount, event):
    async def main(root):
        async def make_anew():
            await root.api("delete", path.replace("secret/", "secret/metadata/"))
            root.api.clock.now_ns += 1000
            await put(root, path, "new")

        await root.api("update", "sys/mounts/old", {"type": "kv-v1"})
        path = f"{mount}/a"
        editor = await begin(root, path, REPLACE | os.O_EXCL, b"old")
        await editor.commit()
        if event != "created":
            await editor.release()
            editor = await root.open(path, os.O_RDWR)
        await editor.write(0, b"O")
        if event == "renamed before":
            await root.rename(path, path := f"{mount}/b")
        if event == "during the commit":
            before_next_commit(root, make_anew)
        else:
            await make_anew()
        if event == "renamed after":
            await root.rename(path, path := f"{mount}/b")
        if event == "another member":
            editor = await root.tree.files.restore_draft((await root.stat(path)).ino, editor.for_client())
        with pytest.raises(errors.Conflict):
            await editor.release()
        assert await root.read(path) == b"new"

    as_root(main)


@pytest.mark.parametrize("mount", ["secret", "old", "keys"])
def test_a_rename_moves_the_newest_value_in_one_transaction(mount):
    async def main(root):
        await root.api("update", "sys/mounts/old", {"type": "kv-v1"})
        await root.write(f"{mount}/a", b"moved")
        before_next_commit(root, lambda: put(root, f"{mount}/a", "later"))
        await root.rename(f"{mount}/a", f"{mount}/b")
        before = root.api.store.revision
        await root.rename(f"{mount}/b", f"{mount}/c")
        assert (root.api.store.revision - before, await root.read(f"{mount}/c")) == (1, b"later")
        for name in "ab":
            with pytest.raises(errors.NotFound):
                await root.read(f"{mount}/{name}")

    as_root(main)


@pytest.mark.parametrize("mount", ["secret", "old", "keys"])
def test_a_rename_fails_if_another_host_has_taken_the_source(mount):
    async def main(root):
        await root.api("update", "sys/mounts/old", {"type": "kv-v1"})
        await root.write(f"{mount}/a")
        before_next_commit(root, lambda: root.api("delete", mount.replace("secret", "secret/data") + "/a"))
        with pytest.raises(errors.NotFound):
            await root.rename(f"{mount}/a", f"{mount}/b")
        assert "b" not in await root.names(mount)

    as_root(main)


@pytest.mark.parametrize("mount", ["secret", "keys"])
def test_a_rename_of_a_new_file_moves_nothing_that_its_user_may_not_read(mount):
    async def main(root):
        top = mount.replace("secret", "secret/data")
        user = await root.other({f"{top}/a": "create update delete", f"{top}/b": "create update read"})
        files = [await begin(one, f"{mount}/a", REPLACE, b"%d" % one.uid) for one in (user, root)]
        await user.rename(f"{mount}/a", f"{mount}/b")
        for file in files:
            await file.release()
        assert await user.read(f"{mount}/b") == b"%d" % user.uid
        assert await root.read(f"{mount}/a") == b"0"

    as_root(main)


@pytest.mark.parametrize("mount", ["secret", "old", "keys"])
def test_a_link_copies_only_what_its_user_may_read_and_like_rename_noreplace_loses_a_race(mount):
    async def main(root):
        await root.api("update", "sys/mounts/old", {"type": "kv-v1"})
        top = mount.replace("secret", "secret/data")
        user = await root.other({f"{top}/a": "update", f"{top}/b": "create read"})
        await put(root, f"{mount}/a", "source")
        with pytest.raises(errors.AccessDenied):
            await user.link(f"{mount}/a", f"{mount}/b")
        before_next_commit(root, lambda: put(root, f"{mount}/b", "first"))
        with pytest.raises(errors.AlreadyExists):
            await root.link(f"{mount}/a", f"{mount}/b")
        before_next_commit(root, lambda: put(root, f"{mount}/d", "first"))
        with pytest.raises(errors.AlreadyExists):
            await root.rename(f"{mount}/a", f"{mount}/d", RENAME_NOREPLACE)
        await root.link(f"{mount}/a", f"{mount}/c")
        assert [await root.read(f"{mount}/{name}") for name in "abc"] == [b"source", b"first", b"source"]

    as_root(main)


@pytest.mark.parametrize("mount", ["secret", "keys"])
@pytest.mark.parametrize("flags", [APPEND, os.O_RDWR, os.O_RDONLY, APPEND | os.O_EXCL])
def test_a_creation_keeps_a_value_that_was_made_since_the_lookup(mount, flags):
    async def main(root):
        await put(root, f"{mount}/a", "first")
        with pytest.raises(errors.AlreadyExists) if flags & os.O_EXCL else nullcontext():
            _, file = await root.tree.create((await root.stat(mount)).ino, b"a", 0o600, flags, root)
            assert flags == APPEND or (await file.load()).content == b"first"
            assert "first" not in repr(file.describe())
            await file.release()
        assert await root.read(f"{mount}/a") == b"first"

    as_root(main)


@both
def test_touch_does_not_empty_a_value_that_another_host_is_making(path):
    async def main(root):
        before_next_commit(root, lambda: put(root, path, "first"))
        await append(root, path, b"")
        assert await root.read(path) == b"first"

    as_root(main)


def test_an_edit_that_follows_a_rename_does_not_undo_a_write_right_after_it():
    async def main(root):
        await root.write("keys/a", b"old")
        editor, committed = await begin(root, "keys/a", os.O_RDWR, b"O"), root.api.store.committed

        async def overtaken(revision):
            root.api.store.committed = committed
            await put(root, "keys/b", "later")

        root.api.store.committed = overtaken
        await root.rename("keys/a", "keys/b")
        with pytest.raises(errors.Conflict):
            await editor.release()

    as_root(main)


@both
def test_a_closed_file_frees_its_plaintext_without_the_garbage_collector(path):
    """The daemon's collector counts objects, not bytes, and runs only after thousands of writes."""

    async def main(root):
        file = await begin(root, path, REPLACE, b"word")
        buffer = weakref.ref(file.buffer)
        await file.release()
        del file
        assert buffer() is None

    gc.disable()
    try:
        as_root(main)
    finally:
        gc.enable()


REMOVALS = {
    "rm": lambda root: root.api("delete", "secret/data/a"),
    "destroy": lambda root: root.api("update", "secret/destroy/a", {"versions": [2]}),
    "mv": lambda root: _on_another_host(root).rename("secret/a", "secret/b"),
    "mv to a backup": lambda root: _on_another_host(root).rename("secret/a", "secret/a~"),
}


def _on_another_host(root):
    tree = SecretsTree(root.api.core, AREAS, root.tree._usage, new_event=trio.Event)
    return User(root.api, tree, 0)


def _once_before(monkeypatch, owner, name, interruption):
    original = getattr(owner, name)

    async def interrupted(*arguments, **settings):
        monkeypatch.setattr(owner, name, original)
        await interruption()
        return await original(*arguments, **settings)

    monkeypatch.setattr(owner, name, interrupted)


@pytest.mark.parametrize("removal", REMOVALS)
@pytest.mark.parametrize("flags", [APPEND, os.O_RDWR])
def test_a_removal_just_before_a_store_is_not_undone(monkeypatch, removal, flags):
    async def main(root):
        await root.write("secret/a", b"first")
        await root.write("secret/a", b"revoked")
        file = await begin(root, "secret/a", flags, b"+")
        _once_before(monkeypatch, KvSecretsView, "store", lambda: REMOVALS[removal](root))
        if flags == APPEND:
            await file.release()
            assert await root.read("secret/a") == b"+"
        else:
            with pytest.raises(errors.Conflict):
                await file.release()
            with pytest.raises(errors.NotFound):
                await root.read("secret/a")

    as_root(main)


def test_a_patch_does_not_bring_back_the_fields_of_a_secret_that_was_just_removed(monkeypatch):
    async def main(root):
        await root.write("secret/a", b'{"password": "revoked"}')
        _once_before(monkeypatch, VersionStore, "write", lambda: REMOVALS["rm"](root))
        with pytest.raises(errors.NotFound):
            await root.api("patch", "secret/data/a", {"data": {"user": "app"}})
        with pytest.raises(errors.NotFound):
            await root.read("secret/a")

    as_root(main)


@pytest.mark.parametrize(("path", "view"), [("secret/a", KvSecretsView), ("keys/a", PlainKeysView)])
@pytest.mark.parametrize("step", ["open", "find"])
def test_a_create_succeeds_if_the_name_has_come_and_goes_again(monkeypatch, path, view, step):
    async def main(root):
        await root.write(path, b"old")
        place = await root._entry(path)
        other = _on_another_host(root)
        _once_before(monkeypatch, view, step, lambda: other.unlink(path))
        _, file = await root.tree.create(*place, 0o600, APPEND, root)
        file.appends = True
        await file.write(0, b"new")
        await file.release()
        assert await root.read(path) == b"new"

    as_root(main)


def test_a_new_key_is_stored_although_another_has_come_and_gone_during_its_commit(monkeypatch):
    async def main(root):
        store = root.api.store
        file = await begin(root, "keys/a", REPLACE, b"new")
        commit = store.txn

        async def overtaken(*arguments, **settings):
            monkeypatch.setattr(store, "txn", commit)
            await root.api("update", "keys/a", {"value": "brief"})
            outcome = await commit(*arguments, **settings)
            await root.api("delete", "keys/a")
            return outcome

        monkeypatch.setattr(store, "txn", overtaken)
        await file.release()
        assert await root.read("keys/a") == b"new"

    as_root(main)
