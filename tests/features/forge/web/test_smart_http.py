"""The forge's pages, git's HTTP and control methods in one process: limits, refusals, a failing git."""

from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from aspenfs import errors
from aspenfs.control.command import Call
from aspenfs.features.access.core.tokens.token_rows import Token
from aspenfs.features.forge.core import pkt_line
from aspenfs.features.forge.core.history import GitHistory
from aspenfs.features.forge.core.objects.pack_format import BLOB
from aspenfs.features.forge.service import mirrors
from aspenfs.features.forge.service.git.repository_cache import RepositoryCache
from aspenfs.features.forge.service.rpc import forge_commands
from aspenfs.features.forge.web.smart.exchange import HttpExchange
from aspenfs.features.forge.web.smart.router import routes
from aspenfs.web.connection import HttpConnection, HttpPeer
from aspenfs.web.connection_limits import ConnectionLimiter
from aspenfs.web.worker import Worker
from tests.features.forge.paths import Paths
from tests.features.forge.served import Served
from tests.support.forge.packs import entry, pack_of
from tests.support.forge.teams import ADMIN, MAIN, Team, in_team
from tests.support.waiting import trio_pause


def raising(failure: Any) -> Any:
    async def fail(*arguments: Any, **options: Any) -> None:
        raise failure

    return fail


async def cut_output(*arguments: Any, **options: Any) -> Any:
    return SimpleNamespace(cut=True)


@pytest.mark.parametrize(
    ("address", "body", "changed", "code", "printed"),
    [
        ("/forge/empty/-/log", None, {}, 200, "empty"),
        ("/forge/r/-/patches/1/changes?raw=1", None, {}, 200, "+proposed"),
        ("/forge/r/-/patches/1/changes?revision=9", None, {}, 404, "no revision 9"),
        ("/forge/r/-/patches/1", b"action=other", {}, 400, "unknown form"),
        ("/cluster/more", None, {}, 404, "error.html"),
        ("/forge/r.git/info/refs", None, {}, 403, "smart protocol"),
        ("/forge", None, {"features.forge.web.pages.section.ROWS": 1}, 200, "'has_more': True"),
        ("/forge/r/-/tree/main/f", None,
         {"features.forge.web.pages.files.SHOWN_LINES_MAX": 1}, 200, "'content': None"),
        ("/forge/r/-/blame/main/f", None,
         {"features.forge.core.history.OUTPUT_BYTES_MAX": 1}, 413, "too large to blame"),
        ("/forge/r/-/blame/main/f", None,
         {"features.forge.core.history.GitHistory._blame": cut_output}, 413, "(limit 16777216 bytes"),
        ("/forge/r/-/patches/1/changes?raw=1", None,
         {"features.forge.core.history.GitHistory.diff": cut_output}, 413, "(limit 16777216 bytes)"),
        ("/forge/r/-/patches/1", b"body=long", {"features.site.web.site.FORM_BYTES_MAX": 1}, 413, "shorten"),
        ("/forge/r/-/patches/1/changes", None,
         {"features.forge.core.history.GitHistory.diff": raising(errors.NotSupported("no git"))},
         200, "'failure': 'no git'"),
        ("/forge/r/-/patches/1", b"body=my+text",
         {"features.site.web.renderers.RendererPool.render": raising(errors.Overloaded())}, 503, "my text"),
    ],
)  # fmt: skip
@in_team
async def test_a_rare_request_gets_its_status_and_cause(
    team: Team,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    address: Any,
    body: Any,
    changed: Any,
    code: int,
    printed: str,
) -> None:
    served = Served(team, tmp_path, monkeypatch)
    await served.secrets.init()
    await team.forge.create("empty", ADMIN)
    await team.propose(files={b"g": b"proposed\n"})
    await team.push(MAIN, await team.commit(team.first, files={b"f": b"one\ntwo\n"}))
    for name, value in changed.items():
        monkeypatch.setattr(f"aspenfs.{name}", value)
    answer = await served(address, body)
    assert answer.startswith(f"{code} "), answer
    assert printed in answer


