"""Two nodes that change one thing at once: each time, one of them has read what the other replaces."""

from collections.abc import Awaitable, Callable, Mapping
from typing import Any
from unittest.mock import AsyncMock

import pytest
import trio

from aspenfs import errors
from aspenfs.features.access.core.audit.records import PathHashes
from aspenfs.features.access.core.mounts import EngineMount, MountTable
from aspenfs.features.access.core.storage import SealedStorage
from aspenfs.features.secrets.core.kv.engine import KvEngine
from aspenfs.features.secrets.core.kv.rows import SecretValue
from tests.features.secrets.core.kv.api import METADATA, VALUES
from tests.features.secrets.core.transit.api import b64, vault_backup
from tests.support.secrets import leases, tokens
from tests.support.secrets.cores import Secrets
from tests.support.secrets.engines import Bench, ask, bench, run
from tests.support.secrets.faults import Contested
from tests.support.secrets.sops_sealing import RECIPIENTS
from tests.support.state_machine.subject import FakeClock, FakeEntropy
from tests.support.trio_loop import in_trio


class Late(SealedStorage):
    """`first` happens once, before the first commit."""

    def __init__(self, place: Bench, first: Callable[[], Awaitable[object]]) -> None:
        super().__init__(place.store, place.storage._keys, place.entropy, bytes(16), b"mount--1")
        self._first: Callable[[], Awaitable[object]] | None = first

    async def commit(
        self, changes: Mapping[str, bytes | None], expected: Mapping[str, int] | None = None, **more
    ) -> int:
        first, self._first = self._first, None
        if first is not None:
            await first()
        return await super().commit(changes, expected, **more)


def test_two_new_mounts_at_once_are_both_there() -> None:
    async def main() -> None:
        place = bench()

        def mounts(storage: SealedStorage) -> MountTable:
            return MountTable(storage, place.entropy, lambda _: KvEngine(storage, place.clock))

        one = mounts(place.storage)
        other = mounts(Late(place, lambda: one.add(EngineMount("one", "kv", ""))))
        await other.add(EngineMount("other", "kv", ""))
        assert set(await one.table()) == {"one", "other"}

    run(main)


def test_two_writers_at_once_both_have_their_version() -> None:
    async def main() -> None:
        place = bench()
        one = KvEngine(place.storage, place.clock).versions
        value = SecretValue.of_file
        late = Late(place, lambda: one.write("a", lambda: value(b"one")))
        number, _ = await KvEngine(late, place.clock).versions.write("a", lambda: value(b"other"))
        assert number == 2
        found = [await one.read("a", number) for number in (1, 2)]
        assert [each and each.value and each.value.content for each in found] == [b"one", b"other"]

    run(main)


def test_a_version_that_is_written_while_the_secret_is_removed_keeps_no_value_behind() -> None:
    async def main() -> None:
        place = bench()
        one = KvEngine(place.storage, place.clock).versions
        await one.write("a", lambda: SecretValue.of_file(b"1"))
        late = Late(place, lambda: one.write("a", lambda: SecretValue.of_file(b"2")))
        await KvEngine(late, place.clock).versions.remove("a")
        assert not list(place.storage.walk())

    run(main)


def test_two_patches_at_once_both_keep_their_field() -> None:
    async def main() -> None:
        place = bench()
        one = KvEngine(place.storage, place.clock)
        await ask(one, "update", "data/a", {"data": {"first": 0}})
        late = Late(place, lambda: ask(one, "patch", "data/a", {"data": {"one": 1}}))
        await ask(KvEngine(late, place.clock), "patch", "data/a", {"data": {"other": 2}})
        assert ((await ask(one, "read", "data/a")).data or {})["data"] == {"first": 0, "one": 1, "other": 2}

    run(main)


def test_two_nodes_that_audit_their_first_request_at_once_hash_paths_alike() -> None:
    async def main() -> None:
        place = bench()
        one = PathHashes(place.storage, place.entropy)
        other = await PathHashes(Late(place, one.load), place.entropy).load()
        assert other("secret/data/a") == (await one.load())("secret/data/a")

    run(main)


