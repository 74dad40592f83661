"""A recent check of read access stands only for the same user, and only until a right changes."""

from aspenfs import errors
from aspenfs.access.core.identity import index
from aspenfs.access.core.policies import denials
from aspenfs.features.forge.core import rows
from aspenfs.state_machine.types import delete, put
from tests.features.forge.paths import Paths, user
from tests.support.forge.teams import in_team


@in_team
async def test_a_recent_admission_helps_no_other_user_and_no_former_reader(team, tmp_path, monkeypatch):
    monkeypatch.setattr("aspenfs.features.forge.tree.mounted_repository.REPEATED_NS", 10**15)
    paths, forge = Paths(team, tmp_path), team.forge
    root = paths.tree.people.who(0)
    shared = await forge.create("shared", root, readers=["71001"])
    closed = await forge.create("closed", root, readers=["root"])

    async def may_read(uid, name):
        paths.caller = user(uid)
        try:
            return bool(await paths.read(f"{name}.git/HEAD"))
        except errors.AccessDenied:
            return False

    assert await may_read(71001, "shared")
    assert not await may_read(71002, "shared")
    assert not await may_read(71001, "closed")
    settings = forge.store.get(rows.SETTINGS + closed.id).value.replace(b"closed", b"shared")
    await forge.store.txn([], [put(rows.SETTINGS + shared.id, settings)])
    assert not await may_read(71001, "shared")


@in_team
async def test_only_settings_identities_and_denials_end_a_recent_admission(team, tmp_path):
    recent, store = Paths(team, tmp_path).tree._recent, team.forge.store
    ending = rows.SETTINGS + b"id", index.ROWS + b"changed", denials.ROWS
    for key in (*ending, b"k/key", rows.REF + b"id"):
        recent.keep("user", 1, store.revision)
        await store.txn([], [put(key, b"")])
        assert (recent.get("user") is None) == (key in ending)
        await store.txn([], [delete(key)])
