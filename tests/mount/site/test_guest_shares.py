"""A guest's policy follows their roles, and every entrance allows exactly what those say."""

import hashlib
import itertools
import shutil
import sys
from pathlib import Path

import pytest

from aspenfs.cli import git_shell
from tests.mount.site.team import Person
from tests.support.forge.gits import git, new_key, run
from tests.support.forge.sequences import SSH, SSH_ACCOUNT
from tests.support.waiting import wait_for

SMALL_LOG = True
READER = {"fetch by HTTPS", "fetch by SSH", "LFS download", "page", "issue by page", "issue by API"}
WRITER = READER | {"push by HTTPS", "push by SSH", "LFS upload", "LFS lock", "label by API"}
PUBLIC = {"fetch by HTTPS", "fetch by SSH", "LFS download", "page"}
_NUMBERS = itertools.count()


def invite(team, name, *options):
    team.mount.aspen("account", "invite", name, "--guest", *options)
    return team.log_in(name)


def add(team, name):
    team.mount.aspen("account", "add", name)
    return team.log_in(name)


def call(person, method, **params):
    return person.api("POST", f"/api/v1/{method}", params)


def is_offered(person, repository, service="upload-pack"):
    return person.api("GET", f"/{repository}.git/info/refs?service=git-{service}").ok


def policy_of(team, name):
    return team.read(f"sys/policies/acl/guest-{name}")["policy"]


@pytest.fixture
def allowed(team, tmp_path):
    """Invites the guest max, and returns a function that tries each entrance of a repository as him."""
    guest = invite(team, "max")
    key = new_key()
    team.call("account.add-key", of="max", key=key)
    directory = team.mount.base  # which the account of sshd can reach
    shutil.copy(git_shell.__file__, directory)
    python = f"setpriv --reuid {SSH_ACCOUNT} {Path(sys.executable).resolve()}"
    (directory / "ssh").write_text(SSH.format(python=python, directory=directory))
    (directory / "ssh").chmod(0o755)
    (directory / "key").write_text(f"publickey {key}\n")
    environment = {
        "GIT_SSH": str(directory / "ssh"),
        "SSH_USER_AUTH": str(directory / "key"),
        "SOCKET": team.call("forge.ssh", uid=SSH_ACCOUNT)["socket"],
    }
    git(tmp_path, "init", "-q")
    git(tmp_path, "commit", "-qm", "a", "--allow-empty")

    def tried(name):
        number = next(_NUMBERS)
        results = {}
        https = team.url.replace("//", f"//max:{guest.token}@")
        for way, url in (("HTTPS", f"{https}/forge/{name}.git"), ("SSH", f"git@host:{name}.git")):
            fetch = run(tmp_path, "git", "ls-remote", url, **environment)
            push = run(tmp_path, "git", "push", url, f"HEAD:refs/heads/{way}{number}", **environment)
            results |= {f"fetch by {way}": not fetch.returncode, f"push by {way}": not push.returncode}
        lfs = f"/forge/{name}.git/info/lfs"
        objects = [{"oid": hashlib.sha256(b"large").hexdigest(), "size": 5}]
        for operation in ("download", "upload"):
            batch = {"operation": operation, "objects": objects}
            results[f"LFS {operation}"] = guest.api("POST", f"{lfs}/objects/batch", batch).ok
        results["LFS lock"] = guest.api("POST", f"{lfs}/locks", {"path": f"file{number}"}).ok
        results["page"] = guest.request("GET", f"/forge/{name}/-/issues").status == 200
        results["issue by page"] = guest.post(f"/forge/{name}/-/issues/new", {"title": "a"}).status == 200
        results["issue by API"] = call(guest, "tracker/open", name=name, title="b").ok
        results["label by API"] = call(guest, "tracker/label", name=name, number=1, add=[f"l{number}"]).ok
        return {entrance for entrance, is_allowed in results.items() if is_allowed}

    return tried