@pytest.mark.parametrize(
    ("line", "data"),
    [
        ("update secret/data/a", {"data": {"b": 2}}),
        ("delete secret/metadata/a", {}),
        ("update secret/import/new", {"metadata": METADATA, "data": VALUES}),
        ("update transit/restore/new", {"backup": vault_backup("new", b64(bytes(32)))}),
        ("update sys/mounts/new", {"type": "kv"}),
        ("update sys/openers/a", {"recipient": RECIPIENTS[0]}),
        ("update auth/token/create", {"ttl": "1m"}),
        ("update auth/token/renew-self", {}),
        ("update auth/approle/role/r/secret-id", {}),
        ("update auth/approle/login", {"role_id": "role", "secret_id": "once"}),
        ("delete transit/keys/k", {}),
        ("update pki/keys/generate/internal", {"key_type": "ec"}),
    ],
)
def test_a_request_that_loses_every_race_fails_and_can_be_repeated(line: str, data: Any) -> None:
    async def main() -> None:
        store = Contested(FakeClock(), FakeEntropy(), trio.Event)
        secrets = await Secrets(store).init()
        await secrets("update", "secret/data/a", {"data": {"b": 1}})
        await secrets("update", "sys/auth/approle", {"type": "approle"})
        await secrets("update", "auth/approle/role/r", {"role_id": "role", "secret_id_num_uses": 1})
        await secrets("update", "auth/approle/role/r/custom-secret-id", {"secret_id": "once"})
        await secrets("update", "transit/keys/k")
        await secrets("update", "transit/keys/k/config", {"deletion_allowed": True})
        token = ((await secrets("update", "auth/token/create", {"ttl": "1h"})).auth or {})["client_token"]
        operation, path = line.split()
        store.is_contested = True
        with pytest.raises(errors.Conflict):
            await secrets(operation, path, data, token=token)
        store.is_contested = False
        await secrets(operation, path, data, token=token)

    run(main)


@in_trio
async def test_a_renewal_that_loses_every_race_does_not_extend_the_lease(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    at = leases.subject()
    lease = await at.begin()
    monkeypatch.setattr(at.place.storage, "commit", AsyncMock(side_effect=errors.Conflict))
    with pytest.raises(errors.Conflict, match="try again"):
        await at.ask("renew", lease_id=lease, increment=600)
    monkeypatch.undo()
    assert await at.after(62)


@in_trio
async def test_ending_the_leases_of_a_token_fails_if_it_loses_every_race_and_can_be_repeated(monkeypatch):
    at = leases.subject()
    await at.begin("db/a")
    monkeypatch.setattr(at.place.storage, "commit", AsyncMock(side_effect=errors.Conflict))
    with pytest.raises(errors.Conflict, match="will be revoked later"):
        await at.leases.end_of_tokens(["t1"])
    monkeypatch.undo()
    await at.leases.end_of_tokens(["t1"])
    assert at.ended == ["db/revoke db/a"]


@in_trio
async def test_a_parent_is_revoked_at_once_and_its_busy_child_is_orphaned_later(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    at = tokens.subject()
    parent = await at.make(ttl="1m")
    child = await at.make(await at.tokens.authenticate(parent), num_uses=1_000, ttl="1h")
    commit = at.place.storage.commit

    async def commit_after_a_use(*arguments: Any) -> int:
        with monkeypatch.context() as patch:
            patch.setattr(at.place.storage, "commit", commit)
            await at.tokens.authenticate(child)
        return await commit(*arguments)

    monkeypatch.setattr(at.place.storage, "commit", commit_after_a_use)
    with pytest.raises(errors.Conflict, match="a child of this token"):
        await ask(at.tokens, "update", "revoke-orphan", {"token": parent})
    await at.tokens.tidy(at.clock.time_ns() + 120 * 10**9)  # past the parent's expiry; it loses too
    monkeypatch.undo()
    assert (await at.works(parent), await at.works(child)) == (False, True)
    await at.tokens.tidy(at.clock.time_ns())
    assert ((await at.ask(child, "read", "lookup-self")).data or {})["orphan"]
    assert (len(at.ended), at.place.storage.names("orphaning/")) == (1, [])


@in_trio
async def test_a_patch_ends_if_it_loses_every_race_or_the_store_refuses_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    place = bench()
    one, other = (KvEngine(place.storage, place.clock) for _ in range(2))
    write = one.versions.write

    async def write_second(*arguments: Any, **named: Any) -> Any:
        await ask(other, "update", "data/a", {"data": {"other": 2}})
        return await write(*arguments, **named)

    await ask(one, "update", "data/a", {"data": {}})
    monkeypatch.setattr(one.versions, "write", write_second)
    with pytest.raises(errors.Conflict):
        await ask(one, "patch", "data/a", {"data": {"one": 1}})
    assert ((await ask(one, "read", "data/a")).data or {})["data"] == {"other": 2}
    monkeypatch.setattr(place.storage, "commit", AsyncMock(side_effect=errors.InvalidArgument("refused")))
    with pytest.raises(errors.InvalidArgument, match="refused"):
        await ask(other, "patch", "data/a", {"data": {"one": 1}})
