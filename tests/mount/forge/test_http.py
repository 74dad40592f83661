"""Stock git over HTTPS and over the daemon's socket, with real tokens."""

import base64
import gzip
import json
import os
import pwd
from collections.abc import Iterator
from contextlib import closing
from http.client import IncompleteRead
from pathlib import Path
from typing import Any

import pytest
import requests

from aspenfs.features.forge.core.formats import FORMATS, SHA1
from aspenfs.features.forge.core.pkt_line import FLUSH, line
from tests.support.forge.gits import commit, git, make, run
from tests.support.forge.sequences import first_difference, serving
from tests.support.mount.clusters import Cluster
from tests.support.mount.mounting import Mount
from tests.support.mount.networks import ProxyNetwork
from tests.support.mount.smart_http import EVERYTHING, Server
from tests.support.sizes import sized
from tests.support.waiting import DEADLINE_S, wait_for
from tests.support.web.self_signed import make as make_certificate

FETCH, PUSH = ".git/info/refs?service=git-upload-pack", ".git/info/refs?service=git-receive-pack"
PROTECTED = [{"refs": "refs/heads/main", "fast_forward": True}]


@pytest.fixture(scope="module")
def shared() -> Iterator[tuple[Server, str]]:
    with closing(Mount(deadline_s=280)) as mount:
        server = Server(mount)
        mount.start(server.options)
        yield server, server.init_secrets()


@pytest.fixture
def server(shared: tuple[Server, str]) -> Iterator[Server]:
    mount = shared[0].mount
    mount.extend()
    yield shared[0]
    mount.rest()
    mount.assert_healthy()


@pytest.fixture
def ann(server: Server) -> str:
    return server.token("ann")


@pytest.fixture
def work(tmp_path: Path) -> Path:
    return make(tmp_path / "work", 3)


def refs(server: Server, url: str) -> dict[str, str]:
    printed = server.git(server.mount.base, "ls-remote", "--refs", url)
    return {name: value for value, name in map(str.split, printed.splitlines())}


# --- clone, fetch and push ---


@pytest.mark.parametrize("way", ["version 0", "version 2", "socket"])
def test_whole_shallow_and_partial_clones_fetch_and_push(
    server: Server, ann: str, work: Path, way: str
) -> None:
    name, top = server.create(), work.parent
    url = f"aspen://{name}" if way == "socket" else server.url(name, ann)

    def do(directory: Path, *arguments: str) -> str:
        return server.git(directory, "-c", f"protocol.version={0 if way == 'version 0' else 2}", *arguments)

    assert "empty repository" in do(top, "clone", url.removesuffix(".git"), "whole")
    text = os.urandom(20_000).hex()
    commit(work, "long", text)
    git(work, "tag", "-m", "one", "v1")
    do(work, "push", url, "main", "v1", "main:refs/heads/caf\udce9")
    do(top, "clone", "--depth=1", url, "shallow")
    assert git(top / "shallow", "rev-list", "--count", "HEAD") == "1"
    tip = commit(top / "shallow", "long", text + "more")
    assert "(delta 1)" in do(top / "shallow", "push", "--progress", "-o", "ci.skip")  # a thin pack
    do(top / "shallow", "fetch", "--unshallow")
    assert git(top / "shallow", "rev-list", "--count", "HEAD") == "5"
    do(top, "clone", "--filter=blob:none", url, "partial")
    assert "?" in git(top / "partial", "rev-list", "--objects", "--missing=print", "HEAD")
    assert do(top / "partial", "show", "v1:long") == text
    do(work, "pull", "--ff-only", url, "main")
    assert git(work, "rev-parse", "HEAD") == tip
    do(work, "push", url, ":refs/heads/caf\udce9")
    assert refs(server, url).keys() == {"refs/heads/main", "refs/tags/v1"}
    assert "failed" not in (server.mount.state / "daemon.log").read_text()[server.mount.log_seen :]
    git(server.mount.mountpoint / f"forge/{name}.git", "fsck", "--full")


def test_each_ref_gets_its_reason_and_an_atomic_push_changes_all_or_none(
    server: Server, ann: str, work: Path
) -> None:
    url = server.url(server.create(rules=[*PROTECTED, {"refs": "refs/tags/*", "who": ["bob"]}]), ann)
    server.git(work, "push", url, "main")
    for bad, cause in (("+main~:main", "fast-forwarded"), ("main:refs/tags/v", "ann may not change")):
        assert cause in server.git(work, "push", "--atomic", url, bad, "main:side", fails=True)
        assert "refs/heads/side" not in refs(server, url)
        assert cause in server.git(work, "push", url, bad, "main:side", fails=True)
        assert refs(server, url).keys() == {"refs/heads/main", "refs/heads/side"}
        server.git(work, "push", url, ":side")
    assert "default branch" in server.git(work, "push", url, ":main", fails=True)


