"""Deploys from the forge, on changing hosts, equal a fresh clone or fail."""

import random
import re
from functools import partial

import pytest

from tests.support.forge.gits import commit, git, make, refused, run
from tests.support.mount.clusters import WAIT_S, Cluster
from tests.support.mount.mounting import ROOT
from tests.support.mount.networks import ProxyNetwork
from tests.support.sizes import sized
from tests.support.waiting import wait_for

SMALL_LOG = True
NOBODY, SEED = 65534, 1
pytestmark = [pytest.mark.needs("mounts"), pytest.mark.timeout(400)]


@pytest.fixture(scope="module")
def hosts():
    with Cluster(3, network=ProxyNetwork(3), deadline_s=390) as cluster:
        for node in cluster:
            node.options = f"allow_other,hooks={node.base}/hooks.toml"
        cluster.start()
        yield cluster


def test_a_checkout_fails_only_if_it_leaves_a_deleted_file_and_keeps_the_default_branch(hosts):
    first, second, _ = hosts
    first.call("forge.create", name="r", writers=["*"])
    work, bare = make(first.base / "checked"), first.mountpoint / "forge/r.git"
    shared, local = second.mountpoint / "files/out", second.base / "out"
    run(work, "install", "-d", "-o", str(NOBODY), shared, local)

    def check_out(node, tree, outcome=git, command="checkout -f main", uid=NOBODY):
        there = f"--git-dir={node.mountpoint}/forge/r.git", f"--work-tree={node.mountpoint / tree}"
        return outcome(node.base, *there, *command.split(), uid=uid)

    (work / "pages").mkdir()
    for name in ("pages/old", "setting"):  # the second host has no index, and then a stale one
        commit(work, name, "withdrawn")
        git(work, "push", bare, "main", f"main:refs/tags/{name}")
        check_out(first, "files/out")
        git(work, "reset", "--hard", "HEAD~")
        git(work, "push", "-f", bare, "main")
        for command in ("checkout -f main", "reset --hard"):
            check_out(second, shared, refused, command)
        assert f"(1): '{name}'" in second.new_log()
        (local / "setting").write_text("never in git")
        check_out(second, local, uid=0)
        (shared / name).unlink()
        check_out(second, shared)
    check_out(second, shared, command="checkout -f tags/setting")
    check_out(second, shared, command="reset --hard tags/pages/old")
    assert check_out(second, shared, command="describe --tags") == "pages/old"
    check_out(second, shared, refused, "commit --allow-empty -m lost")
    assert ((shared / "pages/old").exists(), (shared / "setting").exists()) == (True, False)
    own = second.mountpoint / "forge/r.git"
    refused(own, "update-ref", "--no-deref", "HEAD", "main", uid=NOBODY)
    assert git(own, "symbolic-ref", "HEAD", uid=NOBODY) == "refs/heads/main"
    assert git(bare, "rev-parse", "HEAD") == git(work, "rev-parse", "main")
    check_out(second, shared)
    assert check_out(second, shared, command="symbolic-ref HEAD") == "refs/heads/main"
    git(work, "checkout", "--detach")
    head = commit(work, "f", "on no branch")
    git(work, "clone", "--bare", work, copy := bare.with_name("detached.git"))
    assert git(copy, "rev-parse", "HEAD") == head


def test_a_rollback_on_another_host_leaves_no_file_behind_silently(hosts):
    first, second, _ = hosts
    work = make(first.base / "rolled")
    commit(work, "old", "withdrawn")
    git(work, "rm", "old")
    commit(work, "new", "premature")
    git(work, "clone", "--bare", work, first.mountpoint / "forge/rolled.git")
    (first.mountpoint / "files/rolled").mkdir()

    def check_out(node, revision, outcome=git):
        there = "--git-dir=forge/rolled.git", "--work-tree=files/rolled"
        outcome(node.mountpoint, *there, "checkout", "-f", revision)

    check_out(first, "main")
    for node, revision, left in ((second, "main~", "new"), (first, "main", "old")):
        check_out(node, revision, refused)
        assert f"(1): '{left}'" in node.new_log()
        (node.mountpoint / "files/rolled" / left).unlink()
        check_out(node, revision)


