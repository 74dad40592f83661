"""Deploys from the forge, on changing hosts, equal a fresh clone, or the same commands on a disk."""

import fcntl
import os
import random
import re
import time
from functools import partial

import pytest

from tests.support.forge.deploys import ComparedSite, compare_in_turns, files_in
from tests.support.forge.gits import commit, git, make, refused, run
from tests.support.mount.clusters import Cluster
from tests.support.mount.mounting import ROOT
from tests.support.mount.networks import ProxyNetwork
from tests.support.sizes import sized
from tests.support.waiting import DEADLINE_S, wait_for

SMALL_LOG = True
NOBODY, SEED = 65534, 1
pytestmark = [pytest.mark.needs("mounts"), pytest.mark.timeout(400)]


@pytest.fixture(scope="module")
def shared_hosts():
    with Cluster(3, network=ProxyNetwork(3), deadline_s=390) as cluster:
        for node in cluster:
            node.options = f"allow_other,hooks={node.base}/hooks.toml"
        cluster.start()
        yield cluster


@pytest.fixture
def hosts(shared_hosts):
    shared_hosts.extend()
    return shared_hosts


class Deployment:
    """A repository with the branches main and staging and the tags v0 to v3, and a work tree in files/.

    Version N has its number in `f`, and the file `dN/page`. Staging is at v1, and main at v3.
    """

    def __init__(self, node, name, object_format="sha1"):
        self.name = name
        self.source = make(node.base / name, 0, object_format=object_format)
        for number in range(4):
            git(self.source, "rm", "-r", "--ignore-unmatch", "d*")
            (self.source / f"d{number}").mkdir()
            (self.source / f"d{number}/page").write_text("text")
            commit(self.source, "f", str(number))
            git(self.source, "tag", "-am", "release", f"v{number}")
        git(self.source, "branch", "staging", "v1")
        node.call("forge.create", name=name, writers=["*"], object_format=object_format)
        git(self.source, "push", "--mirror", node.mountpoint / f"forge/{name}.git")
        run(node.mountpoint, "install", "-d", "-o", str(NOBODY), f"files/{name}")

    def options(self, top, tree=None):
        return f"--git-dir={top}/forge/{self.name}.git", f"--work-tree={tree or top / 'files' / self.name}"

    def deploy(self, node, command, outcome=git, *, uid=NOBODY, tree=None):
        return outcome(node.base, *self.options(node.mountpoint, tree), *command.split(), uid=uid)

    def bare(self, node, command, outcome=git, *, uid=NOBODY):
        return outcome(node.base, self.options(node.mountpoint)[0], *command.split(), uid=uid)

    def default_branch(self, node):
        return (node.mountpoint / f"forge/{self.name}.git/HEAD").read_text().strip().rpartition("/")[2]


def version(number):
    return {f"d{number}": False, f"d{number}/page": "text", "f": str(number)}


@pytest.mark.parametrize("seed", range(sized(1, long=8)))
def test_one_users_commands_on_random_members_give_what_they_give_on_a_disk(hosts, tmp_path, seed):
    site = Deployment(hosts[1], f"random{seed}")
    git(tmp_path, "clone", "--bare", site.source, f"forge/{site.name}.git")
    (tmp_path / "files" / site.name).mkdir(parents=True)
    chance = random.Random(seed)
    forms = [
        *["checkout -qf {}", "reset --hard {}", "clean -fd"] * 2,
        *["checkout -q {}", "checkout -qf", "checkout -q {} -- .", "reset {}"],
        *["describe --dirty", "status -sb"],
    ]
    commands = ["checkout -qf main"]
    for _ in range(sized(4, long=10)):
        for form in chance.sample(forms, len(forms)):
            revision = chance.choice(["main", "staging", "v0", "v1", "v2", "v3"])
            commands.append(form.format(revision))

    def outcome(command, top, other_top):
        done = run(tmp_path, "git", *site.options(top), *command.split())
        described = git(tmp_path, site.options(other_top)[0], "describe")
        return done.returncode, done.stdout, described, files_in(other_top / "files" / site.name)

    for count, command in enumerate(commands, 1):
        members = [node.mountpoint for node in chance.choices(hosts.living, k=2)]
        assert outcome(command, *members) == outcome(command, tmp_path, tmp_path), commands[:count]
        assert site.default_branch(hosts[1]) == "main"
    assert site.bare(hosts[2], "show-ref") == git(tmp_path, site.options(tmp_path)[0], "show-ref")


@pytest.mark.parametrize("seed", range(sized(1, long=8)))
@pytest.mark.parametrize("object_format", ["sha1", "sha256"])
def test_sites_in_the_mount_and_on_a_disk_each_equal_one_with_its_own_repository(
    hosts, tmp_path, seed, object_format
):
    first, second, third = hosts
    site = Deployment(first, f"sites{seed}-{object_format}", object_format)
    chance = random.Random(seed)
    shared = ComparedSite(
        tmp_path / "a", site.source, site.name, [first, second], chance, f"files/{site.name}"
    )
    local = ComparedSite(tmp_path / "b", site.source, site.name, [third], chance)
    shared.compare("checkout -f v1")
    local.compare("checkout -f v1")  # git finds this commit in HEAD, and does not write it
    shared.compare("checkout v2")
    local.compare("checkout v2")
    compare_in_turns([shared, local])


