"""The part of `tools/stress gitea-import` that saves releases and attachments with --save-to.

It runs against two Giteas. One serves the files itself. The other requires a sign-in, redirects downloads to
a real object store, and has a ROOT_URL at which a server records each request.
"""

import json
import os
import subprocess

from tests.support.forge.gitea_answers import FakeGitea
from tests.support.forge.gits import PLAIN, commit, git, make
from tests.support.forge.gits import run as run_program
from tests.support.mount.mounting import BIN
from tests.support.object_store.isolation import isolate_from_aws
from tests.support.object_store.servers import ACCESS_KEY, BUCKET, SECRET_KEY, SeaweedFS
from tools.harness.dispatch import CLEANUP
from tools.harness.fixtures import scratch
from tools.stress_runs.gitea_server import Gitea

REPOSITORY = "/repos/ann/shipped"
LARGE_BYTES = 40 << 20
_WITH_STORE = """\
[server]
ROOT_URL = {root_url}
[service]
REQUIRE_SIGNIN_VIEW = true
[attachment]
STORAGE_TYPE = minio
SERVE_DIRECT = true
MINIO_ENDPOINT = 127.0.0.1:{port}
MINIO_ACCESS_KEY_ID = {access_key}
MINIO_SECRET_ACCESS_KEY = {secret_key}
MINIO_BUCKET = {bucket}
"""


def fill(gitea):
    """Returns the content of each attachment by its UUID, and by a pattern for the path of its hard link."""
    api = gitea.api
    browser = gitea.browser()
    by_uuid, by_path = {}, {}

    def attach(place, name, path, content=None):
        content = os.urandom(100) if content is None else content
        by_uuid[gitea.attach(f"{REPOSITORY}{place}", name, content)] = by_path[path] = content

    def paste(name, path=None):
        """Uploads as the editor of a page does. Only that can attach a file to a review."""
        content = os.urandom(100)
        uuid = browser.upload("/ann/shipped/pulls/2", "/ann/shipped/issues/attachments", name, content)
        by_uuid[uuid] = content
        if path:
            by_path[path] = content
        return uuid

    api("POST", "/user/repos", name="shipped", private=True, default_branch="main")
    work = make(scratch() / "work")
    git(work, "checkout", "-q", "-b", "change")
    head = commit(work, "text", "line\n")
    gitea.push(work, "ann/shipped", "main", "change")
    api("POST", f"{REPOSITORY}/issues", title="Bug")
    api("POST", f"{REPOSITORY}/pulls", title="Change", head="change", base="main")
    attach("/issues/1", "log.txt", "issues/1/description/log.txt")
    attach("/issues/1", "log.txt", "issues/1/description/2-log.txt")
    attach("/issues/1", "../../../../../up.txt", "issues/1/description/_._.._.._.._.._up.txt")
    attach("/issues/1", "字" * 200 + ".txt", "issues/1/description/字*~*字.txt")
    attach("/issues/2", "empty.txt", "pulls/2/description/empty.txt", b"")
    for number, kind in ((1, "issues"), (2, "pulls")):
        comment = api("POST", f"{REPOSITORY}/issues/{number}/comments", body="See the file")["id"]
        attach(f"/issues/comments/{comment}", "c.txt", f"{kind}/{number}/*-ann-{comment}/c.txt")
    page = "/ann/shipped/pulls/2"
    line = {"origin": "diff", "side": "proposed", "line": 1, "path": "text", "latest_commit_id": head}
    files = paste("line.txt", "pulls/2/*/line.txt")
    browser.post(page, f"{page}/files/reviews/comments", content="Here", files=files, **line)
    files = paste("review.txt", "pulls/2/*/review.txt")
    browser.post(
        page, f"{page}/files/reviews/submit", type="comment", content="See", commit_id=head, files=files
    )
    api("PATCH", f"{REPOSITORY}/pulls/2", state="closed")
    pasted = paste("Größe.txt")  # no text lists it
    by_path[f"attachments/{pasted}/Größe.txt"] = by_uuid[pasted]
    api("PATCH", f"{REPOSITORY}/issues/1", body=f"![](/attachments/{pasted})")
    for number in range(1, 8):  # more than a page
        fields = {"name": f"Ünï {number}", "body": f"Notes {number}", "target_commitish": "main"}
        flags = {"prerelease": number == 6, "draft": number == 7}
        release = api("POST", f"{REPOSITORY}/releases", tag_name=f"app/v{number}", **fields, **flags)["id"]
        content = os.urandom(LARGE_BYTES) if number == 1 else None
        attach(f"/releases/{release}", "app.zip", f"releases/app_v{number}/app.zip", content)
    return by_uuid, by_path


