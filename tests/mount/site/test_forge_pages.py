"""The web pages of a real mount: by plain HTTP, and in Chromium."""

import io
import itertools
import json
import os
import re
import signal
import tarfile
import zipfile
from collections.abc import Iterator, Mapping
from contextlib import nullcontext
from pathlib import Path
from typing import Any, Final

import pytest

from aspenfs.client.connection import ControlClient
from aspenfs.features.forge.cli import remotes
from tests.support.forge.gits import commit, git, make, run
from tests.support.mount.commanding import says
from tests.support.mount.mounting import Mount
from tests.support.mount.networks import free_port
from tests.support.mount.visitors import Document, Visitor
from tests.support.secrets.issuer import Issuer
from tests.support.waiting import wait_for
from tests.support.web.browser import ENTER, TAB, Browser, chromium

MARKUP: Final = "\"'><i id=leak onclick=x>&"
LARGE: Final = bytes(range(256)) * 9000
FILES: Final = {
    "README.md": b"# Demo\n\nSee [the guide](guides/use.md#use). ![logo](logo.svg) " + MARKUP.encode(),
    "guides/use.md": b"## Use\n\n[app](../src/app.py)\n",
    "src/app.py": b"def main():\n    return 1\n",
    "logo.svg": b'<svg xmlns="http://www.w3.org/2000/svg" width="9" height="9"><script>run()</script></svg>',
    "page.html": b"<script>run()</script>",
    "large.bin": LARGE,
    "odd.git/info/refs": b"not for git",
    os.fsdecode(b"caf\xe9 #?%41\n.txt"): b"caf\xe9\r\n",
    MARKUP: MARKUP.encode() * 20,
}
_numbers: Final = itertools.count()


class Site:
    """A mount with an HTTP address. ann is a writer of all repositories, bob a reader."""

    def __init__(self, mount: Mount, url: str) -> None:
        self.mount, self.url = mount, url
        mount.aspen("secrets", "init")
        self.token = self.new_token("ann")["token"]
        self.ann = Visitor(url).sign_in(self.token)
        self.bob = Visitor(url).sign_in(self.new_token("bob")["token"])

    def new_token(self, *arguments: str) -> Any:
        return json.loads(self.mount.aspen("forge", "token", "--json", *arguments))

    def create(
        self, name: str = "", files: Mapping[str, bytes] | None = None, **settings: Any
    ) -> tuple[str, Path]:
        """The address of a new repository, and a work tree for it."""
        name = name or f"r{next(_numbers)}"
        with ControlClient(str(self.mount.state / "ctl.sock"), timeout_s=60) as client:
            client.call("forge.create", name=name, **{"writers": ["ann"], **settings})
        work = make(self.mount.base / name.replace("/", "-"), 0)
        git(work, "remote", "add", "origin", str(self.mount.mountpoint / f"forge/{name}.git"))
        for path, content in (files or {}).items():
            (work / path).parent.mkdir(parents=True, exist_ok=True)
            (work / path).write_bytes(content)
        if files is not None:
            commit(work, "first", "1\n")
            git(work, "push", "origin", "main")
        return f"/forge/{name}", work

    def patch(self, **rule: Any) -> tuple[str, Path]:
        """The address of a patch of root's in a new repository, and its work tree."""
        address, work = self.create(files={})
        with ControlClient(str(self.mount.state / "ctl.sock"), timeout_s=60) as client:
            client.call("forge.set", name=work.name, rules=[{"refs": "refs/heads/main", **rule}])
        propose(work, "first")
        return f"{address}/-/patches/1", work


def propose(work: Path, name: str) -> str:
    head = commit(work, name, "proposed\n")
    git(work, "push", "origin", "HEAD:refs/for/main")
    return head


def alert(page: Document) -> str:
    return page.text("*[@role='alert']")


@pytest.fixture(scope="module")
def shared_site() -> Iterator[Site]:
    address = f"127.0.0.1:{free_port()}"
    mount = Mount(f"http={address}", deadline_s=230)
    try:
        site = Site(mount.start(), f"http://{address}")
        _, work = site.create("team/demo", FILES, description=MARKUP)
        git(work, "tag", "-am", f"one for #1\n\n{MARKUP}", "both")
        git(work, "tag", "of-a-tree", "HEAD^{tree}")
        (work / "src/app.py").write_text("def main():\n    return 2\n")
        (work / "link").symlink_to("README.md")
        git(work, "add", ".")
        git(work, "update-index", "--add", "--cacheinfo", f"160000,{'1' * 40},module")
        git(work, "commit", "-m", f"Second {MARKUP}")
        git(work, "push", "origin", "--tags", "main", "main:refs/heads/both", 'main~:refs/heads/old/"<é>#')
        yield site
    finally:
        mount.close()


@pytest.fixture
def site(shared_site: Site) -> Iterator[Site]:
    shared_site.mount.extend()
    yield shared_site
    shared_site.mount.rest()
    shared_site.mount.assert_healthy()


@pytest.fixture(scope="module")
def browser(shared_site: Site) -> Iterator[Browser]:
    shared_site.mount.extend()
    with chromium() as started:
        started.sign_in(shared_site.url, shared_site.token)
        yield started


DEMO: Final = "/forge/team/demo"

# --- who may see and send what ---


def test_sign_in_leads_back_and_the_cookie_hides_the_token(site: Site) -> None:
    visitor = Visitor(site.url)
    refused = visitor.submit(visitor.get(f"{DEMO}/-/tags?q=b", 401), "Sign in", 401, token="hvs.wrong")
    assert "not valid" in alert(refused)
    assert "hvs.wrong" not in refused.response.text
    page = visitor.submit(refused, "Sign in", token=f" {site.token} ")
    assert (page.response.url, page.text("#user")) == (f"{site.url}{DEMO}/-/tags?q=b", "ann")
    cookie = page.response.history[0].headers["set-cookie"]
    assert {"HttpOnly", "SameSite=lax"} <= set(cookie.split("; "))
    assert site.token not in cookie
    assert page.response.headers["content-security-policy"].startswith("default-src 'none'")
    assert visitor.get("/cluster").text("#health")
    visitor.submit(page, "Sign out")
    for damaged in ("", "x", "A" * 99, "_" * 99):
        visitor.get(DEMO, 401, cookies={"aspen": damaged})
    visitor.get("/cluster", 401)