def test_many_refs(server: Server, ann: str, work: Path) -> None:
    url = server.url(server.create(), ann)
    many = [f"main:refs/heads/a/b{number}" for number in range(350)]
    assert "more than 100 refs" in server.git(work, "push", "--atomic", url, *many, fails=True)
    server.git(work, "push", "--atomic", url, *many[:100])
    server.git(work, "push", url, *many)
    assert len(refs(server, url)) == 350


def test_a_shallow_clone_cannot_push_a_history_with_a_hole(server: Server, ann: str, work: Path) -> None:
    name = server.create()
    git(work, "clone", "--depth=1", f"file://{work}", "cut")
    assert "--unshallow" in server.git(work / "cut", "push", server.url(name, ann), "main", fails=True)
    assert not server.call("forge.show", name=name)["packs"]


def test_a_contributor_is_told_the_number_of_the_patch(server: Server, ann: str, work: Path) -> None:
    name = server.create(contributors=["*"])
    server.git(work, "push", server.url(name, ann), "main~:refs/heads/main")
    url = server.url(name, server.token("bob"))
    assert "refs/for/" in server.git(work, "push", url, "main", fails=True)
    assert server.call("forge.show", name=name)["packs"] == 1
    nobody = server.url(name, server.token(""))
    assert "has no owner" in server.git(work, "push", nobody, "main:refs/for/main", fails=True)
    assert f"/forge/{name}/-/patches/1" in server.git(work, "push", url, "main:refs/for/main")
    git(work, "reset", "--hard", "main~")
    tip = commit(work, "other", "text")
    assert "patch 1 updated" in server.git(work, "push", "-o", "patch=1", url, "main:refs/for/main")
    assert "patch 1 merged" in server.git(work, "push", "--mirror", server.url(name, ann))
    assert refs(server, url)["refs/patches/1/head"] == tip


def test_a_mirror_is_pushed_back_and_options_for_other_servers_are_ignored(
    server: Server, ann: str, work: Path
) -> None:
    url = server.url(server.create(), ann)
    server.git(work, "push", url, "main~:refs/heads/main")
    printed = server.git(work, "push", "-o", "ci.skip", url, "main:refs/for/main")
    assert all(text in printed for text in ("patch 1 opened", "ignored push options: ci.skip"))
    before = refs(server, url)
    server.git(work, "clone", "--mirror", url, "mirror")
    server.git(work / "mirror", "push", "--mirror", "--atomic")
    assert "belongs to a patch" in server.git(work, "push", url, "main~:refs/patches/1/head", fails=True)
    assert refs(server, url) == before


def test_every_kind_of_ref_arrives_as_by_path(server: Server, ann: str, work: Path) -> None:
    git(work, "tag", "-m", "of a tree", "tree", "main^{tree}")
    git(work, "tag", "-m", "of a tag", "nested", "tree")
    blob = git(work, "hash-object", "-w", "--stdin", stdin=b"a key")
    others = ("notes/commits", "pull/1/head", f"replace/{'1' * 40}", "heads/alias", "heads/dangling")
    pushed = ["tree", "nested", f"{blob}:refs/tags/key", *(f"main:refs/{name}" for name in others)]
    found = []
    for is_http in (False, True):
        name = server.create()
        bare, url = server.mount.mountpoint / f"forge/{name}.git", server.url(name, ann)
        git(work, "push", str(bare), "main~:refs/heads/main")
        git(bare, "symbolic-ref", "refs/heads/alias", "refs/heads/main")
        git(bare, "symbolic-ref", "refs/heads/dangling", "refs/heads/new")
        server.git(work, "push", url if is_http else str(bare), *pushed)
        found.append(server.git(work, "ls-remote", "--symref", url))
    assert found[0] == found[1]
    tip = commit(work, "f", "more")
    assert "another value" in server.git(work, "push", url, "main", "+main~2:alias", fails=True)
    server.git(work, "push", url, "+main~:main", "+main~:alias")
    server.git(work, "push", url, "main", ":alias")
    assert (refs(server, url).get("refs/heads/alias"), refs(server, url)["refs/heads/main"]) == (None, tip)


