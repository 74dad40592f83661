"""URLs without /forge/, as Gitea spells them: git, Git LFS, Go and links to pages."""

import json
import os
import re
from contextlib import closing

import pytest
import requests

from aspenfs.features.forge.core.short_urls import OWN_SEGMENTS
from tests.support.forge.gitea_answers import TOKEN, FakeGitea, issue
from tests.support.forge.gits import PLAIN, commit, git, make, run
from tests.support.mount.mounting import Mount
from tests.support.mount.smart_http import EVERYTHING, Server
from tests.support.waiting import DEADLINE_S

SMALL_LOG = True
FETCH = "/info/refs?service=git-upload-pack"
BROWSER = {"Accept": "text/html", "Sec-Fetch-Dest": "document"}


@pytest.fixture(scope="module")
def shared():
    with closing(Mount(deadline_s=280)) as mount:
        server = Server(mount)
        mount.start(server.options)
        server.init_secrets()
        server.origin = f"https://localhost:{server.port}"
        server.tokens = {name: server.token(name) for name in ("ann", "bob", "eve")}
        server.call("forge.create", name="team/app", writers=["ann"], readers=["bob"])
        work = make(mount.base / "app")
        git(work, "tag", "same")
        commit(work, "a+b?.txt", "odd name")
        commit(work, "f", "newer\n")
        refspecs = ("main", "main:refs/heads/same", "main:refs/heads/fix/it", "refs/tags/same")
        git(work, "push", str(mount.mountpoint / "forge/team/app.git"), *refspecs)
        server.head = git(work, "rev-parse", "HEAD")
        yield server


@pytest.fixture
def server(shared):
    shared.mount.extend()
    yield shared
    shared.mount.rest()
    shared.mount.assert_healthy()


def ask(server, address, who="", method="GET", *, follows=False, **options):
    if who:
        options["auth"] = "git", server.tokens.get(who, who)
    return requests.request(
        method,
        server.origin + address,
        verify=server.certificate,
        timeout=DEADLINE_S,
        allow_redirects=follows,
        **options,
    )


@pytest.mark.parametrize("suffix", [".git", ""])
def test_git_and_lfs_push_and_clone(server, tmp_path, suffix):
    def do(directory, *arguments):
        settings = {"GIT_CONFIG_GLOBAL": str(tmp_path / "config"), "GIT_SSL_CAINFO": server.certificate}
        done = run(directory, "git", *arguments, **settings)
        assert done.returncode == 0, done.stdout.decode()

    url = f"https://git:{server.tokens['ann']}@localhost:{server.port}/{server.create()}{suffix}"
    work, content = make(tmp_path / "work"), os.urandom(5000)
    do(work, "lfs", "install")
    do(work, "lfs", "track", "*.bin")
    do(work, "config", "--file", ".lfsconfig", "lfs.url", f"{url}/info/lfs")
    (work / "large.bin").write_bytes(content)
    do(work, "add", ".")
    do(work, "commit", "-m", "Large")
    do(work, "push", url, "main")
    do(tmp_path, "clone", url, "clone")
    assert (tmp_path / "clone/large.bin").read_bytes() == content


@pytest.mark.parametrize(
    ("method", "path", "options", "status_for_ann"),
    [
        ("GET", FETCH, {}, 200),
        ("GET", FETCH, {"headers": {"Origin": "https://example.org"}}, 403),
        ("GET", "/info/refs?service=git-receive-pack", {}, 200),
        ("GET", "/git-upload-pack", {}, 405),
        ("POST", "/git-receive-pack", {"data": "0000"}, 200),
        ("GET", "/info/lfs/locks", {}, 200),
        ("POST", "/info/lfs/objects/batch", {"json": {"operation": "upload", "objects": []}}, 200),
        ("POST", "/info/lfs/objects/batch", {"json": {"operation": "upload", "objects": [{}] * 501}}, 413),
    ],
)
def test_each_spelling_gets_the_same_answer(server, method, path, options, status_for_ann):
    for who in ("ann", "bob", "eve", "hvs.wrong", ""):
        spellings = ("/forge/team/app.git", "/forge/team/app", "/team/app.git", "/team/app")
        answers = [ask(server, spelling + path, who, method, **options) for spelling in spellings]
        seen = {
            (answer.status_code, answer.headers.get("www-authenticate"), answer.text) for answer in answers
        }
        assert len(seen) == 1, (who, seen)
        assert who != "ann" or answers[0].status_code == status_for_ann