def test_a_person_signs_in_by_password_or_at_a_provider(site: Site) -> None:
    def ask(operation: str, path: str, **data: Any) -> Any:
        with ControlClient(str(site.mount.state / "ctl.sock"), timeout_s=60) as client:
            return client.call("secrets.request", operation=operation, path=path, data=data).result

    def tokens() -> int:
        return len(ask("list", "auth/token/accessors")["data"]["keys"])

    visitor, before, callback = Visitor(site.url), tokens(), f"{site.url}/sign-in/oidc/firm"
    ask("update", "sys/auth/userpass", type="userpass")
    ask("update", "auth/userpass/users/cy", password="right one")
    page = visitor.submit(visitor.get("/cluster", 401), "Sign in", 401, username="cy", password="wrong one")
    assert "invalid username or password" in alert(page)
    assert "wrong one" not in page.response.text
    visitor.submit(page, "Sign in", 401, password="right one", mount="absent")
    page = visitor.submit(page, "Sign in", password="right one")
    assert (page.response.url, tokens()) == (f"{site.url}/cluster", before + 1)
    visitor.submit(page, "Sign out")
    assert tokens() == before

    with Issuer() as issuer:
        ask("update", "sys/auth/firm", type="oidc")
        assert "firm" not in visitor.get("/sign-in").text()
        ask("update", "auth/firm/config", default_role="staff", **issuer.browser_config())
        ask("update", "auth/firm/role/staff", user_claim="email", allowed_redirect_uris=callback)
        foreign = ask("update", "auth/firm/oidc/auth_url", redirect_uri=callback)["data"]["auth_url"]
        assert "this browser" in alert(visitor.get(callback, 401, params=issuer.authorize(foreign)))
        page = visitor.submit(visitor.get("/cluster?a=b", 401), "Sign in with firm")
        assert page.response.headers["refresh"] == f"0; url={(url := page.link('Continue at your provider'))}"
        visitor.get(callback, 401, params=issuer.authorize(foreign))
        assert visitor.get(callback, params=issuer.authorize(url)).response.url == f"{site.url}/cluster?a=b"
    assert visitor.get(callback).response.url == f"{site.url}/"
    visitor.get("/cluster")
    for name in "firm", "userpass":
        ask("delete", f"sys/auth/{name}")


def test_a_revoked_token_ends_its_session_and_the_typed_text_is_kept(site: Site) -> None:
    made = site.new_token("cid")
    visitor = Visitor(site.url).sign_in(made["token"])
    form, cookies = visitor.get(f"{DEMO}/-/issues/new"), dict(visitor.cookies)
    site.mount.aspen("secrets", "write", "auth/token/revoke-accessor", f"accessor={made['accessor']}")
    page = visitor.submit(form, "Open issue", 401, title="Lost?", body="An hour of work")
    assert page.text("textarea") == "Lost? An hour of work"
    visitor.get("/cluster", 401, cookies=cookies)


def test_the_user_of_the_unix_socket_is_not_signed_in(site: Site) -> None:
    done = run(site.mount.state, "curl", "-si", "--unix-socket", "http.sock", f"http://localhost{DEMO}")
    assert done.stdout.startswith(b"HTTP/1.1 401")


def test_an_unreadable_repository_looks_like_a_missing_one(site: Site) -> None:
    site.create("hidden/plans", readers=["ann"])
    public, _ = site.create(readers=["anonymous"])
    assert "hidden/plans" in site.ann.get("/forge/hidden").text()
    for visitor, status in ((site.bob, 404), (Visitor(site.url), 401)):
        assert "hidden" not in visitor.get("/").text()
        assert "This repository is empty" in visitor.get(public).text()
        for below in ("", "/plans", "/plans/-/issues", "/plans/-/raw/main/x"):
            hidden, absent = (visitor.get(f"/forge/{one}{below}", status) for one in ("hidden", "absent"))
            assert hidden.text("html").replace("hidden", "absent") == absent.text("html")


def test_a_token_that_only_reads_cannot_send_a_form(site: Site) -> None:
    address, _ = site.patch()
    reader = Visitor(site.url).sign_in(site.new_token("ann", "--read", "*")["token"])
    assert not reader.get(address).all("main//form")
    for button in ("comment", "approve", "merge"):
        assert reader.submit(site.ann.get(address), button, 403, body="mine").text("textarea") == "mine"


@pytest.mark.parametrize(
    "headers", [{}, {"origin": "null"}, {"origin": "http://127.0.0.1"}, {"sec-fetch-site": "same-site"}]
)
def test_forms_from_elsewhere_are_refused(site: Site, headers: dict[str, str]) -> None:
    for address in (f"{DEMO}/-/issues/new", "/sign-in", "/sign-out"):
        fields = {"title": "x", "token": site.token}
        assert site.ann.request("POST", address, data=fields, headers=headers).status == 403
    assert "No issues yet" in site.ann.get(f"{DEMO}/-/issues").text()


def test_bad_addresses_get_an_error_page(site: Site) -> None:
    missing = (
        "x tree/nope tree/main/%00 raw/main/src blame/main commit/--all issues/0 issues/x compare?to=%00"
    )
    wrong = "log?page=0 log?page=x log?page=99999 issues?state=x issues?before=-1 tags?q=%ff"
    missing += " archive/main.rar archive/--all.zip search/main/nope commit/main?file=.."
    for status, addresses in ((404, missing), (400, wrong)):
        for below in addresses.split():
            assert alert(site.ann.get(f"{DEMO}/-/{below}", status))
    for address in ("/x", "/forge/%ff", "/static/site.py"):
        assert alert(site.ann.get(address, 404))
    assert site.ann.request("DELETE", DEMO).status == 405


