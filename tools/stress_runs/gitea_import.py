"""`aspen forge import --gitea` from a real Gitea with issues, pull requests, reviews and a file in Git LFS.

The first import is killed, and the second one must end with all that Gitea's API shows. Then both sides
change and it is repeated. Then releases and attachments are saved. Last, aspenfs takes over the address of
another Gitea, and an old release must build there. It needs FUSE, git-lfs, the object store that `tools/test`
installs, and `gitea` and `go`, or `micromamba`, on the PATH.
"""

import base64
import json
import os
import signal
import subprocess
from datetime import datetime
from functools import partial

from tests.support.forge.gits import PLAIN, commit, git, make
from tests.support.forge.gits import run as run_program
from tests.support.mount.mounting import BIN
from tests.support.waiting import wait_for
from tools.harness.fixtures import new_mount, scratch
from tools.stress_runs import gitea_address, gitea_attachments
from tools.stress_runs.gitea_server import Gitea

# Pages of five entries, and a migration from this Gitea into itself.
SETTINGS = "[api]\nMAX_RESPONSE_ITEMS = 5\n[migrations]\nALLOW_LOCALNETWORKS = true\n"
APP = "/repos/ann/app"
ISSUES = 12
FORKED, MERGED, CLOSED, OPEN = range(ISSUES + 1, ISSUES + 5)
LARGE = "large " * 200_000
ONLY_IN_FORK = "an LFS object that only the fork has"
LINES = [f"line {number}\n" for number in range(1, 31)]


def add_arguments(parser):
    parser.add_argument("--address-only", action="store_true", help="only take over Gitea's address")


def fill(gitea, work):
    api = gitea.api
    gitea.add_user("bob")
    api("POST", "/user/repos", name="app", private=True, default_branch="main")
    api("PUT", f"{APP}/collaborators/bob", permission="write")
    git(work, "lfs", "install", "--local")
    commit(work, "text", "".join(LINES))
    git(work, "tag", "-a", "v1", "-m", "One")
    gitea.push(work, "ann/app", "main", "v1")
    label = api("POST", f"{APP}/labels", name="kind/bug", color="#ff0000")["id"]
    api("POST", f"{APP}/issues", title="Long", body="long line\n" * 8_000, labels=[label], assignees=["bob"])
    # With a whole page of comments on one issue, Gitea's own migration would never end.
    for number in range(2, ISSUES + 1):
        api("POST", f"{APP}/issues", "bob", title=f"Issue {number}", body=f"Ünïcode {number}")
        api("POST", f"{APP}/issues/{max(2, number - number % 4)}/comments", body=f"Comment {number}")
    api("PATCH", f"{APP}/issues/2", "bob", state="closed")
    api("POST", f"{APP}/forks", "bob", name="app")
    for branch, owner in (("forked", "bob"), ("merged", "ann"), ("closed", "bob"), ("open", "ann")):
        git(work, "checkout", "-q", "-b", branch, "main")
        commit(
            work,
            *(("text", "".join(LINES[:5] + LINES[6:]) + "new\n") if branch == "forked" else (branch, "")),
        )
        gitea.push(work, f"{owner}/app", branch, user=owner)
        api("POST", f"{APP}/pulls", owner, title=branch, head=f"{owner}:{branch}", base="main")
    review = partial(api, "POST", f"{APP}/pulls/{FORKED}/reviews")
    added, removed = {"path": "text", "new_position": 30}, {"path": "text", "old_position": 6}
    review(
        event="REQUEST_CHANGES", body="No", comments=[added | {"body": "Why?"}, removed | {"body": "Keep"}]
    )
    reply = review("bob", event="COMMENT", comments=[added | {"body": "Because"}])
    first = api("GET", f"{APP}/pulls/{FORKED}/reviews/{reply['id'] - 1}/comments")
    resolved = {"action": "Resolve", "origin": "timeline", "comment_id": min(one["id"] for one in first)}
    gitea.browser().post(f"/ann/app/pulls/{FORKED}", "/ann/app/issues/resolve_conversation", **resolved)
    git(work, "checkout", "-q", "forked")
    git(work, "lfs", "track", "*.bin")
    (work / "fork.bin").write_text(ONLY_IN_FORK)
    git(work, "add", ".")
    git(work, "commit", "-q", "--amend", "-m", "Amended")
    gitea.push(work, "bob/app", "+forked", user="bob")
    for _ in range(4):
        review("bob", event="COMMENT", body="More")
    review(event="APPROVED")
    review(event="PENDING", body="A draft")
    assert wait_for(
        lambda: gitea.send("POST", f"{APP}/pulls/{MERGED}/merge", '{"Do": "squash"}')[0] == 200, 60
    )
    api("PATCH", f"{APP}/pulls/{CLOSED}", state="closed")
    api("DELETE", "/repos/bob/app/branches/closed", "bob")
    git(work, "checkout", "-q", "-b", "large", "main")
    git(work, "lfs", "track", "*.bin")
    commit(work, "a.bin", LARGE)
    gitea.push(work, "ann/app", "large")
    api("PATCH", f"{APP}/pulls/{OPEN}", title="WIP: open")
    api("POST", f"{APP}/pulls/{OPEN}/requested_reviewers", reviewers=["bob"])
    api("POST", f"{APP}/tag_protections", name_pattern="r*", whitelist_usernames=["ann"])
    api("POST", f"{APP}/releases", tag_name="v1")
    api("POST", f"{APP}/milestones", title="Soon")
    api("POST", f"{APP}/wiki/new", title="Home", content_base64="SGk=")
    gitea.attach(f"{APP}/issues/1", "a.txt", b"a")


