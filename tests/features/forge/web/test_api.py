"""The tracker's methods for people: over HTTP with a token, and on the users' socket."""

import json
from base64 import b64decode
from functools import partial
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
import trio
import trio.testing
from starlette.routing import Router

from aspenfs import errors
from aspenfs.control.command import Call
from aspenfs.features.forge.service import tracker_rpc
from aspenfs.features.forge.service.context import ForgeService
from aspenfs.features.forge.service.git.merge import GitMerger
from aspenfs.features.forge.service.host import GitHost
from aspenfs.features.forge.web import api
from aspenfs.host.local_user import MountView
from aspenfs.web.connection import HttpPeer
from tests.support.forge.accounts import Office
from tests.support.forge.teams import ADMIN, MAIN, in_team
from tests.support.secrets.people import believing  # noqa: F401 – a fixture

# Each method with fields that ann may send, in this order.
STEPS = {
    "open_patch": {"source": "topic"},
    "open": {"title": "Issue", "assignees": ["ann"]},
    "edit": {"number": 1, "title": "New"},
    "comment": {"number": 1, "text": "Plain"},
    "label": {"number": 1, "add": ["bug"]},
    "assign": {"number": 1, "add": ["bob"]},
    "open_thread": {"number": 1, "position": "f:1", "text": "Why?"},
    "reply": {"number": 1, "thread": 1, "text": "So."},
    "thread_state": {"number": 1, "thread": 1, "state": "resolved"},
    "review": {"number": 1, "verdict": "request-changes"},
    "dismiss": {"number": 1, "reviewer": "ann"},
    "request_review": {"number": 1, "add": ["bob"]},
    "list": {"kind": "patch"},
    "show": {"number": 1},
    "diff": {"number": 1},
    "threads": {"number": 1},
    "merge": {"number": 1},
    "revert": {"number": 1},
}
READS = ("reflog", "list", "show", "diff", "threads")


async def serve(team, directory):
    at = await Office().start()
    resources = SimpleNamespace(users=None)
    at.service = ForgeService(team.forge, GitHost(directory / "host"), at.people, at.core, resources)
    return at


async def post(at, token, method, /, **fields):
    """The status and the answer. The client has root's uid, which must not count."""
    path, sent = f"/api/v1/tracker/{method}", AsyncMock()
    scope = {
        "type": "http",
        "method": "POST",
        "path": path,
        "raw_path": path.encode(),
        "query_string": b"",
        "headers": [(b"authorization", f"Bearer {token}".encode())] if token else [],
        "state": {"client": SimpleNamespace(peer=HttpPeer(uid=0, gid=0))},
    }
    body = {"type": "http.request", "body": json.dumps(fields).encode()}
    await Router(api.routes(at.service))(scope, AsyncMock(return_value=body), sent)
    head, *parts = (call.args[0] for call in sent.call_args_list)
    return head["status"], json.loads(b"".join(part["body"] for part in parts))


@in_team
async def test_each_method_needs_the_rights_of_the_token_and_of_the_repository(team, tmp_path):
    at, content = await serve(team, tmp_path), b"caf\xe9\n" * 60_000
    team.forge._merger = GitMerger(at.service.host, team.forge.clock)
    head = await team.commit(team.first, files={b"f": content})
    await team.push("refs/heads/topic", head)
    await team.forge.change("r", ADMIN, readers=["ann"], writers=["ann"], admins=["admin", "ann"])
    reader, elsewhere = await at.personal("r", read=["*"]), await at.personal("e", write=["other"])
    missing = 404, {"errors": ["there is no repository 'r' that you may read"], "error": "NotFound"}
    answers = {}
    steps = STEPS | {"rollback": {"ref": "refs/heads/topic", "new": head}, "reflog": {}}
    assert {f"tracker.{method}" for method in (*steps, "waiting")} == tracker_rpc.METHODS.keys()
    for method, fields in steps.items():
        revision, fields = team.store.revision, {"name": "r", **fields}
        assert [await post(at, token, method, **fields) for token in (at.bob, elsewhere)] == [missing] * 2
        assert (await post(at, reader, method, **fields))[0] == (200 if method in READS else 403), method
        assert (await post(at, "", method, **fields))[0] == 403
        assert team.store.revision == revision
        status, answers[method] = await post(at, at.ann, method, **fields)
        assert status == 200, answers[method]
    assert (team.ref(MAIN), {one["author"] for one in answers["show"]["items"]}) == (head, {"ann"})
    assert (
        b"".join(b64decode(one["base64"]) for one in answers["diff"]["items"]).count(b"+caf\xe9\n") == 60_000
    )
    assert [len((await post(at, token, "waiting"))[1]["items"]) for token in (reader, elsewhere)] == [1, 0]

    await team.forge.change("r", ADMIN, readers=["*"])
    for status, cause, method, fields in (
        (403, "not a writer", "label", {"number": 2, "add": ["x"]}),
        (403, "omit --as", "label", {"number": 2, "add": ["x"], "user": "root"}),
        (404, "no method", "policy", {"text": ""}),
        (400, "no field", "show", {"number": 1, "limit": 1}),
        (400, "at most 1000", "list", {"kind": "issue", "limit": 1001}),
        (413, "search", "list", {"kind": "issue", "search": "a " * 1001}),
        (400, "100 names", "open", {"title": "t", "labels": ["a"] * 101}),
        (400, "100 names", "open", {"title": "t", "labels": [{}]}),
    ):
        found = await post(at, at.bob, method, name="r", **fields)
        assert (found[0], cause in found[1]["errors"][0]) == (status, True), found
    for former, status in (("Other", 412), (7, 400)):
        found = await post(at, at.ann, "edit", name="r", number=2, title="t", expected={"title": former})
        assert found[0] == status


def local(at, method, sink=None, uid=54_321, **fields):
    call = Call({"name": "r", **fields}, b"", uid, sink or AsyncMock(), lambda: None, gid=uid)
    return tracker_rpc.tracker_commands(at.service)[f"tracker.{method}"].for_users(call)


@in_team
async def test_a_local_user_acts_only_as_itself_and_not_on_a_read_only_mount(team, tmp_path):
    at = await serve(team, tmp_path)
    await team.forge.change("r", ADMIN, readers=["54321"])
    assert (await local(at, "open", title="Mine"))["author"] == "54321"
    with pytest.raises(errors.NotFound, match="that you may read"):
        await local(at, "show", uid=54_322, number=1)
    with pytest.raises(errors.NotPermitted, match="omit --as"):
        await local(at, "open", title="Root's", user="root")
    at.service.resources.users = MountView(True, None, None, 0)
    with pytest.raises(errors.ReadOnly):
        await local(at, "comment", number=1, text="No")
    assert (await local(at, "show", number=1))["comment_count"] == 0


@in_team
async def test_few_answers_stay_unread_and_not_for_long(team, tmp_path, monkeypatch):
    at, unread = await serve(team, tmp_path), AsyncMock()
    await local(at, "open", title="Mine")

    async def never_read(item):
        await unread(item)
        await trio.sleep_forever()

    async with trio.open_nursery() as nursery:
        for uid, total in ((54_321, 8), (54_322, 16), (54_323, 16)):
            for _ in range(20):
                nursery.start_soon(partial(local, at, "show", never_read, uid, number=1))
            await trio.testing.wait_all_tasks_blocked()
            assert unread.call_count == total
        nursery.cancel_scope.cancel()
    monkeypatch.setattr(tracker_rpc, "ANSWER_S", 0.01)
    with pytest.raises(errors.Overloaded, match="timed out sending"):
        await local(at, "show", never_read, number=1)