def test_a_killed_rendering_process_is_replaced(site: Site) -> None:
    site.ann.get(DEMO)
    found = run(Path("/"), "pgrep", "-P", str(site.mount.pid), "-f", "site.web.process").stdout.split()
    assert found
    for pid in found:
        os.kill(int(pid), signal.SIGKILL)
    site.ann.get(DEMO)


# --- code ---


def test_every_entry_of_a_directory_opens_and_names_stay_text(site: Site) -> None:
    home = site.ann.get(DEMO)
    names = home.texts("a[@class='entry']")
    assert names[:4] == ["guides", "odd.git", "src", MARKUP]
    pages = {name: site.ann.get(home.link(name)) for name in names}
    assert pages["caf\\xe9 #?%41 .txt"].text("#L1/td") == "caf\ufffd"
    assert pages[MARKUP].text("#L1/td") == MARKUP * 20
    assert "too large" in pages["large.bin"].text()
    assert "1" * 40 in pages["module"].text()
    assert "Symbolic link" in pages["link"].text()


def test_a_listing_has_last_commits_a_linked_readme_and_links_to_submodules(site: Site) -> None:
    hidden, library = site.create("mod/hidden", {}, readers=["ann"])
    head = git(library, "rev-parse", "HEAD")
    urls = {
        "near": "../hidden.git",
        "ssh": "git@host:mod/hidden.git",
        "far": "https://u:pw@example.org/a.git",
    }
    modules = "".join(f'[submodule "{name}"]\n\tpath = {name}\n\turl = {url}\n' for name, url in urls.items())
    files = {".gitmodules": modules.encode(), "docs/a.MD": b"<h1 align=center>Hi</h1>\n\n[b](b.md)"}
    address, work = site.create("mod/app", files)
    (work / "README.MD").symlink_to("docs/a.MD")
    git(work, "add", ".")
    git(
        work,
        "update-index",
        "--index-info",
        stdin="".join(f"160000 {head}\t{one}\n" for one in urls).encode(),
    )
    git(work, "commit", "-m", "Modules for #3")
    git(work, "push", "origin", "main")
    page = site.ann.get(address)
    assert page.texts("a[@class='last']")[:3] == ["first: 1", "first: 1", "Modules for #3"]
    assert (page.text("#readme//h1"), page.link("b")) == ("Hi", f"{site.url}{address}/-/tree/main/docs/b.md")
    assert list(map(page.link, urls)) == [f"{site.url}{hidden}/-/tree/{head}"] * 2 + ["https://example.org/a"]
    assert site.bob.get(address).link("near").endswith("/mod/app/-/tree/main/near")
    assert site.ann.get(page.link("Modules for #3")).link("#3").endswith("/-/issues/3")


def test_a_file_is_found_by_parts_of_its_path(site: Site) -> None:
    address, _ = site.ann.get(DEMO).form("Find a file")
    page = site.ann.get(address, params={"q": "APP src/"})
    assert page.texts("#found/li") == ["src/app.py"]
    assert site.ann.get(page.link("src/app.py")).text("#L2/td") == "return 2"
    assert site.ann.get(f"{address}guides").texts("#found/li") == ["guides/use.md"]
    assert site.ann.get(address, params={"q": "leak"}).texts("#found/li") == [MARKUP]


def test_go_finds_the_repository_of_a_package_that_its_user_may_read(site: Site) -> None:
    address, _ = site.create("go/lib", readers=["ann"])
    wanted = f"{site.url.removeprefix('http://')}{address} git {site.url}{address}.git"
    for path in (f"{address}?go-get=1", f"{address}/v2/_sub?go-get=1"):
        page = Visitor(site.url).get(path, auth=("ann", site.token))
        assert page.all("meta[@name='go-import']")[0].get("content") == wanted
        site.bob.get(path, 404)
        Visitor(site.url).get(path, 401)


def test_code_is_searched_and_a_long_result_is_cut_with_a_notice(site: Site) -> None:
    def search(address: str, status: int = 200, **query: str) -> Document:
        return site.ann.get(address, status, params=query)

    page = search(f"{DEMO}/-/search/main", q="RETURN")
    assert (page.texts("a[@class='subject']"), page.text("td/b")) == (["src/app.py"], "return")
    assert site.ann.get(page.link("2")).text("#L2/td") == "return 2"
    assert search(f"{DEMO}/-/search", q=MARKUP).texts("a[@class='subject']") == [MARKUP, "README.md"]
    for below, query in (("main", {"q": "RETURN", "case": "1"}), ("main/guides", {"q": "return"})):
        assert "No line contains" in search(f"{DEMO}/-/search/{below}", **query).text()
    assert "one line" in alert(search(f"{DEMO}/-/search", 400, q="a\0"))
    address, _ = site.create(files={"a": b"x" * 9000 + "-É\n".encode() * 600})
    page = search(f"{address}/-/search", q="-é")
    assert "only the first matches" in page.text()
    assert (len(page.all("td/b")), page.texts("td")[0]) == (500, "…" + "x" * 100 + "-É")


def test_a_tag_has_its_message_and_archives(site: Site) -> None:
    tags = site.ann.get(f"{DEMO}/-/tags?q=both")
    assert f"one for #1 {MARKUP}" in tags.text().replace('#1"', '#1 "')
    assert "one for #1" in site.ann.get(f"{DEMO}/-/commit/main~1").text()
    packed = site.ann.get(f"{DEMO}/-/archive/main.tar.gz").response
    assert packed.headers["content-disposition"] == 'attachment; filename="demo-main.tar.gz"'
    with tarfile.open(fileobj=io.BytesIO(packed.content)) as archive:
        assert archive.extractfile("demo-main/large.bin").read() == LARGE
    with zipfile.ZipFile(io.BytesIO(site.ann.get(tags.link("zip")).response.content)) as archive:
        assert archive.read("demo-both/src/app.py") == FILES["src/app.py"]
    Visitor(site.url).get(f"{DEMO}/-/archive/main.zip", 401)


