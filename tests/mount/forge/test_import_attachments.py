"""`aspen forge import --gitea --save-to DIR` saves releases and attachments, and names what it could not."""

import subprocess
import threading
from itertools import repeat
from uuid import UUID

import pytest
from ruamel.yaml import YAML

from tests.support.control.calling import REFUSED, USAGE, Aspen
from tests.support.forge.gitea_answers import TOKEN, FakeGitea, at, issue, release, written
from tests.support.forge.gits import PLAIN, commit, git, make
from tests.support.mount.mounting import BIN
from tests.support.waiting import DEADLINE_S, wait_for

MIB = 1 << 20


@pytest.fixture
def gitea(tmp_path, monkeypatch):
    for name, value in {**PLAIN, "GITEA_TOKEN": TOKEN}.items():
        monkeypatch.setenv(name, value)
    (tmp_path / "ann").mkdir()
    make(tmp_path / "ann/app.git")
    with FakeGitea(tmp_path) as server:
        server.answers |= {"/issues": [], "/issues/comments": [], "/releases": []}
        yield server


class Import:
    """Imports into a repository of the test's own, whose files are saved in `folder`."""

    def __init__(self, mount, gitea, tmp_path):
        self.aspen = Aspen(mount.state)
        self.plain = f"forge import {gitea.url} {tmp_path.name}/app.git --gitea"
        self.line = f"{self.plain} --save-to {tmp_path}/saved"
        self.folder = tmp_path / "saved" / tmp_path.name / "app"

    def __call__(self, code=0):
        return self.aspen(self.line, code)

    def files(self, below=""):
        top = self.folder / below
        found = (one for one in top.rglob("*") if one.is_file() and one.suffix not in (".md", ".json"))
        return {str(one.relative_to(top)): one.read_bytes() for one in found}

    def release(self, name):
        _, fields, notes = (self.folder / "releases" / name / "release.md").read_text().split("---\n", 2)
        return YAML(typ="safe").load(fields), notes.strip()


@pytest.fixture
def save(mount, gitea, tmp_path):
    return Import(mount, gitea, tmp_path)


def link(asset):
    return f"/attachments/{asset['uuid']}"


def add_reviewed_pull(gitea, **more):
    """Adds the closed pull request 2. Its review is the comment 20, and has the comment 21 on a line."""
    source = gitea.root / "ann/app.git"
    base = git(source, "rev-parse", "HEAD")
    git(source, "update-ref", "refs/pull/2/head", commit(source, "f", "new\n"))
    gitea.answers["/issues"].append(issue(2, "Pull", pull_request={"merged": False}, state="closed", **more))
    gitea.answers |= {
        "/issues/2/timeline": [],
        "/pulls/2": {
            "state": "closed",
            "merged": False,
            "merge_base": base,
            "base": {"ref": "main"},
            "head": {},
        },
        "/pulls/2/reviews": [
            written(1, "cy", "See", state="COMMENT", comments_count=1, html_url="/pulls/2#issuecomment-20")
        ],
        "/pulls/2/reviews/1/comments": [written(21, "cy", "Here", path="f", position=1, submitted_at=None)],
    }


def test_each_file_is_saved_by_its_link_and_by_its_text_and_only_once(gitea, save):
    logs = [gitea.attach("log.txt", b"log %d" % number) for number in range(6)]
    gitea.answers["/issues"].append(issue(1, "Bug", assets=logs[:2]))
    gitea.answers["/issues/comments"].append(written(7, "bob", "", issue_url="/issues/1", assets=[logs[2]]))
    add_reviewed_pull(gitea, assets=[logs[3]])
    gitea.answers |= {"/issues/comments/20/assets": [logs[4]], "/issues/comments/21/assets": [logs[5]]}
    gitea.answers["/releases"].append(release(1, "v1"))

    said = save.aspen(save.plain)
    for what in ("attachments (4)", "releases (1)", "files attached to reviews"):
        assert "--save-to DIR" in said.split(f"not imported: {what}")[1].splitlines()[0]

    said = save()
    assert f"saved: releases (1), new attachments (6) in {save.folder}\n" in said
    assert "releases (1 of 1), attachments (6 of 6);" in said
    assert "--save-to" not in said
    assert "not imported: reactions" in said
    assert save.files() == {
        **{f"attachments/{one['uuid']}/log.txt": b"log %d" % number for number, one in enumerate(logs)},
        "issues/1/description/log.txt": b"log 0",
        "issues/1/description/2-log.txt": b"log 1",
        "issues/1/2020-01-01-bob-7/log.txt": b"log 2",
        "pulls/2/description/log.txt": b"log 3",
        "pulls/2/2020-01-01-cy-20/log.txt": b"log 4",
        "pulls/2/2020-01-01-cy-21/log.txt": b"log 5",
    }

    def changes():
        return {one: one.stat().st_ctime_ns for one in save.folder.rglob("*")}

    before = changes()
    gitea.asked.clear()
    assert "attachments (6 of 6)" in save()
    assert [one for one in gitea.asked if "attachments" in one or "assets" in one or "reviews" in one] == []
    assert changes() == before

    whole = save.files()
    (save.folder / "issues/1/description/log.txt").write_bytes(b"cut")
    (save.folder / f"attachments/{logs[5]['uuid']}/log.txt").unlink()
    assert "new attachments (2)" in save()
    assert save.files() == whole

    gitea.answers["/issues/comments/21/assets"].append(gitea.attach("late.txt", b"late"))
    gitea.answers["/issues"][1]["updated_at"] = at(5)
    assert "attachments (7 of 7)" in save()
    (save.folder / "reviews-cache.json").write_text("[edited")
    assert "attachments (7 of 7)" in save()


