"""Several writers of one secret lose no appended line, and bring back nothing that was removed."""

import os
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from aspenfs import errors
from aspenfs.features.client_mounts.tree.kept_draft import KeptDraft
from aspenfs.features.secrets.tree.writers import DraftCopy
from tests.features.secrets.tree.user import REPLACE, as_root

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
        kept.apply(SimpleNamespace(name="write", arguments=(1, 0, b"2", True)))
        await file.write(0, b"2")
        if event == "restart":
            file = root.tree.reopen(ino, file.describe_privately())
        else:
            file = await root.tree.restore_draft(ino, DraftCopy(*kept.fields()))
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


def test_an_edit_does_not_replace_a_later_secret_of_the_same_name_and_version():
    async def main(root):
        await root.write("secret/a", b"old")
        editor = await begin(root, "secret/a", os.O_RDWR, b"O")
        await root.api("delete", "secret/metadata/a")
        root.api.clock.now_ns += 1
        await root.write("secret/a", b"new")
        with pytest.raises(errors.Conflict):
            await editor.release()
        assert await root.read("secret/a") == b"new"

    as_root(main)