def test_links_of_a_readme_lead_to_highlighted_files_with_blame_and_history(site: Site) -> None:
    guide = site.ann.get(site.ann.get(DEMO).link("the guide"))
    assert guide.text("#" + guide.response.url.partition("#")[2]) == "Use"
    file = site.ann.get(guide.link("app"))
    assert file.text("#L2//span[@class='k']") == "return"
    blame = site.ann.get(file.link("Blame"))
    assert blame.texts("td/a[@class='summary']") == ["first: 1", f"Second {MARKUP}"]
    assert site.ann.get(guide.link("History")).texts("a[@class='subject']") == ["first: 1"]


def test_downloads_are_exact_and_never_active(site: Site) -> None:
    kinds = dict.fromkeys(("page.html", "logo.svg", "odd.git/info/refs"), "text/plain; charset=utf-8")
    for name, kind in (kinds | {"large.bin": "application/octet-stream"}).items():
        got = Visitor(site.url).get(f"{DEMO}/-/raw/main/{name}", auth=("", site.token)).response
        assert (got.content, got.headers["content-type"]) == (FILES[name], kind)
        assert got.headers["x-content-type-options"] == "nosniff"
        assert "sandbox" in got.headers["content-security-policy"]


def test_a_branch_and_a_tag_of_one_name_lead_to_their_own_commits(site: Site) -> None:
    branches, tags = site.ann.get(f"{DEMO}/-/branches"), site.ann.get(f"{DEMO}/-/tags")
    assert branches.texts("a[@class='subject']") == ["main", "both", 'old/"<é>#']
    assert "of-a-tree names no commit" in tags.text()
    for page, name, value in ((branches, "both", 2), (tags, "both", 1), (branches, 'old/"<é>#', 1)):
        assert site.ann.get(page.link(name) + "/src/app.py").text("#L2/td") == f"return {value}"


def test_commits_and_comparisons_show_their_diffs(site: Site) -> None:
    second = site.ann.get(site.ann.get(f"{DEMO}/-/log").link(f"Second {MARKUP}"))
    for page in (second, site.ann.get(site.ann.get(f"{DEMO}/-/tags").link("Compare"))):
        assert (page.text("#F3L2/td"), page.text("#F3R2/td")) == ("return 1", "return 2")
        assert "\n+    return 2\n" in site.ann.get(page.link("Raw diff")).response.text
    assert MARKUP in site.ann.get(f"{DEMO}/-/commit/main~1").texts("summary/strong")


def test_a_diff_is_shown_side_by_side_and_with_more_context(site: Site) -> None:
    lines = b"".join(b"line %d\n" % count for count in range(1, 100))
    address, work = site.create(files={"old": lines})
    (work / "old").unlink()
    (work / "new").write_bytes(lines.replace(b"line 50", b"line fifty"))
    commit(work, "other", "1\n")
    git(work, "push", "origin", "main")
    page = site.ann.get(site.ann.get(f"{address}/-/commit/main").link("Side by side"))
    assert (page.text("#F1L50/del"), page.text("#F1R50/ins")) == ("50", "fifty")
    wider = site.ann.get(page.link("↕"))
    assert [len(one.all("td[@class='same']")) for one in (page, wider)] == [12, 80]
    whole = site.ann.get(page.link("Whole file"))
    assert (len(whole.all("td[@class='same']")), whole.texts("summary/strong")) == (196, ["new"])


def test_long_logs_have_pages_and_a_cut_diff_says_so(site: Site) -> None:
    address, work = site.create(files={"wide": b"x" * 2_000_000})
    one = b"commit refs/heads/long\ncommitter a <a@example.org> %d +0000\ndata 2\n%d\n"
    git(work, "fast-import", "--quiet", stdin=b"".join(one % (count, count) for count in range(10, 62)))
    git(work, "push", "origin", "long")
    second = site.ann.get(site.ann.get(f"{address}/-/log/long").link("Next"))
    assert second.texts("a[@class='subject']") == ["11", "10"]
    assert "is not shown" in site.ann.get(f"{address}/-/commit/main").text()


# --- issues and patches ---


def test_an_issue_is_opened_discussed_labelled_found_and_closed(site: Site) -> None:
    issues, ann, bob = site.create()[0] + "/-/issues", site.ann, site.bob
    refused = bob.submit(bob.get(f"{issues}/new"), "Open issue", 400, body=f"**é** </textarea>{MARKUP}")
    assert "title" in alert(refused)
    page = bob.submit(refused, "Open issue", title=MARKUP)
    assert page.text("#description//p") == "é </textarea>\"'>&"
    ann.submit(ann.get(f"{issues}/new"), "Open issue", title="Another one", labels="idea")
    page = ann.submit(ann.get(f"{issues}/1"), "labels", labels="idea, old")
    page = ann.submit(ann.submit(page, "labels", labels=f"bug, {MARKUP}"), "assignees", assignees="ann")
    bob.submit(page, "labels", 403, labels="mine")
    page = ann.submit(ann.submit(page, "comment", body="typo"), "edit-comment", body="See #2")
    assert "Another one" in ann.get(page.link("#2")).text("h1")

    def listed(query: str) -> list[str]:
        return bob.get(f"{issues}?{query}").texts("a[@class='subject']")

    assert listed("label=bug") == listed("author=bob") == listed("assignee=ann") == [MARKUP]
    assert listed("q=another") == listed("label=idea") == ["Another one"]
    page = ann.submit(page, "close", body="Done")
    assert (page.text("#comment-2//p"), listed("state=closed")) == ("Done", [MARKUP])
    ann.submit(page, "reopen")
    assert listed("") == ["Another one", MARKUP]


