"""The files below secrets/, in process: what each one holds, and what it refuses."""

import base64
import json
import os
from typing import Any
from unittest.mock import Mock

import pytest
import trio

from aspenfs import errors
from aspenfs.features.secrets.tree.engines.kv import KvSecretsView
from aspenfs.features.secrets.tree.request_files import REQUEST_BYTES_MAX
from aspenfs.features.secrets.tree.tree import SecretsTree
from aspenfs.state_machine.types import EQUAL, compare_create_revision
from aspenfs.vfs.locks.check import guarded
from aspenfs.vfs.tree import SetAttr, Usage
from tests.features.secrets.core.pki.place import certificate, csr
from tests.features.secrets.tree.user import REPLACE, User, as_root

TOO_MUCH = bytes(REQUEST_BYTES_MAX + 1)
FIELDS = b'{"user": "ann", "port": 5}'


async def fill(root: User) -> None:
    await root.mkdir("secret/app")
    await root.write("secret/app/db", FIELDS)
    await root.write("keys/a")
    await root.mkdir("transit/k")
    await root.api("update", "pki/root/generate/internal", {"common_name": "Root", "key_type": "ec"})
    await root.api("update", "pki/roles/web", {"allow_any_name": True, "key_type": "ec", "ttl": "1h"})
    await root.mkdir("pki/roles/web/a.example")


REFUSED = [
    (errors.InvalidArgument, "stat", "secret/\udcff"),
    (errors.NotPermitted, "change", "pki/roles/web/a.example/key.pem", SetAttr(mode=0o644)),
    (errors.NotSupported, "rename", "secret/app/db", "keys/db"),
    (errors.CrossTree, "rename", "keys/a", "secret/app/a"),
    (errors.CrossTree, "link", "secret/app/db", "keys/db"),
    (errors.AccessDenied, "link", "secret/app/db.d/user", "secret/b"),
    (errors.NotPermitted, "link", "pki/roles/web/a.example/key.pem", "pki/roles/web/b"),
    (errors.CrossTree, "rename", "secret/app", "secret/b"),
    (errors.InvalidArgument, "rename", "secret/app/db", "secret/b", 2),
    (errors.NotFound, "rename", "secret/none", "secret/b"),
    (errors.DirectoryNotEmpty, "rmdir", "secret/app"),
    (errors.NotFound, "rmdir", "secret/none"),
    (errors.NotFound, "stat", "secret/none.d"),
    (errors.AccessDenied, "write", "secret/app/db.d/user"),
    (errors.AccessDenied, "unlink", "secret/app/db.d/user"),
    (errors.NotFound, "stat", ".versions/secret/app/db/2"),
    (errors.AccessDenied, "write", ".versions/secret/app/db/1"),
    (errors.AccessDenied, "write", ".versions/secret/app/db/2"),
    (errors.AccessDenied, "change", ".versions/secret/app/db/1", SetAttr(size=0)),
    (errors.AccessDenied, "mkdir", ".versions/secret/b"),
    (errors.AccessDenied, "rmdir", ".versions/secret/app"),
    (errors.InvalidArgument, "write", ".metadata/secret/app/db", b"{"),
    (errors.InvalidArgument, "write", ".metadata/secret/app/db", b"[]"),
    (errors.TooLarge, "write", ".metadata/secret/app/db", TOO_MUCH),
    (errors.InvalidArgument, "rename", "keys/a", "keys/b", 2),
    (errors.NotFound, "stat", "sys/none"),
    (errors.AccessDenied, "read", "sys/unseal"),
    (errors.AccessDenied, "write", "sys/seal"),
    (errors.AccessDenied, "unlink", "sys/seal"),
    (errors.InvalidArgument, "write", "sys/unseal", b"A" * 5000),
    (errors.InvalidArgument, "write", "sys/unseal", b"not a share\n"),
    (errors.InvalidArgument, "write", "sys/unseal", b'{"file": "shares"}\n'),
    (errors.NotFound, "stat", "transit/k/none"),
    (errors.AccessDenied, "mkdir", "transit/k/below"),
    (errors.AlreadyExists, "mkdir", "transit/k"),
    (errors.InvalidArgument, "rmdir", "transit/k"),
    (errors.InvalidArgument, "write", "transit/k/encrypt"),
    (errors.InvalidArgument, "exchange", "transit/k/decrypt", b"vault:v1:AAAA"),
    (errors.TooLarge, "exchange", "transit/k/encrypt", TOO_MUCH),
    (errors.AlreadyExists, "mkdir", "pki/roles/web/a.example"),
    (errors.AccessDenied, "mkdir", "pki/roles/other"),
    (errors.AccessDenied, "rmdir", "pki/roles/web"),
    (errors.AccessDenied, "unlink", "pki/roles/web/a.example/key.pem"),
    (errors.AccessDenied, "read", "pki/roles/web"),
    (errors.AccessDenied, "write", "pki/ca.pem"),
    (errors.TooLarge, "write", "pki/roles/web/csr/a.csr", TOO_MUCH),
]