def differences(gitea, aspen, numbers):
    """Yields the items that differ from Gitea's in a field or a comment."""
    for number in numbers:
        theirs = gitea.api("GET", f"{APP}/issues/{number}")
        pull, comments = theirs["pull_request"], gitea.api("GET", f"{APP}/issues/{number}/comments")
        ours = aspen("patch" if pull else "issue", "show", "app", str(number))
        expected = {
            "title": theirs["title"],
            "body": theirs["body"],
            "author": f"gitea:{theirs['user']['login']}",
            "state": "merged" if pull and pull["merged"] else theirs["state"],
            "created_ns": int(datetime.fromisoformat(theirs["created_at"]).timestamp()) * 10**9,
        }
        if pull:
            found = gitea.api("GET", f"{APP}/pulls/{number}")
            expected |= {"head": found["head"]["sha"], "merged_as": found["merge_commit_sha"] or ""}
        if number != FORKED:
            expected["texts"] = [one["body"] for one in comments]
        ours["texts"] = [one["text"] for one in ours["timeline"] if "text" in one]
        if expected != (got := {name: ours[name] for name in expected}):
            yield f"#{number} is {got}, not {expected}"


def run(arguments):
    if not arguments.address_only:
        check_import()
    gitea_address.check()
    print("findings: 0")


