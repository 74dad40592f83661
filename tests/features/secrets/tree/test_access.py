"""Files are decided and audited like requests, and show nothing of a value that may not be read."""

import json
import os
from typing import Any

import pytest

from aspenfs import errors
from aspenfs.vfs.tree import SetAttr
from tests.features.secrets.core.pki.place import csr
from tests.features.secrets.tree.user import REPLACE, User, as_root
from tests.support.secrets.memory_trail import Trail


async def fill(root: User) -> None:
    await root.api("update", "sys/mounts/old", {"type": "kv-v1"})
    for path in ("secret/pin", "old/pin", "keys/pin"):
        await root.write(path, b"1234567")


async def limited(root: User, path: str, **limits: Any) -> User:
    """A user with all capabilities at `path`, but for those limits."""
    user = await root.other({})
    rule = {"capabilities": ["create", "read", "update", "delete", "list"], **limits}
    await root.api("update", f"sys/policies/acl/u{user.uid}", {"policy": json.dumps({"path": {path: rule}})})
    return user


def test_version_1_is_files_without_history() -> None:
    async def main(root: User) -> None:
        await fill(root)
        content = b'{ "user":"ann" }'
        await root.mkdir("old/data")
        await root.write("old/data/new", content)
        await root.rename("old/data/new", "old/data/db")
        assert (await root.api("read", "old/data/db")).data == {"user": "ann"}
        assert (await root.read("old/data/db"), await root.read("old/data/db.d/user")) == (content, b"ann")
        assert (await root.names("old/data"), await root.names(".versions")) == (["db"], ["secret"])
        user = await root.other({"old/*": "read list", "old/pin": "deny"})
        assert await user.read("old/data/db") == content
        with pytest.raises(errors.AccessDenied):
            await user.read("old/pin")
        edited = await root.open("old/pin", os.O_RDWR)
        await root.write("old/pin", b"faster")
        await edited.write(0, b"slower")
        with pytest.raises(errors.Conflict):
            await edited.release()
        await root.api("update", "sys/mounts/old/tune", {"options": {"version": "2"}})
        assert await root.read(".versions/old/pin/2") == await root.read("old/pin") == b"faster"

    as_root(main)


@pytest.mark.parametrize("capabilities", ["list", "list update delete"])
@pytest.mark.parametrize("path", ["secret/pin", ".versions/secret/pin/1", "old/pin", "keys/pin"])
def test_a_value_that_may_not_be_read_shows_neither_size_nor_time(path: str, capabilities: str) -> None:
    async def main(root: User) -> None:
        root.api.clock.advance_ms(1000)
        await fill(root)
        user = await root.other({"*": capabilities})
        own = await root.stat(path)
        assert own.size == 7
        if (path, capabilities) == ("keys/pin", "list"):
            with pytest.raises(errors.NotFound):
                await user.stat(path)
            return
        attr = await user.stat(path)
        assert attr.size == 0
        assert attr.mtime_ns != own.mtime_ns or path == "keys/pin"  # keys have no time

    as_root(main)


@pytest.mark.parametrize("path", ["secret/pin", "old/pin", "keys/pin"])
def test_a_value_that_may_not_be_read_is_replaced_but_not_edited(path: str) -> None:
    async def main(root: User) -> None:
        await fill(root)
        user = await root.other({"*": "update"})
        for call in (
            lambda: user.open(path, os.O_WRONLY | os.O_APPEND),
            lambda: user.change(path, SetAttr(size=3)),
        ):
            with pytest.raises(errors.AccessDenied):
                await call()
        await user.change(path, SetAttr(size=0))
        assert await root.read(path) == b""
        await user.write(path, b"new")
        assert await root.read(path) == b"new"

    as_root(main)