def test_a_first_push_says_what_became_of_the_default_branch(server: Server, ann: str, work: Path) -> None:
    url = server.url(server.create(), ann)
    assert "default branch is now master" in server.git(work, "push", url, "main:dev", "main:master")
    server.git(work, "clone", url, "clone")
    assert (work / "clone/f").exists()
    chosen = server.url(server.create(branch="trunk"), ann)
    assert "default branch trunk does not exist" in server.git(work, "push", chosen, "main")


def test_pages_show_the_newest_tag_and_name_text_that_is_not_utf_8(
    server: Server, ann: str, work: Path
) -> None:
    name = server.create()
    (work / "README").write_bytes("\u041f\u0440\u0438\u0432\u0435\u0442\n".encode("cp1251"))
    commit(work, "f", "caf\u00e9\n")
    server.git(work, "push", server.url(name, ann), "main", *(f"main:refs/tags/v{n}" for n in range(60)))
    for page in ("", "/-/tags"):
        assert "/tree/v59" in server.ask(name + page, ann)[1]
    for page, count in (("", 1), ("/-/tree/main/README", 1), ("/-/commit/main", 1), ("/-/tree/main/f", 0)):
        assert server.ask(name + page, ann)[1].count("not UTF-8") == count, page


def test_a_large_pack_goes_both_ways_and_a_client_that_leaves_frees_its_copy(
    server: Server, ann: str, work: Path
) -> None:
    name = server.create()
    (work / "large").write_bytes(os.urandom(sized(40, long=101) << 20))  # above HTTP_BODIES_BYTES_MAX
    git(work, "config", "core.compression", "0")
    tip = commit(work, "f", "large")
    server.git(work, "push", server.url(name, ann), "main")
    server.git(work, "clone", "--bare", server.url(name, ann), "back")
    assert git(work / "back", "rev-parse", "main") == tip
    with closing(server.connect()) as connection:
        body = line(f"want {tip}\n".encode()) + FLUSH + line(b"done\n")
        connection.request("POST", f"/forge/{name}.git/git-upload-pack", body, {"X-Vault-Token": ann})
        with connection.getresponse() as answer:
            assert b"PACK" in answer.read(100)
            assert list(server.mount.state.glob("forge/copy-*"))  # git waits for this reader
    assert wait_for(lambda: not list(server.mount.state.glob("forge/copy-*")), 60)


def test_broken_requests_are_refused_with_their_cause(server: Server, ann: str, work: Path) -> None:
    name, zipped = server.create(), {"Content-Encoding": "gzip"}
    push, fetch = f"{name}.git/git-receive-pack", f"{name}.git/git-upload-pack"
    tip = git(work, "rev-parse", "main").encode()
    command = line(b"%b %b refs/heads/main\0report-status" % (SHA1.no_object, tip))
    pack = run(work, "git", "pack-objects", "-q", "--stdout", "--revs", stdin=b"main\n").stdout
    only_commit = run(work, "git", "pack-objects", "-q", "--stdout", stdin=tip + b"\n").stdout
    head = command + FLUSH
    for path, body, headers, cause in (
        (push, b"nonsense", {}, "malformed git request"),
        (push, command + head, {}, "twice"),
        (push, head, {}, "pack of the push is missing"),
        (push, head + pack[:-30], {}, "was not stored"),
        (push, head + only_commit, {}, "objects are missing"),
        (push, head.replace(b"heads/main", b"heads/../x") + pack, {}, "invalid ref name"),
        (push, head + pack, {"Origin": "https://example.org"}, "web pages"),
        (push, head + pack, zipped, "not valid gzip"),
        (push, gzip.compress(head + pack)[:-20], zipped, "gzip stream is truncated"),
        (fetch, gzip.compress(bytes(11 << 20)), zipped, "ERR the request is too large"),
        (fetch, b"nonsense", {}, "ERR git upload-pack"),
    ):
        assert cause in server.ask(path, ann, body, headers)[1]
    assert not server.call("forge.show", name=name)["packs"]
    with pytest.raises(IncompleteRead):  # git fails after its first byte
        server.ask(fetch, ann, line(b"want %b\n" % tip) + FLUSH + line(b"done\n"))
    assert "ok refs/heads/main" in server.ask(push, ann, gzip.compress(head + pack), zipped)[1]
    assert "fetch first" in server.ask(push, ann, head + pack)[1]