def test_a_branch_that_is_deleted_during_its_checkout_empties_nothing(hosts, tmp_path):
    node = hosts[1]
    site = Deployment(node, "overtaken")
    (attributes := tmp_path / "attributes").write_text("f filter=deleting")
    # Git runs the filter after it has read the branch, and before it writes HEAD.
    deletion = f"env -i git {site.options(node.mountpoint)[0]} update-ref -d refs/heads/staging; cat"
    settings = "-c", f"core.attributesFile={attributes}", "-c", f"filter.deleting.smudge={deletion}"
    git(node.base, *settings, *site.options(node.mountpoint), "checkout", "-f", "staging")
    site.bare(node, "rev-parse --verify staging", refused, uid=0)
    site.deploy(node, "reset --hard", uid=0)
    assert files_in(node.mountpoint / "files/overtaken") == version(1)


def test_a_head_on_a_disk_ends_with_a_new_default_branch_and_follows_its_index_into_the_mount(
    hosts, tmp_path
):
    first, second, _ = hosts
    site = Deployment(first, "moving")
    site.deploy(first, "checkout -f v0", uid=0, tree=tmp_path)
    assert site.bare(second, "describe", uid=0) == "v3"
    second.call("forge.set", name="moving", branch="staging")
    assert site.bare(first, "describe", uid=0) == "v1"
    site.deploy(first, "checkout -f v2", uid=0, tree=tmp_path)
    site.deploy(first, "checkout -f v2", uid=0)
    assert site.bare(second, "describe", uid=0) == "v2"


def test_hosts_with_an_index_file_of_their_own_have_their_own_head(hosts, tmp_path):
    site = Deployment(hosts[1], "named")
    for number in range(2):
        for host in (1, 2):
            tree = tmp_path / str(host)
            tree.mkdir(exist_ok=True)
            options = site.options(hosts[host].mountpoint, tree)
            run(tmp_path, "git", *options, "checkout", f"v{number}", GIT_INDEX_FILE=f"{tree}.index")
            assert files_in(tree) == version(number)


@pytest.mark.parametrize("way_out", ["checkout -f v0", "reset --hard v0"])
def test_a_deleted_branch_is_followed_when_it_returns_and_changes_no_file_after_gc(hosts, way_out):
    first, second, _ = hosts
    site = Deployment(first, f"deleted-{way_out.split()[0]}")
    tree = first.mountpoint / "files" / site.name
    push = partial(git, site.source, "push", second.mountpoint / f"forge/{site.name}.git")
    site.deploy(first, "checkout -f staging")
    push(":staging")
    site.deploy(second, "reset --hard")
    assert files_in(tree) == version(1)
    commit(site.source, "f", "only on staging")
    push("main:staging")
    site.deploy(first, "reset --hard")
    push(":staging")
    first.aspen("forge", "gc", site.name, "--prune", "now", "--force")
    for command in ("reset --hard", "checkout -f", "read-tree --reset -u HEAD"):
        site.deploy(first, command, refused)
        assert files_in(tree) == version(3) | {"f": "only on staging"}
    site.bare(first, "log --all")
    site.deploy(first, way_out)
    assert files_in(tree) == version(0)
    assert site.bare(second, "describe") == "v0"


def test_a_checkout_is_ones_own_until_somebody_sets_the_default_branch(hosts):
    first, second, _ = hosts
    site = Deployment(first, "own")
    site.deploy(first, "checkout -f staging")
    site.bare(second, "branch -m staging next")
    assert site.bare(first, "branch --show-current") == "next"
    assert site.bare(first, "branch --show-current", uid=0) == "main"
    for server in ("git-upload-pack", "git upload-pack"):
        listing = "ls-remote", "--symref", f"--upload-pack={server}", "forge/own.git"
        assert git(first.mountpoint, *listing, uid=NOBODY).startswith("ref: refs/heads/main")

    site.deploy(first, "checkout -f v0")
    site.deploy(second, "symbolic-ref HEAD refs/heads/next", uid=0)
    assert site.default_branch(first) == site.bare(first, "branch --show-current") == "next"

    first.call("forge.set", name="own", protect=["main"])  # now the default branch takes an admin
    site.deploy(first, "checkout -f main")
    site.bare(second, "symbolic-ref HEAD refs/heads/main", refused)
    site.bare(second, "symbolic-ref HEAD refs/heads/next")
    assert site.bare(first, "branch --show-current") == "next"
    site.bare(second, "update-ref --no-deref HEAD main", refused, uid=0)

    git(site.source, "checkout", "--detach")
    head = commit(site.source, "f", "on no branch")
    git(site.source, "clone", "--bare", ".", copy := first.mountpoint / "forge/detached.git")
    assert git(copy, "rev-parse", "HEAD", uid=NOBODY) == head