@pytest.mark.parametrize("case", REFUSED, ids=lambda case: f"{case[1]} {case[2]!a}")
def test_a_refused_call_changes_nothing(case: tuple[Any, ...]) -> None:
    async def main(root: User) -> None:
        error, call, *arguments = case
        await fill(root)
        revision = root.api.store.revision
        with pytest.raises(error):
            await getattr(root, call)(*arguments)
        assert root.api.store.revision == revision

    as_root(main)


@pytest.mark.parametrize("refused", ["first write", "later write", "truncate"])
@pytest.mark.parametrize("path", ["secret/app/db", "secret/new", "keys/a"])
def test_nothing_is_stored_after_a_refused_change(path: str, refused: str) -> None:
    async def main(root: User) -> None:
        await fill(root)
        revision, file = root.api.store.revision, await root.open(path, REPLACE)
        await file.flush(root.pid)
        if refused == "later write":
            await file.write(0, b"beginning")
        with pytest.raises(errors.TooLarge):
            await (
                root.change(path, SetAttr(size=1 << 30)) if refused == "truncate" else file.write(9, TOO_MUCH)
            )
        for call in (lambda: file.write(0, b"end"), lambda: file.sync(False)):
            with pytest.raises(errors.TooLarge):
                await call()
        await file.commit()
        await file.release()
        assert root.api.store.revision == revision

    as_root(main)


def test_an_append_that_is_refused_halfway_stores_nothing() -> None:
    async def main(root: User) -> None:
        await root.write("secret/a", b"good")
        file = await root.open("secret/a", os.O_WRONLY)
        await file.write(4, b"beginning")
        with pytest.raises(errors.TooLarge):
            await file.write(13, TOO_MUCH)
        await file.release()
        assert await root.read("secret/a") == b"good"

    as_root(main)


def test_a_file_that_is_emptied_after_a_refused_write_begins_anew() -> None:
    async def main(root: User) -> None:
        file = await root.open("secret/a", REPLACE)
        with pytest.raises(errors.TooLarge):
            await file.write(0, TOO_MUCH)
        await root.change("secret/a", SetAttr(size=0))
        await file.write(0, b"short")
        await file.release()
        assert await root.read("secret/a") == b"short"

    as_root(main)


@pytest.mark.parametrize("path", [".metadata/secret/app/db", "pki/roles/web/csr/a.csr", "transit/k/encrypt"])
def test_the_beginning_of_a_refused_request_is_not_carried_out(path: str) -> None:
    async def main(root: User) -> None:
        await fill(root)
        is_exchange, revision = path.startswith("transit"), root.api.store.revision
        file = await root.open(path, os.O_RDWR if is_exchange else REPLACE)
        size = await file.write(0, csr("b.example").encode() if "csr" in path else b'{"max_versions": 3}')
        with pytest.raises(errors.TooLarge):
            await file.write(size, TOO_MUCH)
        if is_exchange:
            with pytest.raises(errors.TooLarge):
                await file.read(size, 100)
        await file.flush(root.pid)
        await file.release()
        assert root.api.store.revision == revision

    as_root(main)


@pytest.mark.parametrize(
    "path", ["secret/app/db.d", ".versions/secret/app", ".metadata/secret/app", "transit/k"]
)
def test_a_name_is_hidden_from_a_user_without_a_rule_for_it(path: str) -> None:
    async def main(root: User) -> None:
        await fill(root)
        user = await root.other({"secret/data/app/w*": "read"})
        await root.stat(path)
        await user.stat("secret/app")
        with pytest.raises(errors.NotFound):
            await user.stat(path)

    as_root(main)


def test_files_of_a_moved_mount_follow_the_policies_of_its_new_path() -> None:
    async def main(root: User) -> None:
        await root.write("secret/a")
        former = await root.other({"secret/*": "read"})
        present = await root.other({"moved/*": "read"})
        await root.api("update", "sys/remount", {"from": "secret/", "to": "moved/"})
        with pytest.raises(errors.NotFound):
            await former.read("moved/a")
        assert await present.read("moved/a") == b"x"

    as_root(main)