def test_a_file_with_the_name_of_a_route_keeps_its_page(server: Server, ann: str, work: Path) -> None:
    name = server.create()
    (work / "odd.git/info").mkdir(parents=True)
    commit(work, "odd.git/info/refs", "text")
    server.git(work, "push", server.url(name, ann), "main")
    assert server.ask(f"{name}/-/raw/main/odd.git/info/refs", ann) == (200, "text")


# --- who may ---


def test_only_the_reader_anonymous_opens_a_repository_without_a_token(server: Server) -> None:
    usual, public = (
        server.create(readers=["*"]),
        server.create(readers=["anonymous"], writers=["*", "anonymous"]),
    )
    assert server.ask(usual + FETCH)[0] == 401
    assert server.ask(usual + FETCH) == server.ask("missing" + FETCH)
    assert server.ask(public + FETCH)[0] == 200
    assert server.ask(public + PUSH)[0] == 401
    assert server.ask(f"{public}.git/git-receive-pack", body=FLUSH)[0] == 401
    assert server.ask(public + FETCH, headers={"Authorization": "Basic ?"})[0] == 401


def test_the_policy_and_the_repository_must_both_allow(server: Server, ann: str) -> None:
    one, other = server.create(readers=["bob"]), server.create(writers=["@policy:shared"])
    narrow = server.token("ann", f'path "forge/{one}" {{ capabilities = ["read"] }}')
    for token, name, statuses in (
        (ann, one, [200, 200]),
        (narrow, one, [200, 403]),
        (narrow, other, [404, 404]),
        (server.token("bob"), one, [200, 403]),
        (server.token("eve"), one, [404, 404]),
        (server.token(""), other, [200, 200]),
    ):
        assert [server.ask(name + path, token)[0] for path in (FETCH, PUSH)] == statuses


def test_the_maker_of_a_token_gains_no_other_name(server: Server) -> None:
    name = server.create(writers=["root", "1234", "@staff", "zoe"])
    server.write("auth/unix/users/second-name", uid=pwd.getpwnam("daemon").pw_uid)
    for alias in ("", "root", "ROOT", "1234", "@staff", "second-name"):
        token = server.token(alias, display_name="zoe", meta={"user": "zoe"})
        assert server.ask(name + PUSH, token)[1].startswith(f"{name}: token ")
    assert server.ask(name + PUSH, server.token("Bob"))[1].startswith(f"{name}: bob is")
    assert server.ask(server.create(writers=["@daemon"]) + PUSH, server.token("daemon"))[0] == 200


def test_the_command_makes_a_token_that_is_logged_by_its_accessor(server: Server, work: Path) -> None:
    name = server.create()
    made = json.loads(server.mount.aspen("forge", "token", "ann", "--write=team/*", "--read", name, "--json"))
    server.git(work, "push", server.url(name, made["token"]), "main")
    reflog = server.mount.aspen("forge", "reflog", name, "--json").decode()
    assert made["accessor"] in reflog
    assert made["token"] not in reflog
    server.write("auth/token/revoke-accessor", accessor=made["accessor"])
    assert "revoked" in server.git(work, "ls-remote", server.url(name, made["token"]), fails=True)


def test_a_password_logs_in_once_and_ends_with_its_change_or_a_lockout(server: Server) -> None:
    def status(password: str) -> int:
        basic = base64.b64encode(f"Cy:{password}".encode()).decode()
        return server.ask(name + FETCH, headers={"Authorization": f"Basic {basic}"})[0]

    def tokens() -> int:
        return len(
            server.call("secrets.request", operation="list", path="auth/token/accessors")["data"]["keys"]
        )

    name, chosen = server.create(readers=["*"]), server.token("bob", id="chosen")
    server.write("sys/policies/acl/forge", policy=EVERYTHING)
    server.write(
        "sys/auth/userpass", type="userpass", config={"user_lockout_config": {"lockout_threshold": 2}}
    )
    server.write("auth/userpass/users/cy", password="first", policies="forge")
    before = tokens()
    assert refs(server, server.url(name, "first").replace("git:", "cy:")) == {}
    assert (status("first"), tokens()) == (200, before + 1)
    assert [status(one) for one in ("hvs.ended", "hvs.ended", "first")] == [401, 401, 200]
    server.write("auth/userpass/users/cy/password", password="second")
    assert [status(one) for one in ("first", chosen, "second")] == [401, 200, 200]
    assert [status(one) for one in ("guess", "guess", "second")] == [401, 401, 401]
    server.call("secrets.request", operation="delete", path="sys/auth/userpass", data={})