def test_a_rollback_ends_on_all_hosts_when_somebody_who_may_set_head_names_a_branch(hosts):
    first, second, _ = hosts
    first.call("forge.create", name="back", writers=["*"])
    work = make(first.base / "back")
    for text in ("former", "latest"):
        commit(work, "page", text)
    git(work, "push", first.mountpoint / "forge/back.git", "main", "main:next")

    def deploy(node, *revision, uid=0):
        run(work, "install", "-d", "-o", str(uid), tree := node.base / f"back{uid}")
        there = "--git-dir=forge/back.git", f"--work-tree={tree}"
        git(node.mountpoint, *there, "checkout", "-f", *revision, uid=uid)
        return (tree / "page").read_text().strip()

    by_writer = partial(deploy, second, "main", uid=NOBODY)
    change = partial(second.call, "forge.set", name="back")
    for end in (by_writer, partial(change, branch="next"), *[partial(change, branch="main")] * 2):
        assert deploy(first, "main~") == deploy(first) == "former"
        end()
        assert deploy(first) == "latest"
    change(protect=["main"])  # now HEAD takes an admin
    deploy(first, "main~")
    assert (by_writer(), deploy(first)) == ("latest", "former")


def install_recipe(hosts):
    page = (ROOT / "docs/watches.md").read_text().replace("\n> ", "\n")
    hook, script = re.findall(r"(?s)<<'END'\n(.*?)END", page)[:2]
    (program := hosts[1].base / "deploy").write_text(script)
    program.chmod(0o755)
    for node in hosts:
        (allowed := node.base / "hooks.toml").write_text(f'[[exec]]\nprogram = "{program}"\nuser = "nobody"')
        allowed.chmod(0o600)
    hosts[1].sh("install -d -o nobody files/www")
    hosts[1].call("forge.create", name="site", readers=["nobody"])
    hosts[1].call("hook.put", name="site", text=hook.replace("/usr/local/bin/deploy", str(program)))


def test_the_recipe_and_rsync_equal_a_clone_after_each_move_and_through_a_failover(hosts, tmp_path):
    install_recipe(hosts)
    chance, work, dates = random.Random(SEED), make(tmp_path / "work"), [0]
    # All commits have one time, and all versions of a file one size.
    change = "mkdir d$N; echo $N | tee d$N/page >f; git add -A; git commit -m $N"
    moves = {
        "push": change,
        "rebase": f"git checkout --detach HEAD~; {change}; git rebase -X ours HEAD main",
        "reset": "git reset --hard HEAD~",
    }
    steps = [
        "push",
        *(one for _ in range(sized(3, long=20)) for one in ("push", *chance.sample([*moves], 3))),
    ]
    for number, step in enumerate(steps):
        if number == len(steps) // 2:
            owner = hosts[int(hosts[1].call("hook.list")[0]["node"][1:])]
            owner.kill()
            hosts.wait_leader(WAIT_S, but=owner)
        done = run(work, "sh", "-ec", moves[step], N=f"{number:03}", GIT_COMMITTER_DATE="1700000000 +0000")
        assert not done.returncode, done.stdout
        pusher, copier, reader = (chance.choice(hosts.living).mountpoint for _ in range(3))
        git(work, "push", "-f", pusher / "forge/site.git", "main")
        done = run(tmp_path, "rsync", "-a", "--delete", f"{copier}/forge/site/branches/main/", "copy")
        assert not done.returncode, done.stdout
        git(work, "clone", reader / "forge/site.git", clone := tmp_path / f"clone{number}")
        differences = partial(run, tmp_path, "diff", "-r", "--exclude=.git", clone)
        assert differences("copy").stdout == b"", (number, step)
        deployed = partial(differences, reader / "files/www")
        assert wait_for(lambda compare=deployed: not compare().returncode, 90), deployed().stdout
        [date] = {(one.mountpoint / "forge/site/HEAD/f").stat().st_mtime for one in hosts.living}
        assert date == int(date) > dates[-1]
        dates.append(date)