def test_each_entrance_follows_a_guests_roles_through_renames(team, allowed):
    aspen = team.mount.aspen
    team.call("forge.create", name="open", readers=["*"], writers=["*"])
    team.call("forge.create", name="public", readers=["anonymous"], writers=["*"])
    team.call("forge.create", name="shop", readers=["*"], writers=["*"])
    assert allowed("shop") == set()
    aspen("forge", "set", "shop", "--reader", "max")
    assert allowed("shop") == READER
    assert 'path "forge/shop" { capabilities = ["read"] }' in policy_of(team, "max")
    aspen("forge", "set", "shop", "--writer", "max")
    assert allowed("shop") == WRITER

    entity = team.read("identity/entity/name/max")["id"]
    team.write(f"identity/entity/id/{entity}", name="maximilian")
    assert team.call("forge.show", name="shop")["writers"][0] == "maximilian"
    aspen("forge", "rename", "shop", "team/store")
    assert allowed("team/store") == WRITER
    (team.mount.mountpoint / "forge/team/store/policy.toml").write_text('writers = ["*"]\n')
    assert allowed("team/store") == READER
    (team.mount.mountpoint / "forge/team").rename(team.mount.mountpoint / "forge/crew")
    assert allowed("crew/store") == READER
    assert allowed("public") == PUBLIC

    without_shares = 'path "forge-account/*" { capabilities = ["update"] }\n'
    aspen("forge", "set", "crew/store", "--reader", "*")
    assert allowed("crew/store") == set()
    assert policy_of(team, "max") == without_shares
    aspen("forge", "create", "new", "--writer", "maximilian")
    assert allowed("new") == WRITER
    aspen("forge", "delete", "new", "--yes")
    assert policy_of(team, "max") == without_shares

    # Even a policy for all repositories does not make the renamed guest one of `*`.
    team.write("sys/policies/acl/guest-max", policy='path "forge/*" { capabilities = ["read"] }')
    assert allowed("open") == set()
    assert allowed("public") == PUBLIC


def test_a_reading_guest_comments_only_by_a_token_for_writing_and_gains_nothing_by_a_group(team):
    team.call("forge.create", name="docs", readers=[], writers=["@outsiders"], admins=["@outsiders"])
    guest = invite(team, "kim", "--read", "docs", "--group", "outsiders")
    for scope, may_comment in (("read", False), ("write", True)):
        token = call(guest, "account/create-token", name=scope, **{scope: ["*"]}).json()["result"]["token"]
        holder = Person(team.url, "kim", token)
        assert is_offered(holder, "docs")
        assert call(holder, "tracker/open", name="docs", title="a").ok == may_comment
    assert call(guest, "tracker/comment", name="docs", number=1, text="b").ok
    assert not call(guest, "tracker/label", name="docs", number=1, add=["bug"]).ok
    assert not is_offered(guest, "docs", "receive-pack")


def test_a_share_by_somebody_who_may_not_invite_has_no_effect_until_its_command_has_run(team):
    guest = invite(team, "eve")
    ann = add(team, "ann")
    page = ann.post("/forge/-/new", {"name": "ann/plans", "readers": "eve"})
    assert "the role of the guest eve in ann/plans has no effect" in page.text()
    assert "only for somebody who may invite guests" in page.text()
    assert not is_offered(guest, "ann/plans")
    team.call("forge.set", name="ann/plans", description="a change that names no role")
    assert not is_offered(guest, "ann/plans")
    team.sh(page.text("pre"))
    assert is_offered(guest, "ann/plans")
    assert "has no effect" not in ann.get("/forge/ann/plans/-/settings").text()

    promoted = call(ann, "forge/set", name="ann/plans", writers=["eve"]).json()["result"]
    assert not is_offered(guest, "ann/plans", "receive-pack")
    team.sh(promoted["missing_shares"][0]["command"])
    assert is_offered(guest, "ann/plans", "receive-pack")
    renamed = ann.post("/forge/ann/plans/-/settings", {"action": "rename", "new_name": "ann/ideas"})
    assert "the role of the guest eve in ann/ideas has no effect" in renamed.text()

    # The mended policy still follows for an administrator, here by the pages.
    team.admin.post("/forge/-/new", {"name": "notes", "readers": "eve"})
    assert is_offered(guest, "notes")


@pytest.mark.parametrize(("name", "cause"), [("sam", "was edited"), ("pat", "was deleted")])
def test_a_policy_that_was_edited_or_deleted_stays_so_and_each_command_says_what_mends_it(team, name, cause):
    guest = invite(team, name)
    own_rule = 'path "secret/data/shop" { capabilities = ["read"] }'
    team.write(f"sys/policies/acl/guest-{name}", policy=policy_of(team, name) + own_rule)
    if cause == "was deleted":
        team.mount.aspen("secrets", "policy", "rm", f"guest-{name}")
    source = team.mount.base / f"{name}.git"
    for command in (
        f"git init -q --bare {source} && aspen forge import {source} {name}0 --reader {name}",
        f"aspen forge create {name}1 --reader {name}",
        f"aspen forge set {name}1 --writer {name}",
        f"echo 'contributors = [\"{name}\"]' | aspen forge policy {name}1 -",
        f"aspen forge rename {name}1 {name}2",
        f"aspen forge show {name}2",
    ):
        warning = team.sh(f"{command} 2>&1 >/dev/null")
        assert cause in warning, command
    assert not is_offered(guest, f"{name}2")
    team.sh(warning.splitlines()[-1])
    assert is_offered(guest, f"{name}2", "receive-pack")
    assert (own_rule in policy_of(team, name)) == (cause == "was edited")
    assert "missing_shares" not in team.call("forge.show", name=f"{name}2")