def test_a_client_certificate_logs_in_and_an_unknown_one_does_not_disturb_git(
    server: Server, ann: str, work: Path
) -> None:
    own, other = work.parent / "own", work.parent / "other"
    for path in own, other:
        make_certificate(path, path.name)

    def login(path: Path | None) -> Any:
        files = path and (f"{path}.crt", f"{path}.key")
        url = f"https://localhost:{server.port}/v1/auth/cert/login"
        return requests.post(url, verify=server.certificate, cert=files, timeout=DEADLINE_S)

    server.write("sys/auth/cert", type="cert")
    server.write("auth/cert/certs/own", certificate=own.with_suffix(".crt").read_text())
    assert login(own).json()["auth"]["metadata"]["common_name"] == "own"
    assert login(other).status_code == 400
    assert login(None).headers["connection"] == "close"  # the next connection may be asked for one
    url = server.url(server.create(), ann)
    commit(work, "long", os.urandom(200_000).hex())
    server.git(work, "-c", f"http.sslCert={other}.crt", "-c", f"http.sslKey={other}.key", "push", url, "main")
    server.git(work.parent, "clone", url, "copy")
    server.call("secrets.request", operation="delete", path="sys/auth/cert", data={})


def test_sealed_secrets_are_named_as_the_cause(
    shared: tuple[Server, str], server: Server, ann: str, tmp_path: Path
) -> None:
    name = server.create()
    server.write("sys/seal")
    try:
        assert "aspen secrets unseal" in server.git(tmp_path, "ls-remote", server.url(name, ann), fails=True)
        server.git(tmp_path, "ls-remote", f"aspen://{name}")
    finally:
        server.write("sys/unseal", key=shared[1])


def test_a_ci_system_reports_the_check_that_a_branch_requires(server: Server, ann: str, work: Path) -> None:
    name = server.create(
        reporters=["ci"], writers=["*"], rules=[{"refs": "refs/heads/main", "checks": ["unit"]}]
    )
    url, path = server.url(name, ann), f"{name}.git/checks/{git(work, 'rev-parse', 'main')}"
    ci = server.mount.aspen("forge", "token", "ci", "--checks", name).decode().strip()
    server.git(work, "push", url, "main:side")
    assert "unit" in server.git(work, "push", url, "main", fails=True)
    good = b'{"name": "unit", "state": "success"}'
    reader = server.token("ci", 'path "forge/*" { capabilities = ["read"] }')
    assert [server.ask(path, token, good)[0] for token in ("", ann, reader, ci)] == [401, 403, 403, 201]
    for bad in (b"{}", b"[", b'{"name": 1}', good.replace(b"success", b"fine"), good[:-1] + b', "x": ""}'):
        assert server.ask(path, ci, bad)[0] == 400
    assert [one["author"] for one in json.loads(server.ask(path, ann)[1])["checks"]] == ["ci"]
    assert server.ask(name + PUSH, ci)[0] == 403
    server.git(work, "push", url, "main")


# --- other hosts ---


def test_the_remote_helper_names_what_is_missing(server: Server, tmp_path: Path) -> None:
    assert "no repository 'missing'" in server.git(tmp_path, "clone", "aspen://missing", fails=True)
    path = server.mount.environment["PATH"]
    done = run(tmp_path, "git", "clone", "aspen://r", PATH=path, ASPEN_STATE_DIR=str(server.mount.base))
    assert b"cannot reach a daemon" in done.stdout


@pytest.fixture(scope="module")
def members() -> Iterator[list[Server]]:
    with Cluster(2, network=ProxyNetwork(2), deadline_s=280) as cluster:
        yield serving(cluster)


def test_leader_and_follower_of_another_cluster_serve_each_others_pushes(members, work: Path) -> None:
    name, token = members[0].create(), members[0].token("ann")
    for writer, reader in (members, members[::-1]):
        tip = commit(work, "f", os.urandom(100_000).hex())
        writer.git(work, "push", f"aspen://git:{token}@localhost:{writer.port}/{name}", "main")
        reader.git(work.parent, "clone", reader.url(name, token), tip)
        assert git(work.parent / tip, "rev-parse", "HEAD") == tip


@pytest.mark.parametrize("seed", range(4, 4 + sized(1, long=3)))  # 4 deletes the last ref of a directory
@pytest.mark.parametrize("object_format", FORMATS)
def test_random_commands_from_any_host_do_what_they_do_on_a_disk(members, ext4, seed, object_format):
    (directory := ext4 / f"sequence{seed}-{object_format}").mkdir()
    difference = first_difference(seed, sized(25, long=80), members, directory, object_format=object_format)
    assert not difference, difference