@pytest.mark.parametrize(
    "path", [f".git{FETCH}", "/info/lfs/locks", "/sub?go-get=1", "", "/issues/1", "/raw/branch/main/f"]
)
def test_a_private_repository_looks_like_a_missing_one(server, path):
    def seen(name, who):
        last = ask(server, f"/team/{name}{path}", who, follows=True)
        assert last.status_code == (404 if who else 401)
        steps = [
            (step.status_code, step.headers.get("location"), step.text) for step in (*last.history, last)
        ]
        text = re.sub(r'name="page_id" value="\w+"', "", str(steps))  # which is random
        return text.replace(f"team/{name}", "NAME").replace(f"team%2F{name}", "NAME")

    for who in ("eve", ""):
        assert seen("app", who) == seen("nil", who)


def test_wrong_passwords_at_either_spelling_count_towards_one_lockout(server):
    def status(prefix, password):
        return ask(server, f"{prefix}/{name}.git{FETCH}", auth=("cy", password)).status_code

    name = server.create()
    server.write("sys/policies/acl/forge", policy=EVERYTHING)
    lockout = {"user_lockout_config": {"lockout_threshold": 2}}
    server.write("sys/auth/userpass", type="userpass", config=lockout)
    server.write("auth/userpass/users/cy", password="right", policies="forge")
    assert status("", "right") == 200
    assert [status("", "guess"), status("/forge", "guess"), status("", "right")] == [401, 401, 401]
    server.call("secrets.request", operation="delete", path="sys/auth/userpass", data={})


@pytest.mark.parametrize("path", [f".git{FETCH}", "?go-get=1", "/-/tags"])
def test_either_spelling_leaves_the_same_audit_records(server, path):
    def records(prefix):
        name = server.create(readers=["bob"])
        for who in ("bob", "eve"):
            ask(server, f"{prefix}/{name}{path}", who, follows=True)
        printed = server.mount.aspen("audit", "search", f"forge/{name}", "--json").decode()
        listed = map(json.loads, printed.splitlines())
        reads = [record for record in listed if record.get("act") == "git.read"]
        return [(record["holder"], record["remote"], record["result"]) for record in reads]

    expected = [("bob", "127.0.0.1", "ok"), ("eve", "127.0.0.1", "AccessDenied")]
    assert records("") == records("/forge") == expected


def test_go_gets_the_prefix_that_it_has_asked_for(server):
    def announced(path):
        answer = ask(server, f"{path}?go-get=1", "ann")
        assert answer.status_code == 200
        return answer.text.partition('name="go-import" content="')[2].partition('"')[0]

    def expected(prefix, clone_path):
        return f"localhost:{server.port}{prefix} git {server.origin}{clone_path}.git"

    for path in ("/team/app", "/team/app/v2/sub", "/team/app/issues"):
        assert announced(path) == expected("/team/app", "/team/app")
    assert announced("/team/app.git/sub") == expected("/team/app.git", "/team/app")
    assert announced("/forge/team/app/sub") == expected("/forge/team/app", "/forge/team/app")
    former = server.create()
    server.mount.aspen("forge", "rename", former, "keys/renamed")
    assert announced(f"/{former}") == expected(f"/{former}", f"/{former}")
    assert ask(server, f"/{former}.git{FETCH}", "ann").status_code == 200


def test_the_sites_own_segments_win(server):
    for segment in sorted(OWN_SEGMENTS - {"~files"}):  # which no repository can have
        server.call("forge.create", name=f"{segment}/hidden", readers=["anonymous"])
        assert ask(server, f"/forge/{segment}/hidden.git{FETCH}").status_code == 200
        for path in (f".git{FETCH}", "?go-get=1", "/issues"):
            answer = ask(server, f"/{segment}/hidden{path}")
            assert "git-upload-pack-advertisement" not in answer.headers.get("content-type", ""), segment
            assert "go-import" not in answer.text
            assert answer.status_code != 307