def test_an_edit_does_not_overwrite_one_that_it_has_not_seen(site: Site) -> None:
    form = site.ann.get(site.create()[0] + "/-/issues/new")
    page = site.ann.submit(form, "Open issue", title="t", body="\none\ntwo")
    site.ann.submit(page, "edit", title="new", body="theirs")
    refused = site.ann.submit(page, "edit", 409, body="mine")
    assert refused.text("#description//p") == "theirs"
    assert site.ann.submit(refused, "edit").text("#description//p") == "mine"


def test_the_settings_make_a_rule_for_each_branch_and_show_what_it_matches(site: Site) -> None:
    address, work = site.create(files={}, admins=["ann"])
    policy = 'policy=path "forge/*" { capabilities = ["read", "update", "sudo"] }'
    made = site.new_token("ann", "--write", work.name)
    site.mount.aspen("secrets", "write", f"sys/policies/acl/{made['policy']}", policy)
    admin = Visitor(site.url).sign_in(made["token"])
    page = admin.confirm(admin.get(f"{address}/-/settings"), "rule", refs="main, mian", approvals="1")
    assert page.texts("#rules//summary/code") == ["refs/heads/main", "refs/heads/mian"]
    matches = [text.partition("1 approval ")[2] for text in page.texts("#rules//summary")[:2]]
    assert matches == ["matches refs/heads/main", "matches no branch or tag yet"]
    assert "there is no branch mian" in alert(admin.submit(page, "general", 400, branch="mian"))


def test_a_patch_shows_what_blocks_it_until_it_is_merged(site: Site) -> None:
    address, work = site.patch(approvals=1, checks=["tests"])
    page = site.bob.submit(site.bob.get(address), "approve")
    assert "bob does not count" in page.text("#merge")
    assert "0 of 1 required approvals" in page.text("#obstacles")
    page = site.ann.submit(site.ann.get(address), "request-changes", body="No")
    assert "ann requests changes" in alert(site.ann.submit(page, "merge", 403))
    page = site.ann.submit(page, "approve")
    assert page.texts("#obstacles/li") == ["check tests: no result"]
    head = git(work, "rev-parse", "HEAD")
    site.mount.aspen("forge", "check", work.name, head, "tests", "success", "--description", MARKUP)
    page = site.ann.submit(page, "merge", method="squash", **{"body:message": "Squashed"})
    assert f"success tests {MARKUP}" in page.text("#merge")
    git(work, "fetch")
    assert git(work, "log", "-1", "--format=%s", "origin/main") == "Squashed"


def test_a_rebase_over_http_keeps_the_approval_and_a_mention_waits(site: Site) -> None:
    address, work = site.create(files={"app.py": b"a = 1\n"})
    ann, bob, name = site.ann, site.bob, work.name
    remote = site.url.replace("//", f"//ann:{site.token}@") + f"{address}.git"
    says(site.mount, f"forge set {name} --writer ann --writer bob")
    git(work, "switch", "-c", "topic")
    commit(work, "feature", "1")
    commit(work, "feature", "typo")
    git(work, "push", "origin", "topic")
    form = bob.get(f"{address}/-/patches/new?source=topic")
    assert form.all("input[@name='title']")[0].attrib["value"] == "feature: 1"
    here = f"{address}/-/patches/1"
    bob.submit(form, "Open patch", body="Please look, @ann.")
    assert f"{name} · patch #1 by bob · bob mentioned you" in ann.get("/waiting").text("#mentioned")
    ann.submit(ann.get(here), "approve")
    assert f"{name} · " not in ann.get("/waiting").text("#mentioned")

    git(work, "switch", "main")
    commit(work, "app.py", "a = 2\n")
    git(work, "push", "origin", "main")
    says(site.mount, f"forge set {name} --protect main --approvals 1")
    git(work, "rebase", "main", "topic")
    git(work, "push", "--force", remote, "topic")
    page = ann.get(here)
    assert "revision 2, which makes the same change" in page.text()
    assert "Ready to merge into main approved ann before a rebase" in page.text("#merge")
    shown = json.loads(says(site.mount, f"patch show {name} 1 --json"))
    assert [revision["rebase"] for revision in shown["revisions"]] == [False, True]
    assert "ann: approve\n" in says(site.mount, f"patch show {name} 1")

    commit(work, "feature", "by Ann")
    git(work, "push", remote, "topic")
    assert "ann does not count: ann has approved an earlier revision" in ann.get(here).text("#merge")
    assert "ann: approve (outdated)" in says(site.mount, f"patch show {name} 1")
    page = ann.submit(ann.get(here), "approve")
    assert "ann counts only for the other authors: ann is an author" in page.text("#merge")
    assert "bob or root can approve" in alert(ann.submit(page, "merge", 403))
    assert "(counts only for the other authors)" in says(site.mount, f"patch show {name} 1")
    bob.submit(bob.submit(bob.get(here), "approve"), "merge")


def test_review_and_merge_are_bound_to_the_head_that_was_shown(site: Site) -> None:
    (address, work), ann = site.patch(), site.ann
    conversation, changes = ann.get(address), ann.get(f"{address}/changes")
    propose(work, "later")
    refused = ann.submit(changes, "approve", 409, body="Fine")
    assert (refused.text("textarea"), refused.texts("summary/strong")) == ("Fine", ["first", "later"])
    assert "revision 2 was pushed" in alert(ann.submit(conversation, "merge", 409))
    ann.submit(conversation, "merge", 400, head="")
    assert "Approve" not in ann.get(f"{address}/changes?revision=1").texts("button")
    assert ann.get(f"{address}/changes?since=1").texts("summary/strong") == ["later"]


