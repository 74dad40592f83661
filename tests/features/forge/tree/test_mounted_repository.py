"""A recent check of read access stands only for the same user, and only until a right changes."""

import os

import pytest

from aspenfs import errors
from aspenfs.features.access.core.identity import index
from aspenfs.features.access.core.policies import denials
from aspenfs.features.forge.core import rows
from aspenfs.state_machine.types import delete, put
from tests.features.forge.paths import Paths, user
from tests.support.forge.teams import ADMIN, ANN, in_team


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


@in_team
async def test_a_reader_edits_no_issue_and_a_former_reader_cannot_use_its_inode(team, tmp_path):
    await team.tracker.open_issue(ANN, "title")
    paths = Paths(team, tmp_path)
    paths.caller = user(71001)
    body = await paths.ino("r/issues/1-title/body.md")
    with pytest.raises(errors.NotPermitted):
        await paths.tree.open(body, os.O_WRONLY, paths.caller)
    await team.forge.change("r", ADMIN, readers=[])
    with pytest.raises(errors.AccessDenied):
        await paths.tree.getattr_by(body, paths.caller)
    with pytest.raises(errors.AccessDenied):
        await paths.tree.open(body, os.O_RDONLY, paths.caller)


@pytest.mark.parametrize(
    ("refused", "call"),
    [
        ("create new/", ("mkdir", "new")),
        ("create empty/", ("rmdir", "empty")),
        ("create new/", ("rename", "empty", "new")),
        ("delete r", ("rename", "r.git", "new.git")),
        ("create new", ("rename", "r.git", "new.git")),
    ],
)
@in_team
async def test_each_name_that_a_call_takes_or_gives_up_needs_its_right(team, tmp_path, refused, call):
    async def permit(caller, operation, path):
        if f"{operation.value} {path}" == refusal:
            raise errors.AccessDenied(refusal)

    refusal = ""
    paths = Paths(team, tmp_path, permit)
    await paths.mkdir("empty")
    refusal = refused
    method, *arguments = call
    with pytest.raises(errors.AccessDenied):
        await getattr(paths, method)(*arguments)