@pytest.mark.parametrize("mount", ["secret", "keys"])
def test_the_capability_create_alone_writes_a_file_once(mount: str) -> None:
    async def main(root: User) -> None:
        user = await root.other({f"{mount}/*": "create"})
        await user.write(f"{mount}/a", b"first")
        with pytest.raises(errors.AccessDenied):
            await user.write(f"{mount}/a", b"second")
        with pytest.raises(errors.NotFound):
            await user.read(f"{mount}/a")
        assert await root.read(f"{mount}/a") == b"first"

    as_root(main)


def test_the_capability_create_alone_does_not_overwrite_a_version_written_meanwhile() -> None:
    async def main(root: User) -> None:
        file = await (await root.other({"secret/*": "create"})).open("secret/a", REPLACE)
        await root.api("update", "secret/data/a", {"data": {"value": "faster"}})
        await file.write(0, b"slower")
        with pytest.raises(errors.Conflict):
            await file.release()
        assert await root.read("secret/a") == b"faster"

    as_root(main)


@pytest.mark.parametrize("path", ["secret/a", "keys/a"])
def test_a_file_is_truncated_synced_and_removed(path: str) -> None:
    async def main(root: User) -> None:
        await root.write(path, b"abcdef")
        attr = await root.change(path, SetAttr(size=3))
        assert attr.size == 3
        assert await root.change(path, SetAttr(mode=0o600, mtime_ns=1)) == attr
        file = await root.open(path, os.O_RDWR)
        await file.write(1, b"X")
        assert (await file.read(0, 9), await root.read(path)) == (b"aXc", b"abc")
        await file.sync(False)
        assert await root.read(path) == b"aXc"
        await file.release()
        await root.unlink(path)
        with pytest.raises(errors.NotFound):
            await root.tree.open(attr.ino, os.O_RDONLY, root)
        root.tree.forgotten(attr.ino)
        with pytest.raises(errors.Stale):
            await root.tree.getattr(attr.ino)

    as_root(main)


def test_a_key_that_is_also_a_directory_is_created_by_its_value_file() -> None:
    async def main(root: User) -> None:
        await root.api("update", "keys/a/b", {"value": "below"})
        await root.write("keys/a/%value", b"own")
        assert (await root.api("read", "keys/a")).data == {"value": "own"}
        assert await root.names("keys/a") == ["%value", "b"]
        user = await root.other({"keys/*": "create"})
        with pytest.raises(errors.AlreadyExists):
            await user.open("keys/a/b", REPLACE | os.O_EXCL)

    as_root(main)


def test_a_reader_neither_sees_nor_stores_a_draft() -> None:
    async def main(root: User) -> None:
        file = await root.open("secret/a", REPLACE)
        await file.write(0, b"x")
        with pytest.raises(errors.NotFound):
            await root.read("secret/a")
        await file.release()
        file = await root.open("secret/a", REPLACE)
        assert await root.read("secret/a") == b"x"
        await file.commit()
        assert await root.read("secret/a") == b""
        await file.release()
        assert await root.names(".versions/secret/a") == ["1", "2"]

    as_root(main)


def test_an_empty_directory_is_listed_until_it_is_removed() -> None:
    async def main(root: User) -> None:
        await root.mkdir("secret/a")
        assert await root.names("secret") == ["a"]
        await root.rmdir("secret/a")
        assert await root.names("secret") == []

    as_root(main)


@pytest.mark.parametrize("content", [FIELDS, b'{"a": 1, "a": 2}', b'{"a": NaN}', b'{"a": 1e999}', b"{ open"])
def test_a_file_becomes_fields_only_if_it_is_strict_json(content: bytes) -> None:
    async def main(root: User) -> None:
        await root.write("secret/a", content)
        expected = {"user": "ann", "port": 5} if content == FIELDS else {"value": content.decode()}
        assert ((await root.api("read", "secret/data/a")).data or {})["data"] == expected
        assert await root.read("secret/a") == content

    as_root(main)


def test_one_version_or_the_whole_history_is_removed() -> None:
    async def main(root: User) -> None:
        for content in (b"one", b"two"):
            await root.write("secret/a", content)
        first = await root.stat(".versions/secret/a/1")
        reader = await root.other({"secret/*": "read list"})
        for path in (".versions/secret/a/1", ".metadata/secret/a"):
            with pytest.raises(errors.AccessDenied):
                await reader.unlink(path)
        await root.unlink(".versions/secret/a/1")
        with pytest.raises(errors.NotFound):
            await root.tree.open(first.ino, os.O_RDONLY, root)
        assert await root.read(".versions/secret/a/2") == b"two"
        await root.unlink(".metadata/secret/a")
        with pytest.raises(errors.NotFound):
            await root.stat(".metadata/secret/a")

    as_root(main)