def test_a_commit_on_another_member_needs_a_branch_that_has_not_moved(hosts):
    first, second, third = hosts
    site = Deployment(first, "guarded")
    site.deploy(first, "checkout -f v0")
    site.deploy(second, "commit --allow-empty -m lost", refused)
    site.deploy(first, "checkout -f staging")
    site.deploy(second, "commit --allow-empty -m kept")
    site.bare(first, "branch -f staging v2", uid=0)
    site.deploy(third, "commit -am undoing", refused)
    assert "refs/heads/staging may have changed without your index" in third.new_log()


def test_work_trees_on_disks_keep_their_own_index(hosts):
    first, second, _ = hosts
    site = Deployment(first, "local")
    run(second.base, "install", "-d", "-o", str(NOBODY), local := second.base / "on-disk")
    for number in range(2):
        site.deploy(first, f"checkout -f v{number}")
        site.deploy(second, f"checkout -f v{number + 2}", tree=local)
        assert files_in(first.mountpoint / "files/local") == version(number)
        assert files_in(local) == version(number + 2)
    run(first.mountpoint, "rm", "forge/local.git/index", uid=NOBODY)
    assert site.deploy(first, "ls-files") == ""


def test_a_large_index_without_a_tree_follows_its_user(hosts):
    first, second, _ = hosts
    site = Deployment(first, "large")
    site.deploy(first, "checkout -f main -- .")
    # These entries make the index larger than a row, and need no files.
    blob = site.bare(first, "rev-parse main:f")
    chance = random.Random(SEED)
    listing = first.base / "entries"
    listing.write_text("".join(f"100644 {blob}\tz{chance.randbytes(100).hex()}\n" for _ in range(12_000)))
    add = f'git "$@" update-index --index-info < {listing}'
    assert not run(first.base, "sh", "-c", add, "sh", *site.options(first.mountpoint), uid=NOBODY).returncode
    site.deploy(second, "clean -fd")
    assert files_in(first.mountpoint / "files/large") == version(3)
    assert len(site.deploy(second, "ls-files").split()) == 12_002


def test_a_file_with_skip_worktree_keeps_its_changes_on_another_member(hosts):
    first, second, _ = hosts
    site = Deployment(first, "skipped")
    site.deploy(first, "checkout -f main")
    settings = first.mountpoint / "files/skipped/f"
    settings.write_text("production")
    site.deploy(first, "update-index --skip-worktree f")
    for node in (first, second):
        site.deploy(node, "reset --hard")
        assert settings.read_text() == "production"


def test_an_index_of_release_0_6_0_is_replicated_though_the_mount_has_a_new_device(hosts):
    first, second, _ = hosts
    site = Deployment(first, "rebooted")
    site.deploy(first, "checkout -f v0", uid=0)
    index = first.mountpoint / "forge/rebooted.git/index"
    content = bytearray(index.read_bytes())
    saved = next(path for path in first.state.glob("**/*-indexes/*-0") if path.read_bytes() == content)
    index.unlink()
    # That release has left only this file. Its first entry has the device of an earlier mount.
    content[28:32] = os.makedev(0, 99_999).to_bytes(4)
    saved.write_bytes(content)
    os.utime(saved, (time.time() + 60,) * 2)  # or git would distrust the entries of such new files
    site.deploy(first, "checkout -f v0", uid=0)
    site.deploy(second, "checkout -f v1", uid=0)
    assert files_in(first.mountpoint / "files/rebooted") == version(1)


def test_a_pruned_checkout_stops_no_command_and_moves_no_branch(hosts):
    first, second, _ = hosts
    site = Deployment(first, "pruned")
    site.deploy(first, "checkout -f v3")
    site.bare(first, "branch -f main v2")
    site.bare(first, "tag -d v3")
    first.aspen("forge", "gc", "pruned", "--prune", "now", "--force")
    site.bare(second, "log --all")
    site.deploy(second, "reset --hard v0")
    site.deploy(second, "clean -fd")
    assert files_in(first.mountpoint / "files/pruned") == version(0)
    assert site.bare(first, "describe main") == "v2"


def test_a_build_gets_shared_locks_on_files_that_cannot_change(hosts):
    node = hosts[2]
    Deployment(node, "locked")
    (node.mountpoint / "kv/locked").write_text("value")
    node.aspen("snapshot", "create", "locked")
    former_value = next(path for path in (node.mountpoint / ".kv-history").rglob("*") if path.is_file())
    source = "forge/locked/branches/main/f"
    for path in (source, f".snapshots/locked/{source}", ".snapshots/locked/kv/locked", former_value):
        with (node.mountpoint / path).open() as file:
            for lock in (fcntl.flock, fcntl.lockf):
                lock(file, fcntl.LOCK_SH)
                lock(file, fcntl.LOCK_UN)
    for path, kind in ((source, fcntl.LOCK_EX), ("forge/locked/policy.toml", fcntl.LOCK_SH)):
        with (node.mountpoint / path).open() as file, pytest.raises(OSError, match="No locks"):
            fcntl.flock(file, kind)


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
            hosts.wait_leader(DEADLINE_S, but=owner)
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