def test_a_release_has_its_notes_and_its_current_files(gitea, save):
    program = gitea.attach("app", b"monday")
    named_like_notes = gitea.attach("release.md", b"theirs")
    title = 'Ünï: "one"\n---'
    nightly = release(1, "app/nightly", program, named_like_notes, name=title, body="# New\n\n---\n\nAll")
    gitea.answers["/releases"] += [nightly | {"prerelease": True}, release(2, "app_nightly", author=None)]
    assert "not imported: drafts of releases, if there are any" in save()
    fields, notes = save.release("app_nightly")
    assert notes == nightly["body"]
    assert fields == {
        "title": title,
        "tag": "app/nightly",
        "target": "main",
        "draft": False,
        "prerelease": True,
        "author": "ann",
        "date": at(0),
        "files": {"app": link(program), "2-release.md": link(named_like_notes)},
        "external": {},
    }
    assert (save.folder / "releases/app_nightly/2-release.md").read_bytes() == b"theirs"
    assert save.release("2-app_nightly")[0]["author"] == "Ghost"

    gitea.answers["/releases"][0] = release(1, "app/nightly", gitea.attach("app", b"friday"), draft=True)
    assert "drafts of releases" not in save()
    assert save.release("app_nightly")[0]["draft"] is True
    assert save.files("releases") == {"app_nightly/app": b"friday"}
    assert save.files(f"attachments/{program['uuid']}") == {"app": b"monday"}


def test_names_from_the_server_stay_in_the_folder(gitea, save, tmp_path):
    names = ["../" * 5 + "up", f"{tmp_path}/absolute", "..", "", "a\0\n\x1b[2J", "字" * 255]
    assets = [gitea.attach(name, b"content") for name in names]
    no_uuid = gitea.attach("a", b"content", uuid="../ann/app.git/HEAD")
    gitea.answers["/releases"].append(release(1, "../../../..", *assets, no_uuid))
    before = {*tmp_path.rglob("*")}
    said = save(REFUSED)
    assert "attachments (6 of 7)" in said
    assert "not a valid UUID" in said
    assert len(save.files("attachments")) == len(save.files("releases")) == 6
    outside = {one for one in tmp_path.rglob("*") if not one.is_relative_to(save.folder)}
    assert outside - before == {save.folder.parent, tmp_path / "saved"}


def test_the_token_goes_to_no_other_host_and_follows_no_redirect(gitea, save, tmp_path):
    with FakeGitea(tmp_path) as other:
        origin = other.url.removesuffix("/ann/app")
        other.needs_sign_in = False
        other.files["/bucket/a"] = {}, b"stored"
        stored = gitea.attach("stored", b"stored")
        back = gitea.attach("back", b"back")
        rooted = gitea.attach("rooted", b"rooted", browser_download_url=f"{origin}/root-url")
        external = gitea.attach("mirror", b"", type="external", browser_download_url=f"{origin}/external")
        gitea.faults[link(stored)] = [(303, {"Location": f"{origin}/bucket/a?signature=s3cret"})]
        gitea.faults[link(back)] = [(307, {"Location": f"{origin}/gone?signature=s3cret"})]
        other.faults["/gone"] = [(302, {"Location": gitea.url.replace("/ann/app", "/sign-in")})]
        gitea.answers["/releases"].append(release(1, "v1", stored, back, rooted, external))
        said = save(REFUSED)
        assert (other.asked, other.tokens) == (["/bucket/a", "/gone"], ["", ""])
    assert gitea.tokens[gitea.asked.index("/sign-in")] == ""
    assert "s3cret" not in said
    assert save.files("releases") == {"v1/stored": b"stored", "v1/rooted": b"rooted"}
    assert "not imported: the files of the release v1 that are on other sites (1)" in said
    assert save.release("v1")[0]["external"] == {"mirror": f"{origin}/external"}


