"""Transfers whose client loses its access after they have begun."""

import base64
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from aspenfs import errors
from aspenfs.features.access.core.identity.index import IdentityIndex
from aspenfs.features.access.service import rechecks
from aspenfs.features.forge.core import pkt_line
from aspenfs.features.forge.core.refs import update
from aspenfs.features.forge.pijul import remote
from aspenfs.features.forge.web import authentication
from aspenfs.features.forge.web.smart.receive_pack import PushQuarantine
from aspenfs.web.connection import HttpPeer
from tests.features.forge.served import Served
from tests.support.forge.packs import commit_of, hex_of, pack_of
from tests.support.forge.teams import ADMIN, MAIN, in_team
from tests.support.secrets.people import rule
from tests.support.waiting import until

PUSH = "/forge/r.git/git-receive-pack"
LOSSES = {
    "revoked": ("sys/leases/revoke-prefix/auth/userpass", {}),
    "disabled": ("identity/entity/name/ann", {"disabled": True}),
    "no policy": ("sys/policy/git", {"policy": rule("forge/*", "read")}),
    "may not change": ("identity/group/name/leads", {"member_entity_ids": []}),
}


async def served_to_ann(team, tmp_path, monkeypatch, **user):
    served = Served(team, tmp_path, monkeypatch)
    secrets = await served.secrets.init()
    served.service.people._identities = IdentityIndex(secrets.store)
    await secrets("update", "sys/policy/git", {"policy": rule("forge/*", "read", "update")})
    await secrets("update", "sys/auth/userpass", {"type": "userpass"})
    await secrets("update", "auth/userpass/users/ann", {"password": "p", "token_policies": "git", **user})
    auth = (await secrets("update", "auth/userpass/login/ann", {"password": "p"})).auth
    await secrets("update", "identity/entity", {"id": auth["entity_id"], "name": "ann"})
    await secrets("update", "identity/group/name/leads", {"member_entity_ids": [auth["entity_id"]]})
    secrets.root_token = auth["client_token"]
    return served


async def push_of(team):
    line = f"{team.first} {await team.commit(team.first)} {MAIN}\0report-status"
    return pkt_line.line(line.encode()) + pkt_line.FLUSH + pack_of()


def before_the_commit(monkeypatch, served, loss):
    plan = update._Attempt.plan

    async def planned(*arguments, **options):
        made = await plan(*arguments, **options)
        await served.secrets("update", *LOSSES[loss])
        return made

    monkeypatch.setattr(update._Attempt, "plan", planned)


@pytest.mark.parametrize("loss", LOSSES)
@in_team
async def test_a_push_is_not_committed_after_its_right_has_ended(team, tmp_path, monkeypatch, loss):
    served, push = await served_to_ann(team, tmp_path, monkeypatch), await push_of(team)
    await team.protect(who=["@leads"])
    before_the_commit(monkeypatch, served, loss)
    assert loss in await served(PUSH, push)
    assert team.ref(MAIN) == team.first


@in_team
async def test_a_push_outlasts_the_last_use_of_its_token(team, tmp_path, monkeypatch):
    served = await served_to_ann(team, tmp_path, monkeypatch, token_num_uses=1)
    assert f"ok {MAIN}" in await served(PUSH, push := await push_of(team))
    assert (await served(PUSH, push)).startswith("401 ")


@in_team
async def test_a_push_by_password_outlasts_the_token_of_its_login(team, tmp_path, monkeypatch):
    served, push = await served_to_ann(team, tmp_path, monkeypatch), await push_of(team)
    served.secrets.root_token, basic = "", base64.b64encode(b"ann:p").decode()
    before_the_commit(monkeypatch, served, "revoked")
    assert f"ok {MAIN}" in await served(PUSH, push, authorization=f"Basic {basic}")


@pytest.mark.parametrize(
    "address",
    [
        PUSH,
        "/forge/r.git/info/refs?service=git-upload-pack",
        "/forge/r/-/archive/main.zip",
        "/forge/r/-/raw/main/f",
    ],
)
@in_team
async def test_a_begun_transfer_ends_with_its_access(team, tmp_path, monkeypatch, address):
    served, push = await served_to_ann(team, tmp_path, monkeypatch), await push_of(team)
    await team.push(MAIN, await team.commit(team.first, files={b"f": b"text"}))
    served.is_stalled, core = True, served.secrets.core

    async def disable():
        await until(lambda: any(tmp_path.rglob("incoming")) if address == PUSH else served.answered.is_set())
        await served.secrets("update", *LOSSES["disabled"])
        await rechecks.recheck(core)
        served.gone.set()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(disable)
        answer = await served(address, push + bytes(2**20) if address == PUSH else None)
        nursery.cancel_scope.cancel()
    assert "disabled" in answer if address == PUSH else answer == "200 [cut]"
    assert not core.sessions


@pytest.mark.parametrize("loss", ["protected", "disabled"])
@in_team
async def test_a_refused_push_leaves_no_pack(team, tmp_path, monkeypatch, loss):
    served = await served_to_ann(team, tmp_path, monkeypatch)
    objects = commit_of(b"x")
    line = f"{'0' * 40} {hex_of(objects[0]).decode()} refs/heads/new\0report-status"
    check_connected = PushQuarantine.check_connected

    async def disable_first(*arguments):
        await served.secrets("update", *LOSSES["disabled"])
        await check_connected(*arguments)

    if loss == "protected":
        await team.protect("refs/heads/new", who=["bob"])
    else:
        monkeypatch.setattr(PushQuarantine, "check_connected", disable_first)
    answer = await served(PUSH, pkt_line.line(line.encode()) + pkt_line.FLUSH + pack_of(*objects))
    assert "ng refs/heads/new" in answer
    assert not team.repository.packs


@pytest.mark.parametrize("line", [b"id main\n", b"state main\n", b"changelist main 0\n"])
@in_team
async def test_a_pijul_session_lists_nothing_after_its_access_has_ended(team, tmp_path, monkeypatch, line):
    served = await served_to_ann(team, tmp_path, monkeypatch)
    repository = await team.forge.create("p", ADMIN, kind="pijul", readers=["@leads"])
    visitor = await authentication.identify(served.service, HttpPeer(), served.secrets.root_token)

    async def read_line(_):
        if session.write.called:
            await served.secrets("update", *LOSSES["may not change"])
        return line if session.write.call_count < 2 else b""

    session = Mock(read_line=read_line, write=AsyncMock())
    with pytest.raises(errors.NotPermitted, match="any more"):
        await remote.converse(session, visitor, repository)
    assert session.write.call_count == 1


@in_team
async def test_a_stranger_who_would_change_a_repository_is_asked_for_a_token(team, tmp_path, monkeypatch):
    served = await served_to_ann(team, tmp_path, monkeypatch)
    stranger = await authentication.identify(served.service, HttpPeer(), None)
    with pytest.raises(errors.AccessDenied, match="a token is required"):  # git prompts only after a 401
        stranger.changer(team.repository)
