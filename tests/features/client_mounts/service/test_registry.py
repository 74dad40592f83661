"""An export is deleted as a whole, and none of its clients is admitted to a new one of that name."""

from contextlib import suppress

import pytest
import trio

from aspenfs import errors
from aspenfs.features.access.core.router import CallerCredentials
from aspenfs.features.client_mounts.core.export import Export, ExportPath
from aspenfs.features.client_mounts.service.registry import Registry
from tests.support.secrets.cores import Secrets
from tests.support.secrets.people import Place, believing, rule  # noqa: F401 – a fixture
from tests.support.trio_loop import in_trio

ROOT = CallerCredentials(uid=0, gid=0)
EXPORT = Export("web", (ExportPath(b"files/web", False),), 7, 7)
EARLIER_POLICY = """\
# Made by `aspen export create web`. Checksum: 3bdf3d60ed484925
path "exports/web" { capabilities = ["read"] }
"""


@pytest.mark.parametrize("is_interrupted", [False, True])
@in_trio
async def test_a_client_that_is_added_during_the_deletion_is_revoked(monkeypatch, is_interrupted):
    registry, late = Registry((await Secrets().init()).core), []
    await registry.put(EXPORT, None, ROOT)
    await registry.add("web", "early", 3600, ROOT)

    async def remove(*arguments):
        if not late:
            late.append(await registry.add("web", "late", 3600, ROOT))
        elif is_interrupted:
            raise errors.Unavailable
        await Registry._remove(registry, *arguments)

    with monkeypatch.context() as patch, suppress(errors.Unavailable):
        patch.setattr(registry, "_remove", remove)
        assert await registry.delete("web", ROOT) == ["early", "late"]
    await registry.put(EXPORT, None, ROOT)
    with pytest.raises(errors.AccessDenied):
        await registry.check(late[0]["client_token"], "web", "")


@pytest.mark.parametrize("count", [0, 21, 50])
@in_trio
async def test_the_first_commit_deletes_all_that_fits_and_a_repetition_the_rest(monkeypatch, count):
    secrets = await Secrets().init()
    registry, opened = Registry(secrets.core), secrets.core.opened()
    await registry.put(EXPORT, None, ROOT)
    tokens = [(await registry.add("web", f"c{n}", 3600, ROOT))["client_token"] for n in range(count)]

    async def valid():
        return sum([await opened.tokens.rows.find(token) is not None for token in tokens])

    async def lose_quorum(revision):
        raise errors.Unavailable

    with monkeypatch.context() as patch:
        patch.setattr(secrets.store, "committed", lose_quorum)
        with pytest.raises(errors.Unavailable):
            await registry.delete("web", ROOT)
    assert (await registry.find("web"), await opened.policies.text("export-web")) == (None, None)
    assert await valid() == len(await registry.clients()) == max(0, count - 21)
    with suppress(errors.NotFound):
        await registry.delete("web", ROOT)
    assert (await valid(), await registry.clients()) == (0, [])


@in_trio
async def test_a_deletion_that_lacks_one_right_changes_nothing():
    secrets = await Secrets().init()
    registry = Registry(secrets.core)
    await registry.put(EXPORT, None, ROOT)
    token = (await registry.add("web", "c", 3600, ROOT))["client_token"]
    await secrets("update", "sys/policy/p", {"policy": 'path "auth/*" { capabilities = ["update"] }'})
    await secrets("update", "auth/unix/users/u", {"uid": 7, "policies": "p"})
    with pytest.raises(errors.AccessDenied):
        await registry.delete("web", CallerCredentials(uid=7, gid=7))
    assert (await registry.check(token, "web", "")).client == "c"


@in_trio
async def test_an_export_needs_the_right_to_write_its_policy():
    secrets = await Secrets().init()
    registry = Registry(secrets.core)
    token = await secrets.token(
        rule("*", "create", "read", "update", "sudo") + rule("sys/policies/*", "deny")
    )
    with pytest.raises(errors.AccessDenied):
        await registry.put(EXPORT, None, CallerCredentials(token))
    assert await registry.find("web") is None


@in_trio
async def test_other_tasks_run_while_the_clients_are_listed():
    registry = Registry((await Secrets().init()).core)
    await registry.put(EXPORT, None, ROOT)
    for number in range(40):
        await registry.add("web", f"c{number}", 3600, ROOT)
    turns = 0

    async def count_turns():
        nonlocal turns
        while True:
            await trio.lowlevel.checkpoint()
            turns += 1

    async with trio.open_nursery() as nursery:
        nursery.start_soon(count_turns)
        assert len(await registry.clients()) == 40
        nursery.cancel_scope.cancel()
    assert turns >= 20


@in_trio
async def test_writing_needs_update_unless_the_token_has_the_unedited_policy_of_an_earlier_release():
    secrets = await Secrets().init()
    registry = Registry(secrets.core)
    await registry.put(EXPORT._replace(paths=(ExportPath(b"files/web", True),)), None, ROOT)

    async def writes(*policies):
        auth = (await secrets("update", "auth/token/create", {"policies": list(policies)})).auth
        return (await registry.check(auth["client_token"], "web", "")).stored.export.paths[0].is_writable

    async def store(name, text):
        await secrets("update", f"sys/policies/acl/{name}", {"policy": text})

    assert await writes("export-web")
    for path in ("exports/web", "exports/*"):
        await store("own", rule(path, "read", "update"))
        assert await writes("own")
        await store("own", rule(path, "read"))
        assert not await writes("own")

    generated = (await secrets("read", "sys/policies/acl/export-web")).data["policy"]
    await store("export-web", generated + rule("secret/*"))
    assert await writes("export-web")
    await store("export-web", EARLIER_POLICY)
    assert (await writes("export-web"), await writes("own")) == (True, False)
    await store("export-web", EARLIER_POLICY + rule("secret/*"))
    assert not await writes("export-web")
    await secrets("delete", "sys/policies/acl/export-web")
    assert not await writes("export-web", "own")


@in_trio
async def test_a_narrowed_token_is_not_admitted_by_the_policy_of_its_person():
    at = await Place().start()
    registry = Registry(at.core)
    await registry.put(EXPORT, None, ROOT)
    await at.entity("ann", (at.accessor, "ann"), policies=["export-web"])
    login = (await at.login("ann"))["client_token"]
    narrowed = (await at("update", "auth/token/create", {"policies": "own"}, token=login)).auth
    await registry.check(login, "web", "")
    with pytest.raises(errors.AccessDenied):
        await registry.check(narrowed["client_token"], "web", "")