@pytest.mark.parametrize(
    ("name", "call", "path", "arguments"),
    [
        ("root", "write", "old/pin", [b'{"root": 1}']),
        ("value", "write", "keys/pin", [b"x"]),
        ("data", "write", "secret/pin", [b"x"]),
        ("version", "read", ".versions/secret/pin/1", []),
        ("max_versions", "write", ".metadata/secret/pin", [b'{"max_versions": 1}']),
        ("plaintext", "exchange", "transit/k/encrypt", [b"x"]),
        ("common_name", "mkdir", "pki/roles/web/a.example", []),
        ("csr", "write", "pki/roles/web/csr/a.csr", [csr("a.example").encode()]),
    ],
)
def test_rules_on_parameters_hold_for_files(name: str, call: str, path: str, arguments: list[Any]) -> None:
    async def main(root: User) -> None:
        await fill(root)
        await root.mkdir("transit/k")
        await root.api("update", "pki/root/generate/internal", {"common_name": "Root", "key_type": "ec"})
        await root.api("update", "pki/roles/web", {"allow_any_name": True, "key_type": "ec", "ttl": "1h"})
        with pytest.raises(errors.AccessDenied):
            await getattr(await limited(root, "*", denied_parameters={name: []}), call)(path, *arguments)
        await getattr(await limited(root, "*", denied_parameters={"other": []}), call)(path, *arguments)

    as_root(main)


def test_a_required_parameter_is_looked_for_in_what_was_written() -> None:
    async def main(root: User) -> None:
        await fill(root)
        user = await limited(root, "old/*", required_parameters=["owner"])
        with pytest.raises(errors.AccessDenied):
            await user.write("old/pin", b'{"a": 1}')
        await user.write("old/pin", b'{"owner": "ann"}')

    as_root(main)


@pytest.mark.parametrize("path", ["secret/pin", "old/pin", "keys/pin", ".metadata/secret/pin"])
def test_a_right_that_ends_while_a_file_is_open_stops_its_write(path: str) -> None:
    async def main(root: User) -> None:
        await fill(root)
        user = await root.other({"*": "update"})
        file = await user.open(path, REPLACE)
        await file.write(0, b'{"max_versions": 1}')
        await root.api("delete", f"auth/unix/users/u{user.uid}")
        revision = root.api.store.revision
        with pytest.raises(errors.AccessDenied):
            await file.commit()
        with pytest.raises(errors.AccessDenied):  # a close does not use the error up
            await file.sync(False)
        assert root.api.store.revision == revision

    as_root(main)


@pytest.mark.parametrize("path", ["secret", "old", "keys", ".versions/secret", ".metadata/secret"])
def test_a_listing_needs_its_capability_whatever_the_mode_bits(path: str) -> None:
    async def main(root: User) -> None:
        await fill(root)
        with pytest.raises(errors.AccessDenied):
            await (await root.other({"*": "read"})).names(path)
        assert await (await root.other({"*": "list"})).names(path) == ["pin"]

    as_root(main)


@pytest.mark.parametrize(
    ("file", "path"), [("secret/pin", "secret/data/pin"), ("old/pin", "old/pin"), ("keys/pin", "keys/pin")]
)
def test_a_file_leaves_the_records_of_the_same_requests(file: str, path: str) -> None:
    async def main(root: User) -> None:
        await fill(root)
        root.api.core.audit = trail = Trail()
        await root.read(file)
        await root.api("read", path)
        await root.unlink(file)
        await root.api("delete", path)
        records = [(one.operation, one.path, one.result, one.version) for one in trail.records]
        assert len(records) == 4
        assert records[::2] == records[1::2]

    as_root(main)


def test_a_file_of_settings_is_written_back_but_takes_no_unknown_field() -> None:
    async def main(root: User) -> None:
        await fill(root)
        await root.write(".metadata/secret/pin", await root.read(".metadata/secret/pin"))
        with pytest.raises(errors.InvalidArgument, match="max_version"):
            await root.write(".metadata/secret/pin", b'{"max_version": 1}')

    as_root(main)


def test_a_listing_asks_for_the_keys_of_a_page_together(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main(root: User) -> None:
        names = [f"s{number}" for number in range(30)]
        for name in names:
            await root.api("update", f"secret/data/{name}", {"data": {}})
        await root.api("update", "sys/seal")
        for share in root.api.shares[:2]:
            await root.api("update", "sys/unseal", {"key": share})
        ino, keys, asked = (await root.stat("secret")).ino, root.api.core.seal.keys, []
        ask = keys.ask
        monkeypatch.setattr(keys, "ask", lambda *arguments: asked.append(arguments) or ask(*arguments))
        assert all(await root.tree.lookup_all(ino, [name.encode() for name in names]))
        assert len(asked) == 1

    as_root(main)