@pytest.mark.parametrize("path", ["secret", ".versions/secret", ".metadata/secret", "keys"])
def test_a_name_that_is_also_a_directory_is_listed_once_across_pages(path: str) -> None:
    async def main(root: User) -> None:
        for name in ("a", "b", "b/below", "c"):
            await root.api("update", f"secret/data/{name}", {"data": {"value": "x"}})
            await root.api("update", f"keys/{name}", {"value": "x"})
        assert await root.names(path) == ["a", "b", "c"]

    as_root(main)


def test_shares_that_are_written_to_sys_unseal_open_the_node() -> None:
    async def main(root: User) -> None:
        await root.write("secret/a")
        await root.api("update", "sys/seal")
        assert await root.names("sys") == ["seal", "unseal"]
        await root.write("sys/unseal", f"\n{root.api.shares[0]}\r\n".encode())
        status = json.loads(await root.read("sys/seal"))
        assert (status["sealed"], status["progress"]) == (True, 1)
        await root.write("sys/unseal", "\n".join(root.api.shares[1:]).encode())  # one more than needed
        assert await root.read("secret/a") == b"x"

    as_root(main)


def test_a_share_in_sys_unseal_is_audited_and_a_cut_one_spoils_nothing():
    async def main(root):
        await root.api("update", "sys/seal")
        root.api.core.audit = audit = Mock()
        await root.write("sys/unseal", root.api.shares[0].encode())
        with pytest.raises(errors.InvalidArgument, match="copy all of it"):
            await root.write("sys/unseal", root.api.shares[1][:-8].encode())
        await root.write("sys/unseal", root.api.shares[1].encode())
        assert root.api.core.seal.is_open
        records = [call.args[0] for call in audit.write.call_args_list]
        assert [(record.path, record.uid, record.pid) for record in records] == [
            ("sys/unseal", 0, root.pid)
        ] * 3

    as_root(main)


def test_the_files_of_a_transit_key_do_what_their_names_say() -> None:
    async def main(root: User) -> None:
        assert await root.names("transit") == []
        await root.mkdir("transit/k")
        assert await root.names("transit") == ["k"]
        assert {"key", "rewrap"} < set(await root.names("transit/k"))
        made = json.loads(await root.exchange("transit/k/datakey", b""))
        await root.api("update", "transit/keys/k/rotate")
        assert json.loads(await root.read("transit/k/key"))["latest_version"] == 2
        newer = await root.exchange("transit/k/rewrap", made["ciphertext"].encode())
        assert newer.startswith(b"vault:v2:")
        assert await root.exchange("transit/k/decrypt", newer) == base64.b64decode(made["plaintext"])
        hmac = ((await root.api("update", "transit/hmac/k", {"input": "eA=="})).data or {})["hmac"]
        assert await root.exchange("transit/k/hmac", b"x") == f"{hmac}\n".encode()
        await root.api("update", "transit/keys/k/config", {"deletion_allowed": True})
        await root.rmdir("transit/k")
        assert await root.names("transit") == []

    as_root(main)


def test_a_signature_is_valid_for_the_signed_bytes_only() -> None:
    async def main(root: User) -> None:
        await root.api("update", "transit/keys/k", {"type": "ed25519"})
        signature = await root.exchange("transit/k/sign", b"one\ntwo\n")
        assert await root.exchange("transit/k/verify", signature + b"one\ntwo\n") == b"valid\n"
        assert await root.exchange("transit/k/verify", signature + b"one\ntwo") == b"invalid\n"

    as_root(main)


def test_certificates_are_listed_for_their_owner_only() -> None:
    async def main(root: User) -> None:
        assert await root.names("pki") == [
            "ca.pem",
            "chain.pem",
            "crl.der",
            "crl.pem",
            "crls.pem",
            "files",
            "roles",
            "roots.pem",
        ]
        assert await root.names("pki/roles") == []
        await fill(root)
        assert await root.names("pki/roles") == ["web"]
        await root.write("pki/roles/web/csr/b.csr", csr("b.example").encode())
        signed = certificate((await root.read("pki/roles/web/csr/b.pem")).decode())
        assert signed.subject.rfc4514_string() == "CN=b.example"
        assert await root.names("pki/roles/web") == ["a.example", "csr"]
        assert await root.names("pki/roles/web/csr") == ["b.pem"]
        user = await root.other({"pki/issue/web": "update"})
        assert (await user.names("pki/roles/web"), await user.names("pki/roles/web/csr")) == (["csr"], [])
        await root.unlink("pki/roles/web/csr/b.pem")
        assert await root.names("pki/roles/web/csr") == []

    as_root(main)