def test_only_the_readers_of_a_repository_see_the_details_of_its_failing_mirror(team, tmp_path):
    reader = add(team, "director")
    colleague = add(team, "clerk")
    team.call("forge.create", name="clerk/board/takeover", readers=["director"])
    team.mount.aspen("forge", "mirror", "clerk/board/takeover", str(tmp_path / "buyer.git"), check=False)
    assert wait_for(lambda: "mirror_failing" in call(colleague, "cluster/show").text)
    for person, may_read in ((reader, True), (colleague, False)):
        for shown in (call(person, "cluster/show").text, person.get("/cluster").text()):
            assert ("takeover" in shown) == may_read
            assert ("buyer.git" in shown) == may_read
    page = reader.get("/cluster")  # a cause often names its member, so the name does not precede it
    assert any(cause.startswith("the mirror of") for cause in page.texts("p/strong"))
    assert "mirror_failing on " in page.text()
    refusal = colleague.post("/forge/-/new", {"name": "clerk/board"}).text()
    assert "is a folder" in refusal
    assert "takeover" not in refusal
    team.mount.aspen("forge", "delete", "clerk/board/takeover", "--yes")
    assert "mirror failed" in team.mount.new_log()


def test_a_reporting_guest_reports_checks_and_does_not_push(team, tmp_path):
    guest = invite(team, "tester")
    team.call("forge.create", name="tested", reporters=["tester"])
    git(tmp_path, "init", "-q")
    git(tmp_path, "commit", "-qm", "a", "--allow-empty")
    git(tmp_path, "push", "-q", str(team.mount.mountpoint / "forge/tested.git"), "HEAD:refs/heads/main")
    checks = f"/forge/tested.git/checks/{git(tmp_path, 'rev-parse', 'HEAD')}"
    assert guest.api("POST", checks, {"name": "tests", "state": "success"}).status_code == 201
    assert not is_offered(guest, "tested", "receive-pack")
    team.call("forge.set", name="tested", reporters=[])
    assert "tested" not in policy_of(team, "tester")


def test_a_line_that_is_left_in_a_guests_policy_allows_nothing_without_a_role_by_name(team):
    owner = add(team, "una")
    assert call(owner, "forge/create", name="una/app").ok
    guest = invite(team, "lev", "--write", "una/app", "--group", "helpers")
    assert is_offered(guest, "una/app", "receive-pack")
    assert call(owner, "forge/set", name="una/app", readers=["lev"], writers=["@helpers"]).ok
    assert is_offered(guest, "una/app")
    assert not is_offered(guest, "una/app", "receive-pack")
    assert call(owner, "forge/delete", name="una/app").ok
    assert call(owner, "forge/create", name="una/app", writers=["@helpers"]).ok
    assert '"forge/una/app"' in policy_of(team, "lev")  # which its admin may not write
    assert not is_offered(guest, "una/app")
    assert call(owner, "forge/set", name="una/app", readers=["anonymous"]).ok
    assert not call(guest, "tracker/open", name="una/app", title="a").ok

    # An administrator can still share a repository with a whole group, by that group's policy.
    team.call("forge.create", name="common", writers=["@helpers"])
    team.write("sys/policies/acl/helpers", policy='path "forge/common" { capabilities = ["read", "update"] }')
    team.write("identity/group/name/helpers", policies=["helpers"])
    assert is_offered(guest, "common", "receive-pack")


def test_a_guests_group_makes_their_approval_count_only_as_a_rules_reviewer(team, tmp_path):
    rules = [{"refs": "refs/heads/main", "approvals": 1}]
    team.call("forge.create", name="audited", writers=["@auditors"], rules=rules)
    guest = invite(team, "ida", "--read", "audited", "--group", "auditors")
    git(tmp_path, "init", "-q")
    for ref in ("refs/heads/main", "refs/for/main"):
        git(tmp_path, "commit", "-qm", ref, "--allow-empty")
        git(tmp_path, "push", "-q", team.mount.mountpoint / "forge/audited.git", f"HEAD:{ref}")
    head = git(tmp_path, "rev-parse", "HEAD").strip()

    def approval_counts():
        assert call(guest, "tracker/review", name="audited", number=1, verdict="approve", head=head).ok
        shown = call(guest, "tracker/show", name="audited", number=1, kind="patch").json()["result"]
        return shown["reviews"][0]["counts"]

    assert not approval_counts()
    team.call("forge.set", name="audited", protect=["main"], reviewers=["@auditors"])
    assert approval_counts()