@pytest.mark.parametrize(
    ("link", "page", "text"),
    [
        ("", "", "a+b?.txt"),
        (".git/", "", "a+b?.txt"),
        ("/-/log?page=1", "/-/log?page=1", "newer"),
        ("/issues?state=closed", "/-/issues?state=closed", ""),
        ("/issues/new", "/-/issues/new", ""),
        ("/pulls", "/-/patches", ""),
        ("/releases", "/-/tags", "same"),
        ("/releases/tag/same", "/-/tree/refs/tags/same", ""),
        ("/src/branch/fix/it/f", "/-/tree/refs/heads/fix/it/f", "newer"),
        ("/src/commit/{head}/f", "/-/tree/{head}/f", "newer"),
        ("/raw/branch/same/f", "/-/raw/refs/heads/same/f", "newer"),
        ("/raw/tag/same/f", "/-/raw/refs/tags/same/f", "0\n"),
        ("/media/main/a+b%3F.txt", "/-/raw/main/a%2Bb%3F.txt", "odd name"),
        ("/blame/branch/main/f", "/-/blame/refs/heads/main/f", "newer"),
        ("/commits/branch/main", "/-/log/refs/heads/main", "newer"),
        ("/commit/{head}", "/-/commit/{head}", "newer"),
        ("/commit/{head}.diff?w=1", "/-/commit/{head}?raw=1&w=1", "+newer"),
        ("/compare/main...fix/it", "/-/compare?from=main&to=fix/it", ""),
        ("/archive/main.tar.gz", "/-/archive/main.tar.gz", ""),
    ],
)
def test_a_link_to_gitea_leads_to_the_same_page(server, link, page, text):
    answer = ask(server, "/team/app" + link.format(head=server.head), "ann", follows=True)
    assert [step.status_code for step in (*answer.history, answer)] == [307, 200]
    assert answer.history[0].headers["location"] == "/forge/team/app" + page.format(head=server.head)
    assert text in answer.text


def test_what_cannot_be_a_link_to_a_repository_is_not_redirected(server):
    for path in ("/favicon.ico", "/.well-known/security.txt", "/%5Cexample.org/a", "/a" * 3000):
        assert ask(server, path).status_code == 404, path
    assert ask(server, "/team/app", method="POST", headers={"Origin": server.origin}).status_code == 404
    assert ask(server, "/team", headers=BROWSER).headers["location"] == "/forge/team"
    assert ask(server, "/git/c++/app/pulls").headers["location"] == "/forge/git/c++/app/-/patches"


def test_a_number_that_the_import_has_changed_is_mapped_for_readers_only(server, tmp_path, monkeypatch):
    def pages(link, who):
        answer = ask(server, f"/ann/app/{link}", who, follows=True)
        return answer.status_code, answer.url.removeprefix(f"{server.origin}/forge/ann/app/-/")

    for name, value in {**PLAIN, "GITEA_TOKEN": TOKEN}.items():
        monkeypatch.setenv(name, value)
    (tmp_path / "ann").mkdir()
    source = make(tmp_path / "ann/app.git")
    base = git(source, "rev-parse", "HEAD")
    git(source, "checkout", "-q", "--detach")
    git(source, "update-ref", "refs/pull/2/head", commit(source, "f", "proposed\n"))
    with FakeGitea(tmp_path) as gitea:
        command = ("forge", "import", gitea.url, "ann/app", "--gitea", "--reader", "bob")
        gitea.answers |= {"/issues": [issue(1, "Bug")], "/issues/comments": []}
        server.mount.aspen(*command)
        server.mount.aspen("issue", "create", "ann/app", "Ours")
        gitea.answers["/issues"].append(issue(2, "Theirs", pull_request={"merged": False}))
        pull = {"state": "open", "merge_base": base, "base": {"ref": "main"}, "head": {}}
        gitea.answers |= {"/pulls/2": pull, "/pulls/2/reviews": []}
        server.mount.aspen(*command)
    assert pages("pulls/1", "bob") == (200, "issues/1")
    assert pages("issues/2", "bob") == pages("pulls/2", "bob") == (200, "patches/3")
    assert pages("pulls/2/files", "bob") == (200, "patches/3/changes")
    assert pages("pulls/2.diff", "bob") == (200, "patches/3/changes?raw=1")
    assert pages("-/issues/2", "bob") == (200, "issues/2")
    assert pages("issues/9999999999", "bob") == (404, "imported/9999999999")
    assert pages("pulls/2", "eve") == (404, "imported/2")
    assert pages("pulls/2", "") == (401, "imported/2")