def test_a_patch_shows_its_own_changes_only_and_a_conflict_names_the_file(site: Site) -> None:
    address, work = site.create(files={})
    commit(work, "first", "on main\n")
    git(work, "push", "origin", "main")
    git(work, "reset", "--hard", "HEAD~")
    propose(work, "first")
    page = site.ann.get(f"{address}/-/issues/1")
    assert site.ann.get(page.link("Changes 1")).texts("tr[@class='removed']/td") == ["1"]
    assert "first" in alert(site.ann.submit(page, "merge", 400))


# --- Chromium ---


def test_a_patch_is_reviewed_by_keyboard_and_merged_in_the_browser(site: Site, browser: Browser) -> None:
    address, work = site.patch(approvals=1)
    browser.open(site.url + address)
    browser.follow("Changes")
    with browser.next_page():
        browser.type("#reply textarea", f"Très *bien*{TAB}{TAB}{ENTER}")
    assert browser.text("#comment-1 p") == "Très bien"
    browser.type("#reply textarea", "Thanks")
    browser.follow("Merge")
    assert browser.text("#comment-2 p") == "Thanks"
    assert git(work, "ls-remote", "origin", "main").startswith(git(work, "rev-parse", "HEAD"))


def test_without_scripts_a_review_keeps_its_texts_through_buttons_and_links_and_is_sent_together(
    site: Site, browser: Browser, request: pytest.FixtureRequest
) -> None:
    browser.allow_scripts(False)
    request.addfinalizer(lambda: browser.allow_scripts(True))
    address, work = site.create(files={"password.py": b"a\nb\n", "other": b"1\n2\n"})
    (work / "other").write_text("1\n3\n")
    commit(work, "password.py", "a\nc\nd\n")
    git(work, "push", "origin", "HEAD:refs/for/main")
    says(site.mount, f"review comment {work.name} 1 other:2 -m Earlier")
    browser.open(f"{site.url}{address}/-/patches/1/changes")

    def texts() -> list[str]:
        return sorted(
            filter(None, browser.evaluate("[...document.querySelectorAll('textarea')].map(a => a.value)"))
        )

    browser.type("#reply textarea", "Whole")
    browser.follow("Conversation")
    browser.back()
    browser.type("#thread-1 footer summary", ENTER)
    browser.type("#thread-1 textarea", "Reply")
    for line in (2, 3):
        with browser.next_page():
            browser.type(f"#F2R{line} .ask", ENTER)
        browser.type(f"#F2R{line} + tr textarea", f"Line {line}")
    for button in ("Side by side", "Whole file", "Show all files"):
        browser.follow(button)
        assert texts() == ["Line 2", "Line 3", "Reply", "Whole"], button
    for link in ("a[href='#F2R2']", ".file-links a", "main .tabs a"):
        browser.type(link, ENTER)
    assert wait_for(lambda: browser.count_tabs() == 3)
    assert texts() == ["Line 2", "Line 3", "Reply", "Whole"]
    browser.follow("Resolve")
    propose(work, "later")
    browser.follow("Approve")
    assert (texts(), "2 was pushed" in browser.text("[role=alert]")) == (["Line 2", "Line 3", "Whole"], True)
    browser.follow("Comment")
    sent = json.loads(says(site.mount, f"review threads {work.name} 1 --json"))
    assert [(one["origin"]["line"], one["comments"][-1]["text"]) for one in sent] == [
        (2, "Reply"),
        (2, "Line 2"),
        (3, "Line 3"),
    ]
    assert browser.text("#comment-5 p") == "Whole"


def test_pictures_are_shown_and_no_script_of_a_repository_runs(site: Site, browser: Browser) -> None:
    browser.open(site.url + DEMO)
    assert browser.evaluate("document.querySelector('#readme img').naturalWidth") == 9
    for name in ("page.html", "logo.svg"):
        browser.open(f"{site.url}{DEMO}/-/raw/main/{name}")
        assert browser.text() == FILES[name].decode()


def test_pages_fit_a_phone(site: Site, browser: Browser) -> None:
    browser.emulate(360, scheme="dark")
    for address in (DEMO, f"{DEMO}/-/commit/main~1", f"{DEMO}/-/blame/main/logo.svg", "/cluster"):
        browser.open(site.url + address)
        assert browser.evaluate("document.documentElement.scrollWidth") == 360, address
    assert browser.evaluate("document.querySelector('.top').offsetHeight") < 60
    assert "Sign out" not in browser.text(".top")
    browser.type(".opener", ENTER)
    assert "Sign out" in browser.text("#site-menu")
    browser.emulate(1280)


# --- reviews on lines ---


