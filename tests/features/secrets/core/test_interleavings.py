"""A request is interrupted at each of its reads and commits by a whole request of another node."""

from contextlib import suppress
from typing import Any

import pytest
import trio

from aspenfs import errors
from aspenfs.features.access.core.maintenance import SecretsMaintenance
from aspenfs.features.access.core.storage import SealedStorage
from aspenfs.features.secrets.core.kv.engine import KvEngine
from aspenfs.features.secrets.core.transit import key_import
from tests.features.secrets.core.pki.place import Place
from tests.features.secrets.core.transit.api import Api, b64, slow, vault_backup
from tests.support.secrets.cores import Secrets
from tests.support.secrets.engines import ask, bench
from tests.support.secrets.faults import Contested
from tests.support.secrets.leases import subject
from tests.support.state_machine.subject import FakeClock, FakeEntropy
from tests.support.trio_loop import in_trio

REFUSALS = (errors.AccessDenied, errors.Conflict, errors.InvalidArgument, errors.NotFound)


class Races:
    """Each round of `for race in races` interrupts `first` one step later, until it has no further step."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._steps_left, self._second = -1, trio.lowlevel.checkpoint
        get_many, commit = SealedStorage.get_many, SealedStorage.commit

        async def read(*arguments: Any) -> Any:
            await self._step()
            found = await get_many(*arguments)
            await self._step()
            return found

        async def write(*arguments: Any, **named: Any) -> Any:
            await self._step()
            revision = await commit(*arguments, **named)
            await self._step()
            return revision

        monkeypatch.setattr(SealedStorage, "get_many", read)
        monkeypatch.setattr(SealedStorage, "commit", write)

    async def _step(self) -> None:
        self._steps_left -= 1
        if self._steps_left == 0:
            await self._second()

    def __iter__(self) -> Any:
        self._round, self._is_last = 0, False
        while not self._is_last:
            self._round += 1
            yield self._race
        assert self._round > 1

    async def _race(self, first: Any, second: Any) -> Any:
        """The results of both; None for one that was refused."""
        results = [None, None]

        async def run_second() -> None:
            with suppress(*REFUSALS):
                results[1] = await second

        self._steps_left, self._second = self._round, run_second
        with suppress(*REFUSALS):
            results[0] = await first
        self._is_last, self._steps_left = self._steps_left > 0, -1
        if self._is_last:
            await run_second()
        return results


@pytest.fixture
def races(monkeypatch: pytest.MonkeyPatch) -> Any:
    return Races(monkeypatch)


async def new_token(secrets: Secrets, parent: str = "", **data: Any) -> Any:
    made = await secrets("update", "auth/token/create", data, token=parent or secrets.root_token)
    return (made.auth or {})["client_token"]


async def is_valid(secrets: Secrets, token: Any) -> Any:
    with suppress(errors.AccessDenied):
        await secrets("read", "auth/token/lookup-self", token=token)
        return True
    return False


@pytest.mark.parametrize("path", ["revoke", "revoke-orphan"])
@pytest.mark.parametrize("number", [0, 1])
@in_trio
async def test_a_token_that_is_revoked_together_with_its_parent_stays_revoked(
    races: Any, path: str, number: int
) -> None:
    for race in races:
        secrets = await Secrets().init()
        parent = await new_token(secrets)
        children = [await new_token(secrets, parent) for _ in range(2)]
        done, _ = await race(
            secrets("update", f"auth/token/{path}", {"token": parent}),
            secrets("update", "auth/token/revoke", {"token": children.pop(number)}),
        )
        assert done
        assert not await is_valid(secrets, parent)
        assert await is_valid(secrets, children[0]) == (path == "revoke-orphan")
        left = (await secrets("list", "auth/token/accessors")).data or {}
        assert len(left["keys"]) == 1 + (path == "revoke-orphan")


@in_trio
async def test_a_renewal_does_not_bring_a_revoked_token_back(races: Any) -> None:
    for race in races:
        secrets = await Secrets().init()
        token = await new_token(secrets, ttl="1h")
        await race(
            secrets("update", "auth/token/renew-self", token=token),
            secrets("update", "auth/token/revoke", {"token": token}),
        )
        assert not await is_valid(secrets, token)


@in_trio
async def test_upkeep_spares_a_token_whose_renewal_was_acknowledged(races: Any) -> None:
    for race in races:
        secrets = await Secrets().init()
        token = await new_token(secrets, ttl="1m")
        _, renewed = await race(
            SecretsMaintenance(secrets.core).tidy(secrets.clock.time_ns() + 120 * 10**9),
            secrets("update", "auth/token/renew", {"token": token, "increment": "1h"}),
        )
        assert await is_valid(secrets, token) == bool(renewed)


@in_trio
async def test_one_of_two_unwraps_gets_the_secret(races: Any) -> None:
    for race in races:
        secrets = await Secrets().init()
        wrapped = await secrets("update", "sys/wrapping/wrap", {"a": "b"}, wrap_ttl_s=60)
        data = {"token": (wrapped.wrap_info or {})["token"]}
        answers = await race(*(secrets("update", "sys/wrapping/unwrap", data) for _ in range(2)))
        assert [one.data for one in answers if one] == [{"a": "b"}]


@in_trio
async def test_no_secret_id_outlives_its_role(races: Any) -> None:
    role = "auth/approle/role/r"
    for race in races:
        secrets = await Secrets().init()
        await secrets("update", "sys/auth/approle", {"type": "approle"})
        await secrets("update", role, {"role_id": "r"})
        await race(secrets("update", f"{role}/custom-secret-id", {"secret_id": "s"}), secrets("delete", role))
        await secrets("update", role, {"role_id": "r"})
        with pytest.raises(errors.InvalidArgument):
            await secrets("update", "auth/approle/login", {"role_id": "r", "secret_id": "s"})


@pytest.mark.parametrize("path", ["renew", "revoke"])
@pytest.mark.parametrize("is_first", [False, True])
@in_trio
async def test_leases_end_with_their_token_and_leave_no_row(races: Any, path: str, is_first: bool) -> None:
    for race in races:
        at = subject()
        ids = [await at.begin(f"db/{name}") for name in "ab"]
        calls = [at.leases.end_of_tokens(["t1"]), at.ask(path, lease_id=ids[1], increment=600)]
        await race(*(calls[::-1] if is_first else calls))
        assert set(at.ended) == {"db/revoke db/a", "db/revoke db/b"}
        await at.after(1000)
        assert at.place.storage.names() == []


@in_trio
async def test_a_lease_that_is_renewed_during_its_revocation_leaves_no_row(races: Any) -> None:
    for race in races:
        at = subject()
        lease = await at.begin()
        await race(at.ask("revoke", lease_id=lease), at.ask("renew", lease_id=lease, increment=600))
        assert len(await at.after(1000)) == 1
        assert at.place.storage.names() == []


@pytest.mark.parametrize("line", ["read data/a", "read subkeys/a", "delete metadata/a", "tidy"])
@in_trio
async def test_a_secret_that_is_removed_during_a_request_is_whole_or_absent(races: Any, line: str) -> None:
    for race in races:
        place = bench()
        one, other = (KvEngine(place.storage, place.clock) for _ in range(2))
        await ask(other, "update", "metadata/a", {"delete_version_after": "1m"})
        await ask(other, "update", "data/a", {"data": {"b": None}})
        operation, _, path = line.partition(" ")
        request = ask(one, operation, path) if path else one.tidy(place.clock.time_ns() + 10**18)
        answer, _ = await race(request, ask(other, "delete", "metadata/a"))
        if operation == "read" and answer is not None:  # None: removed before the first read
            assert answer.data[path.removesuffix("/a")] == (None if answer.status == 404 else {"b": None})
        assert not list(place.storage.walk())


async def delete_key(api: Any) -> Any:
    await api("keys/k/config", deletion_allowed=True)
    return await ask(api.engine, "delete", "keys/k")


@pytest.mark.parametrize("path", ["encrypt/k", "datakey/plaintext/k", "keys/k/rotate", "tidy"])
@in_trio
async def test_a_key_that_is_deleted_during_a_request_leaves_no_version(races: Any, path: str) -> None:
    for race in races:
        api = Api()
        await api("keys/k", auto_rotate_period="1h")
        engine, later_ns = Api(api.place).engine, api.place.clock.time_ns() + 10**15
        request = engine.tidy(later_ns) if path == "tidy" else ask(engine, "update", path, {"plaintext": ""})
        await race(request, delete_key(api))
        assert not api.rows()


@in_trio
async def test_upkeep_and_a_deletion_remove_the_same_versions(races: Any) -> None:
    for race in races:
        api = Api()
        await api("keys/k")
        done, _ = await race(delete_key(api), Api(api.place).engine.tidy(api.place.clock.time_ns()))
        assert done
        assert not api.rows()


@in_trio
async def test_a_rotation_adds_no_version_to_a_new_key_of_the_same_name(races: Any) -> None:
    async def replace(api: Any) -> None:
        await delete_key(api)
        await api("keys/k", type="ecdsa-p256")

    for race in races:
        api = Api()
        await api("keys/k")
        await race(api("keys/k/rotate"), replace(Api(api.place)))
        assert await api("sign/k", input=b64("text"))


@in_trio
async def test_two_nodes_publish_the_same_wrapping_key(races: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_import, "WRAPPED_BYTES", 128)  # RSA keys of the real size take seconds
    for race in races:
        place = bench()
        one, other = await race(Api(place).read("wrapping_key"), Api(place).read("wrapping_key"))
        assert one["public_key"] == other["public_key"]


@in_trio
async def test_sealing_with_a_new_key_brings_no_deleted_secret_back(races: Any) -> None:
    for race in races:
        secrets = await Secrets().init()
        await secrets("update", "secret/data/a", {"data": {"b": 1}})
        await secrets("update", "sys/rotate")
        await race(SecretsMaintenance(secrets.core).reseal(), secrets("delete", "secret/metadata/a"))
        assert len(await secrets.core.seal.terms()) == 1
        with pytest.raises(errors.NotFound):
            await secrets("read", "secret/data/a")


@in_trio
async def test_a_node_that_loses_every_race_drops_no_key_and_spends_no_token() -> None:
    store = Contested(FakeClock(), FakeEntropy(), trio.Event)
    secrets = await Secrets(store).init()
    token = await new_token(secrets, num_uses=1)
    await secrets("update", "sys/rotate")
    secrets.clock.advance_ms(3_600_000)
    store.is_contested = True
    assert not await SecretsMaintenance(secrets.core).take_turn()
    for request in (SecretsMaintenance(secrets.core).reseal(), is_valid(secrets, token)):
        with pytest.raises(errors.Conflict):
            await request
    store.is_contested = False
    assert await is_valid(secrets, token)


@in_trio
async def test_a_lease_that_is_renewed_after_upkeep_has_listed_it_goes_on(races: Any) -> None:
    for race in races:
        at = subject()
        lease = await at.begin()
        await race(
            at.leases.tidy(at.place.clock.time_ns() + 120 * 10**9),
            at.ask("renew", lease_id=lease, increment=600),
        )
        assert not await at.after(500)
        assert await at.after(200)


@in_trio
async def test_an_unwrap_during_the_expiry_gets_the_secret_or_a_refusal(races: Any) -> None:
    for race in races:
        secrets = await Secrets().init()
        wrapped = await secrets("update", "sys/wrapping/wrap", {"a": "b"}, wrap_ttl_s=60)
        answer, _ = await race(
            secrets("update", "sys/wrapping/unwrap", {"token": (wrapped.wrap_info or {})["token"]}),
            SecretsMaintenance(secrets.core).tidy(secrets.clock.time_ns() + 120 * 10**9),
        )
        assert answer is None or answer.data == {"a": "b"}


@in_trio
async def test_a_certificate_is_issued_or_refused_while_its_mount_is_emptied(races: Any) -> None:
    for race in races:
        place = Place()
        root, storage = await place.with_root(), place.bench.storage
        issued, _ = await race(
            Place(place.bench).write("issue/web", common_name="www.example.com"),
            storage.commit(dict.fromkeys(storage.walk())),
        )
        assert issued is None or issued["issuing_ca"] == root["certificate"]


@in_trio
async def test_an_export_during_the_deletion_has_the_key_or_is_refused(races: Any) -> None:
    for race in races:
        api = Api()
        await api("keys/k", exportable=True)
        whole = await api.read("export/encryption-key/k/1")
        exported, _ = await race(Api(api.place).read("export/encryption-key/k/1"), delete_key(api))
        assert exported in (None, whole)


@in_trio
async def test_an_encryption_whose_new_key_is_deleted_at_once_is_refused(races: Any) -> None:
    outcomes = set()
    for race in races:
        api = Api()
        ciphertext, deleted = await race(api.encrypt("k", "text"), delete_key(Api(api.place)))
        assert deleted or await api.decrypt("k", ciphertext) == b"text"
        outcomes.add(bool(ciphertext))
    assert outcomes == {False, True}


@in_trio
async def test_a_restore_that_upkeep_takes_for_abandoned_leaves_no_version(races: Any) -> None:
    for race in races:
        api = Api()
        restored, _ = await race(
            api.response("restore/k", backup=vault_backup("k", b64(bytes(32)))),
            Api(api.place).engine.tidy(api.place.clock.time_ns() + 10**15),
        )
        assert await api.encrypt("k", "text") if restored else not api.rows()


@in_trio
async def test_two_nodes_finish_the_same_interrupted_deletion(races: Any) -> None:
    for race in races:
        api, storage = slow(bench())
        await api("keys/k")
        storage.stop_after = 2
        with pytest.raises(errors.NoQuorum):
            await delete_key(api)
        await race(*(Api(api.place).engine.tidy(api.place.clock.time_ns()) for _ in range(2)))
        assert not api.rows()


@in_trio
async def test_two_revocations_of_one_token_both_succeed(races: Any) -> None:
    for race in races:
        secrets = await Secrets().init()
        token = await new_token(secrets)
        assert all(await race(*(secrets("update", "auth/token/revoke", {"token": token}) for _ in range(2))))
        assert not await is_valid(secrets, token)