def test_empty_directories_are_bounded_and_a_secret_makes_room(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main(root: User) -> None:
        await root.mkdir("secret/a")
        with pytest.raises(errors.NoSpace):
            await root.mkdir("secret/b")
        await root.write("secret/a/x")
        await root.mkdir("secret/b")

    monkeypatch.setattr("aspenfs.features.secrets.tree.empty_directories.EMPTY_MAX", 1)
    monkeypatch.setattr(KvSecretsView, "make_directory", KvSecretsView.show_directory)  # so none is stored
    as_root(main)


def test_a_rule_for_one_secret_opens_no_directory_below_its_name() -> None:
    async def main(root: User) -> None:
        await root.api("update", "secret/data/a/b/c", {"data": {}})
        user = await root.other({"secret/data/a": "read"})
        with pytest.raises((errors.AccessDenied, errors.NotFound)):
            await user.stat("secret/a/b")

    as_root(main)


def test_a_mount_of_secrets_alone_shows_the_space_of_the_disk() -> None:
    async def main(root: User) -> None:
        usage = Usage(4096, 100, 50, 0, 0)
        assert await SecretsTree(root.api.core, {}, lambda: usage, new_event=trio.Event).statfs() == usage

    as_root(main)


def test_no_file_is_created_where_a_directory_has_appeared_since_the_lookup() -> None:
    async def main(root: User) -> None:
        await root.api("update", "secret/data/app/db", {"data": {}})
        with pytest.raises(errors.IsADirectory):
            await root.tree.create((await root.stat("secret")).ino, b"app", 0o600, REPLACE, root)

    as_root(main)


def test_a_secret_that_requires_check_and_set_is_edited_but_not_replaced() -> None:
    async def main(root: User) -> None:
        await root.write("secret/a", b"old")
        await root.api("update", "secret/metadata/a", {"cas_required": True})
        with pytest.raises(errors.InvalidArgument, match="required"):
            await root.write("secret/a", b"new")
        assert await root.read("secret/a") == b"old"
        await root.write("secret/a", b"new", os.O_RDWR)
        assert await root.read("secret/a") == b"new"

    as_root(main)


@pytest.mark.parametrize("path", ["secret/a", "keys/a"])
@pytest.mark.parametrize("old", [b"", b"old "])
@pytest.mark.parametrize("modes", ["wa", "aw", "aa"])
def test_two_redirections_of_a_process_keep_both_streams(path: str, old: bytes, modes: str) -> None:
    async def main(root: User) -> None:
        if old:
            await root.write(path, old)
        flags = {"w": REPLACE, "a": os.O_WRONLY | os.O_CREAT | os.O_APPEND}
        files = [(mode, await root.open(path, flags[mode])) for mode in modes]
        for mode, file in sorted(files, key=lambda one: one[0] == "a"):
            file.appends = mode == "a"
            await file.write(0, mode.encode())
        for _, file in files:
            await file.release()
        assert await root.read(path) == (b"wa" if "w" in modes else old + b"aa")

    as_root(main)


@pytest.mark.parametrize("path", ["secret/a", "keys/a"])
@pytest.mark.parametrize("old", [b"", b"old "])
def test_appends_of_several_processes_are_all_stored(path: str, old: bytes) -> None:
    async def main(root: User) -> None:
        if old:
            await root.write(path, old)
        files = []
        for _ in range(2):
            root.pid += 1
            files.append(await root.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND))
        for number, file in enumerate(files * 2):
            file.appends = True
            await file.write(0, b"%d" % number)
            await file.sync(False)
        assert await root.read(path) == old + b"0123"

    as_root(main)


@pytest.mark.parametrize("path", ["secret/a", ".metadata/secret/a", "keys/a"])
def test_a_removal_is_not_committed_after_the_loss_of_a_lock_that_guards_it(path: str) -> None:
    async def main(root: User) -> None:
        await root.write(secret := path.removeprefix(".metadata/"))
        has_ended = [compare_create_revision(b"f/session", EQUAL, 1)]
        with guarded(Mock(side_effect=[has_ended, errors.LockLost("lost")])), pytest.raises(errors.LockLost):
            await root.unlink(path)
        assert await root.read(secret) == b"x"

    as_root(main)