def test_a_branch_is_proposed_discussed_line_by_line_mended_and_merged(site: Site) -> None:
    address, work = site.create(files={"app.py": b"a = 1\nb = 2\nc = 3\n"})
    ann, bob, name = site.ann, site.bob, work.name
    top, remote = site.mount.mountpoint / "forge" / name, site.url.replace("//", f"//ann:{site.token}@")

    def push(content: str) -> str:
        commit(work, "app.py", content)
        return git(work, "push", f"{remote}{address}.git", "HEAD:refs/heads/a+b")

    def asks(line: str, *more: str) -> str:
        return says(site.mount, line.replace("REPO", name), *more)

    asks("issue create REPO Broken --assignee ann")
    form = re.search(r"to open a patch from a\+b: (\S+)", push(f"a = 1\nb = {MARKUP}\nc = 3\nd = 4\n"))[1]
    page = ann.submit(ann.get(form), "Open patch", title="Mend", body="Fixes #1")
    here = f"{address}/-/patches/2"
    assert page.response.url == site.url + here
    assert "already proposes this branch" in ann.get(form).text()
    assert alert(ann.get(f"{address}/-/patches/new?source=none", 400)).startswith("there is no branch none")

    page = bob.get(f"{here}/changes?view=split")
    links = [one.attrib["formaction"] for one in page.all("button[@class='ask']")]
    page = bob.submit(page, next(one for one in links if "side=new&line=2" in one))
    field = page.all("textarea")[0].attrib["name"]
    refused = bob.submit(page, "comment", 400, **{field: "First", field.replace(":2:", ":9:"): "Kept"})
    assert (refused.texts("textarea"), refused.all("#thread-1")) == (["First", "Kept", ""], [])
    page = bob.submit(page, f"send {field}", **{field: f"Why {MARKUP}?"})
    assert "view=split" in page.response.url
    assert page.all("tr[@class='below']//*[@id='thread-1']")
    assert asks("review comment REPO 2 app.py:-2 -m Old") == "patch 2: thread 2\n"
    threads = top / "patches/2/threads"
    (threads / "NEW").write_text("app.py:4\n\nBy file\n")
    (threads / "3/comments/new").write_text("Answer")
    assert sorted(os.listdir(threads / "3/comments")) == ["0003-root.md", "0004-root.md"]
    assert os.listdir(top / "patches/2/comments") == []
    waiting = ann.get("/waiting")
    assert f"{name} · patch #2 by ann" in waiting.text("#mend")
    assert f"{name} · issue #1" in waiting.text("#assigned")
    waiting = bob.get("/waiting")
    assert waiting.text().count(f" {name} · ") == waiting.text("#answered").count(f" {name} · ") == 1
    Visitor(site.url).get("/waiting", 401)
    assert re.search(rf"review +{name} +patch +2", asks("review waiting"))

    assert "patch 2 updated (revision 2)" in push("# top\na = 1\nb = 5\nc = 3\nd = 4\n")
    places = [(threads / f"{one}/position").read_text() for one in (1, 2, 3)]
    assert places == ["outdated\n", "app.py:-2\n", "app.py:5\n"]
    interdiff = (top / "patches/2/revisions/2/interdiff").read_text()
    assert (
        interdiff
        == asks("patch diff REPO 2 --since 1")
        == ann.get(f"{here}/changes?since=1&raw=1").response.text
    )
    assert "\n+b = 5\n c = 3\n d = 4\n" in interdiff
    assert ann.get(f"{here}/changes?since=1").all("tr[@class='below']//*[@id='thread-1']")
    for page in (ann.get(f"{here}/changes"), ann.get(here)):
        assert "outdated" in page.text("#thread-1/summary")
        assert page.texts("#thread-1//td") == ["a = 1", f"b = {MARKUP}"]
        assert not page.all("#leak")
    page = ann.submit(page, "resolve body:1", **{"body:1": "Done"})
    assert "resolved by ann" in page.text("#thread-1/summary")
    assert "2 open threads" in page.text("#merge")
    (threads / "3/state").write_text("resolved\n")
    for line in ("reply REPO 2 2 -m Yes", "resolve REPO 2 2", "reopen REPO 2 3"):
        asks(f"review {line}")
    [thread] = json.loads(asks("review threads REPO 2 --state open --json"))
    assert (thread["position"]["line"], thread["origin"]["line"], len(thread["comments"])) == (5, 4, 2)
    assert "thread 1: app.py:2, resolved by ann, outdated" in asks("review threads REPO 2")

    ann.submit(ann.get(here), "merge", method="squash")
    assert "closed this with" in ann.get(f"{address}/-/issues/1").text()


@pytest.mark.parametrize("way", ["file", "command", "page"])
def test_a_draft_is_retargeted_reviewed_and_merged_without_its_branch(site: Site, way: str) -> None:
    address, work = site.create(files={"f": b"a\nb\nc\n"}, admins=["ann"])
    ann, here = site.ann, f"{address}/-/patches/1"
    patch = site.mount.mountpoint / f"forge/{work.name}/patches/1"
    for branch, text in (("main", "a\nb\nours\n"), ("next", "top\na\nb\nc\n"), ("topic", "a\nb\nnew\n")):
        git(work, "switch", "-C", branch, "origin/main")
        commit(work, "f", text)
    git(work, "push", "--all", "origin")

    def step(file: str, text: str, command: str, action: str, **form: str) -> None:
        if way == "file":
            (patch / file).write_text(text)
        elif way == "command":
            says(site.mount, command.replace("#", f"{work.name} 1"))
        else:
            ann.submit(ann.get(here), action, **form)

    says(site.mount, f"patch create {work.name} topic --draft")
    obstacles = ["it is a draft", "conflicts in 'f': rebase the patch and push it again"]
    assert (patch / "status").read_text().splitlines() == ann.get(here).texts("#obstacles/li") == obstacles
    assert "ours" not in (patch / "diff").read_text()
    step("base", "next\n", "patch retarget # next", "retarget", new_target="next")
    step("draft", "no\n", "patch ready #", "ready")
    assert (patch / "status").read_text() == "ready\n"
    assert " top\n" in (patch / "diff").read_text() == ann.get(f"{here}/changes?raw=1").response.text
    assert "bbo is not known" in alert(ann.submit(ann.get(here), "reviewers", 400, reviewers="bbo"))
    step("reviewers/bob", "", "review request # bob", "reviewers", reviewers="bob")
    assert f"{work.name} · patch #1" in site.bob.get("/waiting").text("#review")
    if way == "page":
        assert "comes from next" in alert(ann.get(f"{here}/changes?path=f&side=new&line=1", 400))
        page = ann.get(f"{here}/changes?path=f&side=new&line=4")
        page = ann.submit(page, "comment", **{page.all("textarea")[0].attrib["name"]: "Why?"})
        rows = [row.get("id") or row.get("class") for row in page.all("tr")]
        assert rows[rows.index("F1R4") + 1] == "below"
        assert (patch / "threads/1/position").read_text() == "f:4\n"
    site.bob.submit(site.bob.get(here), "request-changes")
    step("reviews/bob/verdict", "dismiss\n", "review dismiss # bob", "dismiss")
    assert os.listdir(patch / "reviews") == os.listdir(patch / "reviewers") == []
    step(
        "ctl",
        "merge delete-branch\n",
        "patch merge # --into next --delete-branch",
        "merge",
        delete_branch="on",
    )
    assert ((patch / "state").read_text(), git(work, "ls-remote", "origin", "topic")) == ("merged\n", "")