def test_what_is_not_the_file_is_named_as_missing_and_the_others_are_saved(gitea, save):
    causes = {
        "lost": "Gitea returned HTTP status 500",
        "short": "received only 2 of the 4 bytes",
        "endless": "the download is larger than the 4 bytes",
        "page": "received a web page instead of the file",
        "loop": "too many redirects: the limit is 5",
        "local": "Gitea redirects to an address that is not HTTP or HTTPS",
    }
    assets = {name: gitea.attach(name, b"1234") for name in (*causes, "unmeasured")}
    assets["page"]["size"] = assets["unmeasured"]["size"] = 0
    whole = dict(gitea.files)
    gitea.files[link(assets["short"])] = {}, b"12"
    gitea.files[link(assets["endless"])] = {}, repeat(bytes(MIB))
    gitea.files[link(assets["page"])] = {"Content-Type": "text/html; charset=utf-8"}, b"<h1>Sign in</h1>"
    gitea.faults[link(assets["lost"])] = [(500, {})]
    gitea.faults[link(assets["loop"])] = [(302, {"Location": link(assets["loop"])})] * 6
    gitea.faults[link(assets["local"])] = [(302, {"Location": f"file://{gitea.root}/ann/app.git/.git/HEAD"})]
    gitea.answers["/issues"].append(issue(1, "Bug", assets=[*assets.values()]))
    said = save(REFUSED)
    for name, cause in causes.items():
        assert f"missing: {name} of #1, {link(assets[name])}: {cause}" in said
    assert "attachments (1 of 7)" in said
    assert [*save.files().values()] == [b"1234"] * 2
    gitea.files |= whole
    assert "attachments (7 of 7)" in save()


def test_a_file_that_is_only_linked_is_saved_and_a_dead_link_fails_nothing(gitea, save):
    pasted = gitea.attach("", b"image")
    gitea.files[link(pasted)][0]["Content-Disposition"] = "inline; filename*=UTF-8''..%2FGr%C3%B6%C3%9Fe.png"
    raw = gitea.attach("", b"raw")
    gitea.files[link(raw)][0]["Content-Disposition"] = 'inline; filename="ü.png"'.encode().decode("latin-1")
    dead = f"/attachments/{UUID(int=99)}"
    body = f"![]({link(pasted)}) <img src='{link(raw)[1:]}'> [old](https://git.example.org/ann/app{dead})"
    gitea.answers["/issues"].append(issue(1, "Bug", body=body))
    assert (
        f"linked files that Gitea does not supply (1): {dead} in #1 (Gitea returned HTTP status 404" in save()
    )
    assert save.files("attachments") == {
        f"{pasted['uuid']}/_._Größe.png": b"image",
        f"{raw['uuid']}/ü.png": b"raw",
    }
    assert "unchanged attachments (2)" in save()


def test_releases_and_files_of_reviews_that_gitea_hides_are_named_each_time(gitea, save):
    add_reviewed_pull(gitea)
    gitea.answers[""]["release_counter"] = 3
    gitea.faults["/releases"] = [(403, {})] * 2
    for _ in range(2):
        said = save(REFUSED)
        assert "missing: releases that Gitea counts and does not list (3)" in said
        assert "not imported: files attached to reviews that Gitea does not list: #2" in said


def test_a_download_that_breaks_off_begins_again(gitea, save):
    cut = gitea.attach("cut", b"whole", size=0)
    bodies = iter([b"wh", b"whole"])
    gitea.files[link(cut)] = lambda: ({"Content-Length": 5}, next(bodies))
    gitea.answers["/releases"].append(release(1, "v1", cut))
    assert "waiting 1 s for the source: the connection was closed 3 bytes before the end" in save()
    assert save.files("releases") == {"v1/cut": b"whole"}


def test_a_download_is_streamed_and_a_killed_one_leaves_no_file_with_its_name(mount, gitea, save):
    def stalling():
        yield bytes(2 * MIB)
        killed.wait(DEADLINE_S)

    killed = threading.Event()
    large = gitea.attach("large", bytes(3 * MIB))
    whole = dict(gitea.files)
    gitea.files[link(large)] = {"Content-Length": 3 * MIB}, stalling()
    gitea.answers["/releases"].append(release(1, "v1", large))
    environment = {**mount.environment, **PLAIN, "GITEA_TOKEN": TOKEN}
    with subprocess.Popen([BIN / "aspen", *save.line.split()], env=environment) as first:
        has_begun = wait_for(lambda: any(save.files().values()), DEADLINE_S)
        first.kill()
    killed.set()
    assert has_begun
    assert [*save.files()] == [".partial"]
    gitea.files |= whole
    save()
    assert save.files().keys() == {f"attachments/{large['uuid']}/large", "releases/v1/large"}


def test_an_unfit_folder_is_refused_before_anything_is_imported(gitea, save, tmp_path):
    (tmp_path / "saved").mkdir()
    (tmp_path / "saved").chmod(0o755)
    assert "chmod 700" in save(REFUSED)
    assert "No such file" in save.aspen(f"{save.plain} --save-to ''", REFUSED)
    assert "--save-to needs --gitea" in save.aspen(save.line.replace("--gitea", ""), USAGE)
    assert gitea.asked == []