def check_import():
    gitea, work, mount = Gitea(SETTINGS), make(scratch() / "work"), new_mount().start()
    fill(gitea, work)
    token, path = gitea.tokens["ann"], mount.mountpoint / "forge/app.git"
    environment = {**mount.environment, **PLAIN, "GITEA_TOKEN": token}

    def command(name):
        return [str(BIN / "aspen"), "forge", "import", f"{gitea.url}/ann/{name}", "--gitea"]

    def imported(name="app"):
        done = run_program(work, *command(name), timeout_s=300, **environment)
        print(said := done.stdout.decode())
        assert done.returncode == 0
        assert token not in said
        return said

    def aspen(*words):
        return json.loads(mount.aspen(*words, "--json"))

    with subprocess.Popen(command("app"), env=environment, start_new_session=True) as first:
        assert wait_for((path.with_suffix("") / "issues/2").exists, 120)
        os.killpg(first.pid, signal.SIGKILL)
    said = imported()
    for what in ("attachments", "releases", "milestones", "wiki pages", "tag protections"):
        assert f"not imported: {what} (1)" in said
    assert not (found := [*differences(gitea, aspen, range(2, OPEN + 1))]), found
    long, forked = aspen("issue", "show", "app", "1"), aspen("patch", "show", "app", str(FORKED))
    assert (long["labels"], long["assignees"]) == (["kind:bug"], ["gitea:bob"])
    assert (long["body"] + long["timeline"][-1]["text"]).count("long line\n") == 8_000
    texts = [(one["text"], one["thread"]) for one in forked["timeline"] if "text" in one]
    assert sorted(texts) == [("Because", 1), ("Keep", 2), *[("More", 0)] * 4, ("No", 0), ("Why?", 1)], texts
    threads = aspen("review", "threads", "app", str(FORKED))
    assert [(one["resolved_by"], one["position"], one["origin"]["context"][-1]) for one in threads] == [
        ("gitea:ann", {"path": "text", "side": "new", "line": 30}, "new"),
        ("", {"path": "text", "side": "old", "line": 6}, "line 6"),
    ], threads
    draft = aspen("patch", "show", "app", str(OPEN))
    assert (draft["source"], draft["draft"], draft["requested_reviewers"]) == ("open", True, ["gitea:bob"])
    assert (len(forked["revisions"]), forked["reviews"]) == (2, [])
    assert (path.with_suffix("") / "branches/large/a.bin").read_text() == LARGE
    assert ONLY_IN_FORK in [one.read_text() for one in path.glob("lfs/objects/*/*/*")]
    assert f"issues ({ISSUES} of {ISSUES}), pull requests (4 of 4), comments (11 of 11)" in said
    assert "field" not in said
    assert f"imported: unchanged ({OPEN})\n" in imported()

    assert aspen("issue", "create", "app", "Ours")["number"] == OPEN + 1
    gitea.api("POST", f"{APP}/issues", title="Theirs")
    gitea.api("PATCH", f"{APP}/issues/2", title="Reopened", state="open")
    edited = gitea.api("GET", f"{APP}/issues/4/comments")[0]["id"]
    gitea.api("PATCH", f"{APP}/issues/comments/{edited}", body="Edited")
    git(work, "checkout", "-q", "open")
    commit(work, "open", "more\n")
    gitea.push(work, "ann/app", "open")
    assert wait_for(
        lambda: gitea.send("POST", f"{APP}/pulls/{FORKED}/merge", '{"Do": "merge"}')[0] == 200, 60
    )
    assert f"#{OPEN + 1} has the number {OPEN + 2}" in imported()
    assert not (found := [*differences(gitea, aspen, range(2, OPEN + 1))]), found
    assert aspen("issue", "show", "app", str(OPEN + 1))["title"] == "Ours"
    assert len(aspen("patch", "show", "app", str(OPEN))["revisions"]) == 2
    refs = ("ls-remote", "--heads", "--tags")
    theirs = git(work, *refs, gitea.remote("ann/app")).splitlines()
    assert git(work, *refs, str(path)).splitlines() == [one for one in theirs if "\t" in one]  # no warning

    # Gitea migrates from itself as it does from GitHub.
    source = {"clone_addr": f"{gitea.url}/ann/app", "service": "gitea", "auth_token": token}
    gitea.api("POST", "/repos/migrate", repo_name="migrated", issues=True, pull_requests=True, **source)
    assert "the authors of what Gitea has migrated" in imported("migrated")
    assert len({aspen("patch", "show", name, str(FORKED))["head"] for name in ("app", "migrated")}) == 1

    gitea_attachments.check_both(gitea, mount)

    assert aspen("check")["clean"]
    assert aspen("forge", "show", "app")["readers"] == []
    mount.assert_healthy()
    mount.stop()
    secrets = ("-e", token, "-e", base64.b64encode(f"aspen:{token}".encode()).decode())
    assert run_program(mount.state, "grep", "-rlF", "-D", "skip", *secrets, ".").returncode == 1