def test_by_path_a_push_closes_issues_and_an_import_does_not(site: Site) -> None:
    _, work = site.create(files={})
    top = site.mount.mountpoint / "forge" / work.name
    bare, states = Path(f"{top}.git"), []
    (top / "issues/NEW").write_text("Broken")
    for is_import in (True, False):
        git(work, "commit", "--allow-empty", "-m", "Fixes #1")
        with remotes._closing_no_issues(str(bare)) if is_import else nullcontext():
            git(work, "push", "origin", "main")
        states.append((top / "issues/1/state").read_text())
    assert states == ["open\n", "closed\n"]
    for branch in ("one", "two"):
        commit(work, branch, "text")
        git(work, "push", "origin", f"HEAD:refs/heads/{branch}")
    (top / "patches/NEW").write_text("one\nBy file\n")
    assert says(site.mount, f"patch create {work.name} two --into one") == "3\n"
    found = [(top / "patches" / one).read_text() for one in ("2/title", "2/source", "3/base")]
    assert found == ["By file\n", "one\n", "one\n"]


def test_no_link_is_offered_for_a_ref_that_cannot_have_the_page(site: Site) -> None:
    address, work = site.create(files={})
    refs = "main:refs/tags/of-a-commit", "main^{tree}:refs/tags/of-a-tree", "main:caf\udce9", "main:café"
    git(work, "push", "origin", *refs)
    home = site.ann.get(address).text()
    assert ("of-a-commit" in home, "of-a-tree" in home) == (True, False)
    assert site.ann.get(f"{address}/-/branches").text().count("New patch") == 1


def test_a_hook_follows_a_rename_on_the_page(site: Site) -> None:
    address, work = site.create("hooked", admins=["ann"])
    hook = 'events = ["forge.ref_update"]\nprefix = "forge/hooked/"\ntopic.name = "builds"'
    (site.mount.mountpoint / "cluster/hooks/deploy.toml").write_text(hook)
    policy = 'policy=path "forge/*" { capabilities = ["create", "read", "update", "delete", "sudo"] }'
    made = site.new_token("ann", "--write", "hooked")
    site.mount.aspen("secrets", "write", f"sys/policies/acl/{made['policy']}", policy)
    admin = Visitor(site.url).sign_in(made["token"])
    admin.submit(admin.get(f"{address}/-/settings"), "rename", new_name="moved")
    commit(work, "f", "later")
    git(work, "push", "-q", str(site.mount.mountpoint / "forge/moved.git"), "HEAD:refs/heads/later")
    assert b"forge/moved/refs/heads/later" in site.mount.aspen("hook", "dry-run", "deploy")
    site.mount.aspen("hook", "remove", "deploy")


def test_a_purge_takes_the_quoted_lines_of_dropped_commits_only(site: Site) -> None:
    address, work = site.patch()
    top = site.mount.mountpoint / "forge" / work.name
    (top / "patches/1/threads/NEW").write_text("first:1\nRemove this.")
    (top / "patches/1/state").write_text("closed")
    for refs, quoted in (((), ["proposed"]), (("head", "1"), [])):
        for ref in refs:
            (top.with_suffix(".git") / "refs/patches/1" / ref).unlink()
        site.mount.aspen("forge", "gc", work.name, "--prune", "now", "--force")
        assert (top / "patches/1/threads/1/context").read_text().split() == quoted
        assert site.bob.get(address).texts("#thread-1//td") == quoted


def test_a_shortened_token_comes_with_the_command_that_allows_its_life(site: Site) -> None:
    said = says(site.mount, "forge token ci --ttl 365d")
    site.mount.aspen(*re.search(r"aspen (secrets write sys/.*)", said)[1].split())
    token = site.new_token("ci", "--ttl", "365d")["token"]
    site.mount.aspen("secrets", "write", "sys/auth/token/tune", "max_lease_ttl=768h")
    left_s = site.mount.aspen("secrets", "write", "auth/token/lookup", f"token={token}", "--field", "ttl")
    assert int(left_s) > 364 * 86_400


def test_a_diff_can_ignore_whitespace(site: Site, browser: Browser) -> None:
    address, work = site.create(files={"a": b"x\ny\n"})
    (work / "first").write_text("1\r\n")
    head = commit(work, "a", "  x\nz\n")
    git(work, "push", "origin", "main")
    page = f"{site.url}{address}/-/commit/{head}"
    browser.open(page)
    for link, removed in (("Ignore whitespace", 1), ("Show them", 3)):
        browser.follow(link)
        assert browser.evaluate("document.querySelectorAll('tr.removed').length") == removed


def test_a_merge_names_the_patches_that_stay_on_its_branch(site: Site) -> None:
    address, work = site.create(files={})
    for ref in ("heads/develop", "for/develop"):
        commit(work, "first", ref)
        git(work, "push", "origin", f"HEAD:refs/{ref}")
    site.mount.aspen("patch", "create", work.name, "develop")
    assert "still target develop: 1;" in says(site.mount, f"patch merge {work.name} 2")
    assert "still target develop: #1" in site.bob.get(f"{address}/-/patches/2").text("#merge")


def test_the_button_of_a_merged_patch_opens_its_revert(site: Site) -> None:
    address, work = site.create(files={})
    propose(work, "bad")
    site.mount.aspen("patch", "merge", work.name, "1")
    assert "Revert" not in site.bob.get(f"{address}/-/patches/1").text("#merge")
    merged = site.ann.get(f"{address}/-/patches/1")
    assert site.ann.submit(merged, "revert").response.url.endswith("/patches/2")
    site.mount.aspen("patch", "merge", work.name, "2")
    assert "nothing to revert" in alert(site.ann.submit(site.ann.get(merged.response.url), "revert", 400))