@in_team
async def test_a_former_name_leads_readers_to_the_repository_until_it_is_taken(
    team: Team, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    served, forge = Served(team, tmp_path, monkeypatch), team.forge
    await served.secrets.init()
    await forge.rename("r", "between", ADMIN)
    await forge.rename("between", "team/hidden", ADMIN)
    refs = "/forge/r.git/info/refs?service=git-receive-pack"
    assert team.first in await served(refs)
    push = pkt_line.line(f"{'0' * 40} {team.first} refs/heads/b\0report-status side-band-64k".encode())
    answer = await served("/forge/r.git/git-receive-pack", push + pkt_line.FLUSH + pack_of())
    assert "now called team/hidden" in answer
    assert "ok refs/heads/b" in answer
    assert (await served("/forge/between/-/log/main/a%20b?page=2")).startswith("307 ")
    assert served.headers[b"location"] == b"/forge/team/hidden/-/log/main/a%20b?page=2"

    root = served.secrets.root_token
    made = await served.secrets.core.opened().tokens.create(
        Token(accessor="", policies=(), path="auth/token/create", created_ns=0)
    )
    served.secrets.root_token = made.auth["client_token"]
    for address in (refs, "/forge/r"):
        answer = await served(address)
        assert answer.startswith("404 ")
        assert "hidden" not in answer
    served.secrets.root_token = root

    await forge.create("r", ADMIN)
    assert team.first not in await served(refs)
    await forge.delete("r", ADMIN)
    assert (await served(refs)).startswith("404 ")
    await forge.delete("team/hidden", ADMIN)
    assert not team.store.range(b"g/", b"g0")


@in_team
async def test_only_the_log_has_the_text_of_a_bug(
    team: Team, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(GitHistory, "log", raising(KeyError("private")))
    served = Served(team, tmp_path, monkeypatch)
    await served.secrets.init()
    answer = await served("/forge/r/-/log")
    assert answer.startswith("500 ")
    assert "private" not in answer
    assert "private" in caplog.text


@in_team
async def test_a_failed_download_does_not_pass_for_a_whole_one(
    team: Team, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def opened(*_: Any) -> Any:
        async def read(offset: int, size: int) -> Any:
            if offset:
                raise errors.Unavailable("no node has the chunk")
            return bytes(size)

        return SimpleNamespace(size=1 << 30, read=read)

    await team.push(MAIN, await team.commit(team.first, files={b"f": b"x"}))
    monkeypatch.setattr(GitHistory, "open", opened)
    served = Served(team, tmp_path, monkeypatch)
    await served.secrets.init()
    assert (await served("/forge/r/-/raw/main/f")).endswith("[cut]")


@in_team
async def test_the_root_token_reads_a_private_repository_once_there_are_tokens(
    team: Team, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    served = Served(team, tmp_path, monkeypatch)
    await team.forge.change("r", ADMIN, readers=[])
    assert "aspen secrets init" in await served("/forge/r", authorization="Bearer any")
    await served.secrets.init()
    assert (await served("/forge/r")).startswith("200 ")


@in_team
async def test_a_fetch_that_wants_nothing_gets_an_empty_answer(
    team: Team, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert await Served(team, tmp_path, monkeypatch)("/forge/r.git/git-upload-pack", pkt_line.FLUSH) == "200 "


@pytest.mark.parametrize(
    ("name", "value", "cause"),
    [
        ("receive_pack.PACK_BYTES_MAX", 1, "push older commits first"),
        ("receive_pack.change_refs", raising(errors.OutcomeUnknown("no leader")), "`git ls-remote` shows"),
    ],
)
@in_team
async def test_a_failed_push_says_what_to_do(
    team: Team, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, value: Any, cause: str
) -> None:
    monkeypatch.setattr(f"aspenfs.features.forge.web.smart.{name}", value)
    command = pkt_line.line(f"{'0' * 40} {team.first} refs/heads/new\0report-status".encode())
    served = Served(team, tmp_path, monkeypatch)
    assert cause in await served("/forge/r.git/git-receive-pack", command + pkt_line.FLUSH + pack_of())
    assert not team.ref("refs/heads/new")


@pytest.mark.parametrize(
    ("method", "uid", "cause"),
    [
        ("show", 54_321, "not a reader"),
        ("gc", 54_322, "not an admin"),
        ("mirror", 54_322, "rights of the daemon"),
        ("mirror", 0, "update it there"),
    ],
)
@in_team
async def test_a_command_needs_its_role_and_its_host(
    team: Team, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, method: str, uid: int, cause: str
) -> None:
    await team.forge.change("r", ADMIN, readers=["54322"])
    await mirrors.save(team.repository, mirrors.Mirror(str(tmp_path), team.store.node_id + 1))
    command = forge_commands(Served(team, tmp_path, monkeypatch).service)[f"forge.{method}"]
    with pytest.raises(errors.AspenError, match=cause):
        await command.handler(Call({"name": "r"}, b"", uid, raising(AssertionError()), lambda: None))


@in_team
async def test_output_of_git_that_was_cut_or_failed_is_not_shown(
    team: Team, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    served, output = Served(team, tmp_path, monkeypatch), Mock(code=0, cut=True, stdout=b"", stderr="")
    await served.secrets.init()
    head = await team.propose(files={b"f": b"cut"})
    monkeypatch.setattr(RepositoryCache, "session", lambda *_: nullcontext(AsyncMock(return_value=output)))
    for page in (f"commit/{head}?raw=1", f"blame/{head}/f"):
        assert (await served(f"/forge/r/-/{page}")).startswith("413 ")
    with pytest.raises(errors.TooLarge):
        await Paths(team, tmp_path).read(f"r/commits/{head}/diff")


@in_team
async def test_a_download_ends_when_its_client_is_gone(
    team: Team, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    served = Served(team, tmp_path, monkeypatch)
    await served.secrets.init()
    await team.push(MAIN, await team.commit(team.first, files={b"f": b"x" * 1_000}))
    monkeypatch.setattr("aspenfs.features.forge.web.pages.files.PIECE_BYTES", 1)
    served.gone.set()
    assert (await served("/forge/r/-/raw/main/f")).endswith("[cut]")


@in_team
async def test_a_failing_git_gives_no_list_of_refs_or_commits(
    team: Team, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    served, head = Served(team, tmp_path, monkeypatch), await team.propose()
    await served.secrets.init()
    (tmp_path / "git").write_text(
        "#!/bin/sh\ncase $* in *merge-base*) exit 1;; esac\nprintf half; exit 128\n"
    )
    (tmp_path / "git").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert (await served("/forge/r.git/info/refs?service=git-upload-pack")).endswith("half[cut]")
    assert "rev-list failed" in await served(f"/forge/r/-/compare?to={head}")


def push_of(team: Team, pack: bytes) -> bytes:
    command = f"{'0' * 40} {team.first} refs/heads/new\0report-status side-band-64k"
    return pkt_line.line(command.encode()) + pkt_line.FLUSH + pack


@in_team
async def test_a_slow_push_keeps_its_connection_alive(
    team: Team, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("aspenfs.features.forge.web.smart.receive_pack.KEEPALIVE_S", 0.01)
    served = Served(team, tmp_path, monkeypatch)
    team.store.overtaking = served.answered.wait
    with trio.fail_after(60):
        answer = await served("/forge/r.git/git-receive-pack", push_of(team, pack_of()))
    assert answer.startswith("200 0005\1")
    assert "ok refs/heads/new" in answer


@pytest.mark.parametrize(("service", "cause"), [("receive", "ok refs/heads/new"), ("upload", "paused")])
@in_team
async def test_only_a_push_may_be_silent_for_long(
    team: Team, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, service: str, cause: str
) -> None:
    served, (near, far) = Served(team, tmp_path, monkeypatch), trio.socket.socketpair()
    client, answer = trio.SocketStream(near), b""
    body = push_of(team, pack_of())
    head = f"POST /forge/r.git/git-{service}-pack HTTP/1.1\r\nHost: h\r\nContent-Length: {len(body)}\r\n"
    is_reading, read = trio.Event(), HttpExchange.read

    async def note_read(exchange: HttpExchange, size: int) -> bytes:
        is_reading.set()
        return await read(exchange, size)

    monkeypatch.setattr(HttpExchange, "read", note_read)
    monkeypatch.setattr("aspenfs.web.worker.HTTP_PAUSE_S", 0.01)
    async with client, trio.open_nursery() as nursery:
        worker = Worker(routes(served.service))
        accepted = HttpConnection(trio.SocketStream(far), HttpPeer(uid=0, gid=0))
        nursery.start_soon(worker.serve, accepted, ConnectionLimiter("unix", 1))
        await client.send_all(f"{head}Connection: close\r\n\r\n".encode() + body[:-10])
        await is_reading.wait()
        if service == "receive":
            await trio_pause(0.3)  # thirty times the pause of other requests
            await client.send_all(body[-10:])
        async for piece in client:
            answer += piece
        await client.send_eof()
    assert cause.encode() in answer


@in_team
async def test_a_push_of_a_huge_object_is_refused(
    team: Team, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    body = push_of(team, pack_of(entry(BLOB, b"", size=2 << 30)))
    assert "keep large files in files/" in await Served(team, tmp_path, monkeypatch)(
        "/forge/r.git/git-receive-pack", body
    )
    assert not team.ref("refs/heads/new")


@in_team
async def test_the_user_of_the_daemon_mirrors_only_as_an_admin(
    team: Team, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("aspenfs.features.forge.service.rpc.os", SimpleNamespace(geteuid=lambda: 54_321))
    command = forge_commands(Served(team, tmp_path, monkeypatch).service)["forge.mirror"]
    with pytest.raises(errors.NotPermitted, match="not an admin"):
        await command.handler(Call({"name": "r"}, b"", 54_321, raising(AssertionError()), lambda: None))
