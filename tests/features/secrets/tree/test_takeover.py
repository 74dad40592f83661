"""What a successor makes of the inodes and open files of secrets/."""

import os
import stat

import msgpack
import pytest
import trio

from aspenfs import errors
from aspenfs.features.secrets.tree.tree import SecretsTree
from aspenfs.vfs.tree import SetAttr
from tests.features.secrets.tree.user import AREAS, User, as_root


def recorded(value):
    return msgpack.unpackb(msgpack.packb(value), use_list=False)


def successor(tree, *inodes):
    new = SecretsTree(tree.core, AREAS, tree._usage, new_event=trio.Event)
    new.adopt({ino: recorded(tree.describe(ino)) for ino in inodes}, 1000)
    return new


async def inherited(user, path):
    """Opens `path` for reading, and returns that open file as a successor has it."""
    ino, file = (await user.stat(path)).ino, await user.open(path, os.O_RDONLY)
    return successor(user.tree, ino).reopen(ino, recorded(file.describe()))


def test_an_inode_keeps_its_path_and_user_and_no_number_is_used_again():
    async def main(root):
        await root.write("secret/a", b"a")
        await root.write("secret/b", b"bb")
        user = await root.other({"secret/data/b": "update"})
        dropped, own, other = (
            await root.stat("secret/a"),
            await root.stat("secret/b"),
            await user.stat("secret/b"),
        )
        tree = successor(root.tree, own.ino, other.ino)
        assert await User(root.api, tree, 0).stat("secret/b") == own
        assert (await User(root.api, tree, 0).stat("secret/a")).ino > 1000
        seen = await tree.getattr(other.ino)
        assert (seen.uid, seen.mode, seen.size) == (user.uid, other.mode, 0)
        with pytest.raises(errors.Stale):
            await tree.getattr(dropped.ino)

    as_root(main)


def test_a_sealed_node_keeps_the_names_that_the_kernel_has_and_refuses_their_use():
    async def main(root):
        ino = (await root.stat("secret")).ino
        await root.api("update", "sys/seal")
        root = User(root.api, successor(root.tree, ino), 0)
        found = await root.stat("secret")
        assert (found.ino, found.mode, root.tree.timeouts_of(ino)) == (ino, stat.S_IFDIR, (0, 0))
        for refused in (root.tree.getattr(ino), root.stat("secret/a"), root.stat("transit")):
            with pytest.raises(errors.Sealed):
                await refused

    as_root(main)


@pytest.mark.parametrize(
    ("path", "content"),
    [
        ("secret/a", b'{"pin": "1234"}'),
        ("secret/a.d/pin", b"1234"),
        (".versions/secret/a/1", b'{"pin": "1234"}'),
    ],
)
def test_a_reader_goes_on_with_its_version_once_the_node_is_unsealed(path, content):
    async def main(root):
        await root.write("secret/a", b'{"pin": "1234"}')
        file = await inherited(root, path)
        assert b"1234" not in msgpack.packb(file.describe())
        await root.write("secret/a", b'{"pin": "5678"}')
        await root.api("update", "sys/seal")
        with pytest.raises(errors.Sealed):
            await file.read(0, 99)
        for share in root.api.shares[:2]:
            await root.api("update", "sys/unseal", {"key": share})
        assert await file.read(1, 99) == content[1:]

    as_root(main)


@pytest.mark.parametrize("change", ["destroyed", "made anew", "forbidden"])
def test_a_reader_gets_eio_if_its_user_cannot_read_that_content_again(change):
    async def main(root):
        await root.write("secret/a", b"one")
        user = await root.other({"secret/data/a": "read"})
        file = await inherited(user, "secret/a")
        if change == "destroyed":
            await root.api("update", "secret/destroy/a", {"versions": [1]})
        elif change == "made anew":
            await root.api("delete", "secret/metadata/a")
            await root.write("secret/a", b"two")
        else:
            await root.api("delete", f"auth/unix/users/u{user.uid}")
        with pytest.raises(errors.Lost):
            await file.read(0, 99)

    as_root(main)


def test_a_reader_of_a_key_or_of_the_seal_status_goes_on():
    async def main(root):
        await root.write("keys/a", b"one")
        for path in ("keys/a", "sys/seal"):
            assert await (await inherited(root, path)).read(0, 999) == await root.read(path)

    as_root(main)


@pytest.mark.parametrize("path", ["secret/a", "keys/a"])
@pytest.mark.parametrize("size", [0, 2])
def test_a_repeated_truncation_stores_nothing(path, size):
    async def main(root):
        await root.write(path, b"one")
        assert (await root.change(path, SetAttr(size=size))).size == size
        revision = root.api.store.revision
        await root.change(path, SetAttr(size=size))
        assert root.api.store.revision == revision

    as_root(main)


def test_a_request_goes_on_with_the_rights_of_its_user_and_is_answered_once():
    async def main(root):
        await root.api("update", "transit/keys/k")
        user = await root.other({"transit/encrypt/k": "update"})
        ino, file = (
            (await user.stat("transit/k/encrypt")).ino,
            await user.open("transit/k/encrypt", os.O_RDWR),
        )

        def handed_over(file):
            return successor(root.tree, ino).reopen(ino, recorded(file.describe_privately()))

        await file.write(0, b"plain")
        answered = handed_over(file)
        answer = await answered.read(5, 1000)
        assert answer.startswith(b"vault:v1:")
        assert await handed_over(answered).read(9, 1000) == answer[4:]
        await root.api("delete", f"sys/policies/acl/u{user.uid}")
        with pytest.raises(errors.AccessDenied):
            await handed_over(file).read(5, 1000)

    as_root(main)