def check(gitea, mount, name, folder):
    """Imports as `name`, to a full disk, with a token that only reads, and with one that also sees drafts."""
    by_uuid, by_path = fill(gitea)
    reader = gitea.new_token("ann", "read:repository,read:issue")

    def imported(token, target, code=0):
        command = [str(BIN / "aspen"), "forge", "import", f"{gitea.url}/ann/shipped", name, "--gitea"]
        environment = {**mount.environment, **PLAIN, "GITEA_TOKEN": token}
        done = run_program(folder.parent, *command, "--save-to", str(target), timeout_s=300, **environment)
        print(said := done.stdout.decode())
        assert done.returncode == code
        assert token not in said
        assert "X-Amz" not in said
        return said

    def releases():
        return [
            one for page in (1, 2) for one in gitea.api("GET", f"{REPOSITORY}/releases?limit=5&page={page}")
        ]

    small = scratch()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=8m,mode=700", "none", small], check=True)
    CLEANUP.callback(subprocess.run, ["umount", "-l", small], check=True)
    assert "app.zip: No space left on device" in imported(reader, small, 1)
    assert {one.name for one in small.rglob("*") if one.is_file()} == {"release.md", "reviews-cache.json"}

    said = imported(reader, folder)
    assert "releases (6 of 6), attachments (15 of 15)" in said
    assert "not imported: drafts of releases" in said
    said = imported(gitea.tokens["ann"], folder)
    assert "releases (7 of 7), attachments (16 of 16)" in said
    assert "new attachments (1)" in said
    assert "drafts of releases" not in said
    before = releases()  # with the count of each file's downloads
    assert "saved: releases (7), unchanged attachments (17)" in imported(gitea.tokens["ann"], folder)
    assert releases() == before

    saved = folder / name
    assert {one.parent.name: one.read_bytes() for one in saved.glob("attachments/*/*")} == by_uuid
    for pattern, content in by_path.items():
        assert [one.read_bytes() for one in saved.glob(pattern)] == [content], pattern
    assert len(before) == 7
    for theirs in before:
        tag = theirs["tag_name"].replace("/", "_")
        _, head, notes = (saved / f"releases/{tag}/release.md").read_text().split("---\n")
        ours = {key: json.loads(value) for key, value in (one.split(": ", 1) for one in head.splitlines())}
        assert (ours["title"], ours["tag"], notes.strip()) == (
            theirs["name"],
            theirs["tag_name"],
            theirs["body"],
        )
        assert (ours["draft"], ours["prerelease"]) == (theirs["draft"], theirs["prerelease"])
        assert (ours["author"], ours["date"]) == ("ann", theirs["published_at"])
    assert not [one for one in (folder, *folder.rglob("*")) if one.stat().st_mode & 0o077]


def check_both(gitea, mount):
    """Saves from `gitea` and from one with an object store, into one folder in the mount."""
    folder = mount.mountpoint / "files/saved"
    check(gitea, mount, "team/shipped", folder)
    isolate_from_aws()
    store = CLEANUP.enter_context(SeaweedFS())
    recorder = CLEANUP.enter_context(FakeGitea(scratch()))
    root_url = f"http://127.0.0.1:{recorder.server_port}/"
    login = {"access_key": ACCESS_KEY, "secret_key": SECRET_KEY, "bucket": BUCKET}
    redirecting = Gitea(_WITH_STORE.format(root_url=root_url, port=store.port, **login))
    check(redirecting, mount, "team/stored", folder)
    asset = redirecting.api("GET", f"{REPOSITORY}/issues/1/assets")[0]
    assert asset["browser_download_url"].startswith(root_url)
    assert redirecting.browser().ask(f"/attachments/{asset['uuid']}")[0] in (302, 303, 307)
    assert recorder.asked == []
