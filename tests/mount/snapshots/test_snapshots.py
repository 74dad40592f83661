"""Snapshots of files/ and kv/ on one node, as its users and its clients meet them."""

import errno
import json
import os
import random
import shutil
import signal
import sqlite3
import subprocess
from collections.abc import Iterator
from contextlib import chdir, closing, suppress
from pathlib import Path

import pytest

from tests.support.mount import snapshot as looking
from tests.support.mount.clients import ClientHost, add_client, make_export, open_secrets
from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.mounting import BIN
from tests.support.mount.sample_tree import fill, tree
from tests.support.mount.storing import ask, aspen, refused
from tests.support.sizes import sized
from tests.support.waiting import DEADLINE_S, wait_for
from tools.harness.fixtures import Loopback

pytestmark = pytest.mark.mount
AS_USER = "setpriv --reuid 1000 --regid 1000 --clear-groups"


@pytest.fixture(scope="module")
def shared_cluster() -> Iterator[Cluster]:
    with Cluster(1, network=Loopback(1), options="allow_other,suid,dev") as cluster:
        yield cluster.start()


@pytest.fixture
def node(shared_cluster: Cluster) -> Iterator[Node]:
    shared_node = shared_cluster[1]
    shared_node.extend()
    yield shared_node
    aspen(shared_node, "snapshot", "delete", "--all")
    shared_node.sh("find files kv -mindepth 1 -delete")
    shared_node.assert_healthy()


def take(node: Node, name: str) -> Path:
    aspen(node, "snapshot", "create", name)
    return node.mountpoint / ".snapshots" / name


def failure(node: Node, script: str) -> str:
    return node.sh(f"! ({script}) 2>&1")


def space(node: Node) -> dict[str, int]:
    """Returns the MiB that deleting each snapshot would free, and under "" that of all."""
    found = ask(node, "snapshot", "list")
    return {one["name"]: one["own_bytes"] >> 20 for one in found["snapshots"]} | {
        "": found["total_bytes"] >> 20
    }


def test_a_snapshot_stays_as_it_was_and_other_programs_copy_it(node: Node, tmp_path: Path) -> None:
    fill(node.mountpoint / "files")
    node.sh("chmod u-s files/deep/small2; mkdir -m 750 kv/app; echo 1 > kv/app/a; ln -s a kv/app/link")
    aspen(node, "kv", "put", "app", "a key and a directory")
    aspen(node, "kv", "put", "100%/x//y", "escaped")
    node.sh("setfattr -n user.note -v kept kv/app/a; find kv -mindepth 1 -type d -exec touch {} +")
    wanted = {name: tree(node.mountpoint / name) for name in ("files", "kv")}
    old = take(node, "one")
    node.sh("echo more >> files/deep/small3; rm -r files/deep/er kv/app")
    node.sh("mv files/deep files/moved; echo 2 > kv/new")

    assert {name: tree(old / name) for name in wanted} == wanted
    node.sh(f"cp -a {old}/files files/copy; mkdir {tmp_path}/tar")
    node.sh(f"rsync -aHX --modify-window=-1 {old}/files/ {tmp_path}/rsync")  # compares nanoseconds too
    node.sh(f"tar -C {old}/files --xattrs --format=posix -c . | tar -C {tmp_path}/tar --xattrs -xp")
    for copy in (node.mountpoint / "files/copy", tmp_path / "rsync", tmp_path / "tar"):
        assert tree(copy) == wanted["files"], copy
    assert "deep/small3" in failure(node, f"diff -rq {old}/files/deep files/moved")
    assert not node.sh("ls -a; find . -maxdepth 2").count("snapshots")
    for script in ("touch files/new", "echo >> files/sparse", "rm kv/app/a", "chmod 0 files", "mkdir ../two"):
        assert "Read-only file system" in failure(node, f"cd {old}; {script}")
    assert "No such file" in failure(node, f"ls {old}/secrets")
    assert "snapshots do not include secrets" in refused(
        node, "snapshot", "restore", "one", "secrets/secret/db"
    )


def test_the_manuals_incremental_backup_copies_only_what_has_changed(node: Node, tmp_path: Path) -> None:
    page = (Path(__file__).parents[3] / "docs/reference/operations.md").read_text()
    recipe = page.split("## Incremental backups")[1].split("```")[1].removeprefix("sh")
    node.sh("cd files; echo 1 | tee same changed gone; touch -d @1.1 changed")
    for _ in range(2):
        node.sh(f"PATH={BIN}:$PATH MOUNT={node.mountpoint} BACKUPS={tmp_path}/backups{recipe}")
        node.sh("cd files; echo 2 > changed; touch -d @1.2 changed; rm -f gone")
    latest, first, second = (
        {path.name: (path.read_text().strip(), path.stat().st_nlink) for path in each.iterdir()}
        for each in sorted(tmp_path.glob("backups/*"))
    )
    assert first == {"same": ("1", 2), "changed": ("1", 1), "gone": ("1", 1)}
    assert latest == second == {"same": ("1", 2), "changed": ("2", 1)}
    assert not node.sh("ls .snapshots")


def test_a_time_leads_to_the_latest_snapshot_before_it(node: Node) -> None:
    assert "No such file" in failure(node, "ls .snapshots/@now/")
    take(node, "first")
    assert node.sh("ls .snapshots; readlink .snapshots/@now").split() == ["first", "first"]
    take(node, "second")
    assert node.sh("ls .snapshots; readlink .snapshots/@now").split() == ["first", "second", "second"]
    assert "No such file" in failure(node, "ls .snapshots/@yesterday/")
    assert "as old as" in refused(node, "snapshot", "diff", "@yesterday")
    assert "not a time like" in refused(node, "snapshot", "diff", "@soon")
    ago = "aspen snapshot diff \"@$(date '+%F %T' -d '1 hour ago')\""
    assert "+14:00: `aspen" in failure(node, f"export TZ=EAST-14 PATH={BIN}:$PATH; {ago}")
    assert "already" in refused(node, "snapshot", "create", "first")
    assert "not a valid snapshot name" in refused(node, "snapshot", "create", "../x")
    words = {"_ASPEN_COMPLETE": "bash_complete", "COMP_WORDS": "aspen snapshot restore s", "COMP_CWORD": "3"}
    assert node.run("env", *map("=".join, words.items()), str(BIN / "aspen")).stdout == b"plain,second\n"


def test_space_is_shared_and_comes_back(node: Node) -> None:
    node.sh("head -c 3M /dev/urandom > files/both; head -c 2M /dev/urandom > files/first")
    old = take(node, "first")
    node.sh("rm files/first")
    take(node, "second")
    assert space(node) == {"first": 2, "second": 0, "": 2}
    node.sh("rm files/both")
    assert wait_for(lambda: space(node) == {"first": 2, "second": 0, "": 5}, DEADLINE_S)
    with open(old / "files/first", "rb", buffering=0) as opened:
        node.sh(f"cp -a {old}/files/first files/copy")
        assert space(node)["first"] == 0
        assert os.pread(opened.fileno(), 9, 0)
        aspen(node, "snapshot", "delete", "first")
        with pytest.raises(OSError, match=os.strerror(errno.ESTALE)):
            opened.read(9)
    assert space(node) == {"second": 3, "": 3}
    assert not old.exists()
    assert aspen(node, "check").endswith(b"clean\n")


@pytest.mark.needs("devices")
def test_modes_count_as_they_were_and_privileges_have_no_effect(node: Node) -> None:
    node.sh(
        "cp /usr/bin/id /usr/bin/cat files; chmod 4755 files/id; setcap cap_dac_override=ep files/cat\n"
        "mknod -m 666 files/zero c 1 5; echo open > files/open; echo closed > files/closed\n"
        "chmod 600 files/closed"
    )
    assert node.sh(f"{AS_USER} files/id -u; {AS_USER} files/cat files/closed").split() == ["0", "closed"]
    old = take(node, "one") / "files"
    node.sh("chmod 600 files/open; chmod 644 files/closed; rm files/id files/cat files/zero")
    assert node.sh(f"{AS_USER} {old}/id -u; {AS_USER} cat {old}/open").split() == ["1000", "open"]
    assert "Permission denied" in failure(node, f"{AS_USER} {old}/cat {old}/closed")
    assert "No such device" in failure(node, f"head -c 1 {old}/zero")

    aspen(node, "snapshot", "restore", "one", "files", "--overwrite")
    script = f"{AS_USER} files/id -u; {AS_USER} files/cat files/closed; stat -c %t:%T files/zero"
    assert node.sh(script).split() == ["0", "closed", "1:5"]


def test_diff_names_what_has_changed(node: Node) -> None:
    node.sh("cd files; mkdir -p a/b gone; echo 1 | tee a/b/deep a/read a/touched a/saved gone/x")
    node.sh("mkdir kv/app; echo 1 | tee kv/app/same kv/app/changed kv/app/gone")
    take(node, "one")
    node.sh(
        "cd files; cat a/read; mv a/b b; echo 2 >> b/deep; rm -r gone; echo 2 > a/tmp; mv a/tmp a/saved\n"
        "mkdir new; touch -r a/touched new/time; echo 2 > a/touched; touch -r new/time a/touched\n"
        "chmod 700 a\n"
        "cd ../kv/app; echo 2 | tee changed new; rm gone"
    )
    aspen(node, "sync")
    take(node, "two")
    node.sh("echo 3 > files/a/read")
    assert sorted(aspen(node, "snapshot", "diff", "one", "two").decode().splitlines()) == [
        *("+ files/new/", "+ files/new/time", "+ kv/app/new"),
        *("- files/gone/", "- files/gone/x", "- kv/app/gone"),
        *("M files/a/", "M files/a/saved", "M files/a/touched", "M files/b/deep", "M kv/app/changed"),
        "R files/a/b/ -> files/b/",
    ]
    changes = ask(node, "snapshot", "diff", "two", "--path", str(node.mountpoint / "files/a"))["changes"]
    assert changes == [{"action": "modified", "path": "files/a/read"}]
    assert "name it first" in refused(node, "snapshot", "diff", "two", "one")


def test_a_restore_overwrites_and_deletes_only_when_told(node: Node) -> None:
    node.sh("mkdir -p -m 700 files/a/b kv/a/b; echo old | tee {files,kv}/a/b/{gone,changed}")
    lease = json.loads(aspen(node, "kv", "lease", "grant", "600", "--json"))["lease"]
    aspen(node, "kv", "put", "a/b/leased", "x", "--lease", str(lease))
    take(node, "one")
    aspen(node, "kv", "lease", "revoke", str(lease))
    for top in ("files", "kv"):

        def contents(path: str = f"{top}/a/b") -> list[str]:
            return node.sh(f"cd {path}; grep -r . | sort").split()

        node.sh(f"rm -r {top}/a")
        aspen(node, "snapshot", "restore", "one", f"{top}/a/b/changed")
        assert (
            node.sh(f"stat -c %a {top}/a/b; cd {top}/a/b; echo new | tee changed added").split()[0] == "700"
        )
        before = contents()
        aspen(node, "snapshot", "restore", "one", f"{top}/a", "--overwrite", "--delete", "--dry-run")
        assert contents() == before
        said = refused(node, "snapshot", "restore", "one", f"{top}/a")
        assert f"skipped {top}/a/b/changed" in said
        assert "discards later edits: run `aspen snapshot create` first" in said
        assert contents() == ["added:new", "changed:new", "gone:old"]
        aspen(node, "snapshot", "restore", "one", f"{top}/a/b", "--to", f"{top}/beside")
        assert contents(f"{top}/beside") == ["changed:old", "gone:old"]
        aspen(node, "snapshot", "restore", "one", f"{top}/a", "--overwrite")
        assert contents() == ["added:new", "changed:old", "gone:old"]
        aspen(node, "snapshot", "restore", "one", f"{top}/a", "--delete")
        assert contents() == ["changed:old", "gone:old"]
        assert "has no" in refused(node, "snapshot", "restore", "one", f"{top}/absent")
    assert "such as files/a/gone" in refused(
        node, "snapshot", "restore", "one", "files/a/b/gone", "--to", "files/a"
    )


def test_a_snapshot_that_lacks_a_path_says_how_to_find_one_that_has_it(node: Node) -> None:
    node.sh("echo old | tee 'files/a b' kv/conf")
    aspen(node, "forge", "create", "lib")
    take(node, "friday")
    node.sh("rm 'files/a b' kv/conf")
    aspen(node, "forge", "delete", "lib", "--yes")
    take(node, "monday")
    for path in ("files/a b", "kv/conf", "forge/lib"):
        refusal = refused(node, "snapshot", "restore", "monday", path)
        assert "`ls " in refusal
        assert node.sh(refusal.split("`")[1]) == f".snapshots/friday/{path}\n"


def test_a_path_that_may_mean_a_tree_or_a_folder_is_refused(node: Node, tmp_path: Path) -> None:
    node.sh(f"mkdir -p files/web/files files/other {tmp_path}/files; touch files/web/files/conf files/conf")
    take(node, "one")
    aspen(node, "trash", "keep", "1h")
    restore = "snapshot", "restore", "one", "--overwrite", "--delete"
    with chdir(node.mountpoint / "files/web"):
        assert "write ./files/conf" in refused(node, "quota", "remove", "files/conf")
        node.sh("rm -r files/web/files; touch files/new")
        aspen(node, "trash", "keep", "0")
        for words in (restore, ("trash", "empty"), ("trash", "restore")):
            assert f"write {node.mountpoint}/files/conf;" in refused(node, *words, "files/conf")
        assert aspen(node, *restore, "./files/").startswith(b"restoring files/web/files\n")
        assert aspen(node, "trash", "empty", "./files") == b"deleted 2 items of files/web/files\n"
    with chdir(tmp_path):
        assert "ambiguous" in refused(node, *restore, "files/")
        assert "ambiguous" in refused(node, "trash", "empty", "files")
        assert b"files/new" in aspen(node, "snapshot", "diff", "one", "--path", "files")
        aspen(node, "trash", "list", "files")
    with chdir(node.mountpoint / "files/other"):
        node.sh("rmdir files/other")
        assert "ambiguous" in refused(node, *restore, "files/")
        assert "ambiguous" in refused(node, "trash", "empty", "files")
        assert b"files/new" in aspen(node, "snapshot", "diff", "one", "--path", "files")
        aspen(node, "trash", "list", "files")
        assert ask(node, *restore, "files/web")["path"] == "files/web"
        assert ask(node, *restore, ".")["path"] == "files/other"
    assert node.sh("ls files").split() == ["conf", "new", "other", "web"]
    with chdir(node.mountpoint / ".snapshots/one"):
        assert ask(node, *restore, "files/web")["path"] == "files/web"
    with chdir(node.mountpoint):
        assert ask(node, *restore, "files/")["counts"]["deleted"] == 1


def test_symbolic_links_in_a_path_count_as_they_were(node: Node) -> None:
    top, restore = node.mountpoint / "files", ("snapshot", "restore", "@now", "--overwrite")
    node.sh("cd files; mkdir -p r/1 r/2; echo 1 > r/1/conf; echo 2 > r/2/conf; ln -s $PWD/r/1 current")
    take(node, "one")
    assert ask(node, *restore, f"{top}/current/../2")["path"] == "files/r/2"
    node.sh("ln -sfn r/2 files/current")
    assert "files/r/1/conf or files/r/2/conf" in refused(node, *restore, f"{top}/current/conf")
    assert "files/current or files/r/1" in refused(node, *restore, "files/current/")
    assert "files/current was a symbolic link" in refused(node, *restore, "files/current/conf")
    aspen(node, *restore, f"{top}/current/conf", "--to", f"{top}/current/former")
    aspen(node, *restore, f"{top}/current")
    assert node.sh("cat files/r/2/{conf,former} files/current/conf").split() == ["2", "1", "1"]


@pytest.mark.parametrize("mode", ["delete", "wal"])
def test_a_database_is_never_put_beside_a_journal_of_another_time(node: Node, mode: str) -> None:
    def connect(name: str) -> closing[sqlite3.Connection]:
        return closing(sqlite3.connect(node.mountpoint / "files" / name, isolation_level=None))

    def values(name: str) -> list[tuple[int, int]]:
        with connect(name) as one:
            assert one.execute("pragma integrity_check").fetchall() == [("ok",)]
            return one.execute("select n, count(*) from t group by n").fetchall()

    with connect("db") as db:
        db.executescript(f"pragma journal_mode={mode}; pragma cache_size=2; create table t(n, b)")
        db.execute("insert into t select 1, randomblob(3000) from json_each(?)", [json.dumps([0] * 50)])
        db.executescript("begin; update t set n = 2, b = randomblob(3000)")
        node.sh("sync files/db*")
        take(node, "one")
        db.executescript("delete from t where rowid > 9; vacuum")
    assert "skipped files/db:" in refused(node, "snapshot", "restore", "one", "files")
    assert values("db") == [(2, 9)]
    aspen(node, "snapshot", "restore", "one", "files/db", "--to", "files/old")
    assert values("old") == [(1, 50)]
    take(node, "two")
    aspen(node, "snapshot", "restore", "one", "files", "--overwrite")
    aspen(node, "snapshot", "restore", "two", "files/db", "--overwrite")
    assert values("db") == [(2, 9)]


def test_a_database_stays_whole_when_its_quota_refuses_the_restore(node: Node) -> None:
    node.sh("mkdir files/app")
    path, add = node.mountpoint / "files/app/db", "insert into t values (randomblob(300000))"

    def rows() -> int:
        with closing(sqlite3.connect(path)) as one:
            assert one.execute("pragma integrity_check").fetchall() == [("ok",)]
            return one.execute("select count(*) from t").fetchone()[0]

    with closing(sqlite3.connect(path, isolation_level=None)) as db:
        db.executescript(f"create table t(b); {add}; pragma journal_mode=wal; insert into t values (0)")
        take(node, "one")
        db.execute(add)
    aspen(node, "quota", "set", "files/app", "--bytes", "800K")
    words = "snapshot", "restore", "one", "files/app/db", "--overwrite"
    assert "files/app/db was not restored: the directory's quota" in refused(node, *words)
    assert (os.listdir(path.parent), rows()) == (["db"], 3)
    aspen(node, "quota", "remove", "files/app")
    aspen(node, *words)
    assert rows() == 2


def test_a_git_repository_is_of_one_time(node: Node) -> None:
    git = "git -C files/work -c user.name=a -c user.email=a@example.net"
    commit, log = f"{git} commit -q --allow-empty -m", f"{git} fsck; {git} log --format=%s; ls -A files/work"
    node.sh(f"git init -q --template= files/work; touch files/work/notes; {commit} first")
    wanted = tree(take(node, "one") / "files")
    node.sh(f"{commit} second; {git} gc -q; rm files/work/notes")
    assert "skipped files/work/.git/:" in refused(node, "snapshot", "restore", "one", "files/work")
    assert node.sh(log).split() == ["second", "first", ".git", "notes"]
    aspen(node, "snapshot", "restore", "one", "files/work", "--overwrite", "--delete")
    assert tree(node.mountpoint / "files") == wanted
    assert node.sh(log).split() == ["first", ".git", "notes"]


def test_diff_names_files_that_were_joined_or_parted(node: Node) -> None:
    node.sh("cd files; echo same > a; cp -p a joined; echo other > b; ln b parted")
    take(node, "one")
    node.sh("cd files; ln -f a joined; cp -p --remove-destination b parted")
    assert aspen(node, "snapshot", "diff", "one") == b"M files/joined\nM files/parted\n"
    aspen(node, "snapshot", "restore", "one", "files", "--overwrite")
    assert node.sh("cd files; stat -c %h a joined b parted").split() == ["1", "1", "2", "2"]


def disturb(top: Path, choices: random.Random, count: int) -> None:
    """Makes random changes below `top`, among few names."""

    def path() -> Path:
        return top.joinpath(*choices.choices("abc", k=choices.randint(1, 3)))

    def patch(target: Path) -> None:
        with open(os.open(target, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW), "wb") as file:
            file.seek(choices.choice((0, 3, 2 << 20)))
            file.write(choices.randbytes(choices.choice((1, 5000, 70_000))))

    changes = [
        *[lambda: patch(path()), lambda: path().mkdir()] * 3,
        lambda: path().unlink(),
        lambda: shutil.rmtree(path()),
        lambda: path().rename(path()),
        lambda: os.link(path(), path(), follow_symlinks=False),
        lambda: path().symlink_to(f"nowhere/{choices.random()}"),
        lambda: path().chmod(choices.choice((0o700, 0o755))),
        lambda: os.chown(path(), choices.randrange(2), 0),
        lambda: os.setxattr(path(), f"user.{choices.randrange(2)}", choices.randbytes(1)),
    ]
    for _ in range(count):
        with suppress(OSError):
            choices.choice(changes)()


@pytest.mark.timeout(900)  # the long form has 300 rounds
def test_a_restore_undoes_random_changes_and_diff_finds_them(node: Node) -> None:
    def look(top: Path) -> dict[bytes, looking.Node]:
        """Leaves out the counts of links, which a name that was added or removed elsewhere changes."""
        return {path: one._replace(ino=0, ctime_ns=0, nlink=0) for path, one in looking.snapshot(top).items()}

    top = node.mountpoint / "files"
    for seed in range(sized(8, long=300)):
        node.extend()
        choices = random.Random(seed)
        disturb(top, choices, 80)
        wanted = look(top)
        take(node, f"s{seed}")
        disturb(top, choices, 30)
        now, changes = look(top), ask(node, "snapshot", "diff", f"s{seed}", "--path", "files")["changes"]
        named = [one[key].rstrip("/") + "/" for one in changes for key in ("path", "old_path") if key in one]
        for path in wanted.keys() | now.keys():
            sides = [side.get(path) for side in (wanted, now)]
            one, other = (side and (side if side.content else side._replace(mtime_ns=0)) for side in sides)
            assert one == other or f"files/{path.decode()}/".replace("//", "/").startswith(tuple(named)), seed
        aspen(node, "snapshot", "restore", f"s{seed}", "files", "--overwrite", "--delete")
        assert not looking.differences(wanted, look(top)), seed
        assert not aspen(node, "snapshot", "diff", f"s{seed}", "--path", "files"), seed
    assert aspen(node, "check").endswith(b"clean\n")


@pytest.mark.parametrize("fault", ["interrupt", "crash"])
def test_a_restore_that_was_cut_short_is_finished_by_repeating_it(node: Node, fault: str) -> None:
    top = node.mountpoint / "files/many"
    top.mkdir()
    for number in range(600):
        (top / f"{number:04}").write_text(str(number))
    wanted, first = tree(top), node.mountpoint / "files/again/0001"
    take(node, "one")
    words = ["snapshot", "restore", "one", "files/many", "--to", "files/again"]
    with subprocess.Popen(
        [BIN / "aspen", *words], env=node.environment, stderr=subprocess.DEVNULL
    ) as restoring:
        while not first.exists():
            assert restoring.poll() is None
        os.kill(*((restoring.pid, signal.SIGINT) if fault == "interrupt" else (node.pid, signal.SIGKILL)))
    if fault == "crash":
        node.await_successor()
        node.new_log()
    assert restoring.returncode
    assert wait_for(
        lambda: b"is running" not in aspen(node, *words, "--dry-run", "--json", exit_code=None), DEADLINE_S
    )
    assert ask(node, *words)["counts"]["restored"] > 0
    assert tree(first.parent) == wanted
    assert first.parent.stat().st_mtime_ns == top.stat().st_mtime_ns


def test_open_files_and_working_directories_outlive_a_restart(node: Node) -> None:
    node.sh("mkdir files/d kv/d; echo file > files/d/x; echo key > kv/d/x")
    old = take(node, "one")
    directories = [os.open(old / name, os.O_RDONLY) for name in ("files/d", "kv/d", ".", "..")]
    files = [os.open("x", os.O_RDONLY, dir_fd=one) for one in directories[:2]]
    try:
        node.sh("rm -r files/d kv/d")
        node.restart()
        assert [os.read(one, 99) for one in files] == [b"file\n", b"key\n"]
        assert [sorted(os.listdir(one))[-1] for one in directories] == ["x", "x", "kv", "one"]
    finally:
        for descriptor in directories + files:
            os.close(descriptor)


def test_a_client_has_the_snapshots_of_its_export_and_no_more(node: Node, shared_cluster: Cluster) -> None:
    node.sh("mkdir -p files/home/ada; echo former > files/home/ada/diary")
    take(node, "before")
    node.sh("rm -r files/home/ada; install -d -o 1000 -g 1000 files/home/{ada,ada/work,bob} kv/app kv/other")
    node.sh("echo old | tee files/home/{ada/work,bob}/x kv/{app,other}/k")
    node.sh("install -m 600 /dev/null files/home/ada/root")
    node.sh("head -c 2M /dev/urandom > files/home/ada/large")
    open_secrets(shared_cluster)
    take(node, "unexported")
    make_export(node, "ada", "files/home/ada")
    take(node, "half")
    make_export(node, "ada", "files/home/ada", "kv/app:ro", "--replace")
    take(node, "one")
    node.sh("echo new | tee files/home/ada/work/x kv/app/k; rm files/home/ada/large")
    with closing(ClientHost(1, node.network)) as host:
        host.attach(add_client(node, "ada", "laptop"))
        assert host.sh("ls .snapshots; ls .snapshots/half").split() == ["half", "one", "files"]
        for hidden in ("unexported", "half/kv/app/k"):
            assert "No such file" in failure(host, f"ls .snapshots/{hidden}")
        make_export(node, "ada", "files/home/ada", "kv/app:ro", "--replace", "--older-snapshots")
        assert wait_for(
            lambda: host.sh("cat .snapshots/unexported/kv/app/k", check=False) == "old\n", DEADLINE_S
        )
        for name in ("unexported", "half"):
            aspen(node, "snapshot", "delete", name)
        assert wait_for(lambda: host.sh("ls .snapshots").split() == ["before", "one"], DEADLINE_S)
        assert host.sh("ls -A; cd .snapshots; find . ! -type d | sort; cat @now/kv/app/k").split() == [
            *("files", "kv", "./one/files/home/ada/large", "./one/files/home/ada/root"),
            *("./one/files/home/ada/work/x", "./one/kv/app/k", "old"),
        ]
        assert "No such file" in failure(host, "ls .snapshots/one/files/home/bob")
        assert "Permission denied" in failure(host, "cat .snapshots/one/files/home/ada/root")
        assert "Read-only" in failure(host, "touch .snapshots/one/files/home/ada/x")
        host.sh("cp .snapshots/one/files/home/ada/large files/home/ada")
        assert space(node)["one"] == 0
        take(node, "two")
        with open(host.mountpoint / ".snapshots/one/files/home/ada/large", "rb") as opened:
            node.stop()
            node.start()
            open_secrets(shared_cluster)
            assert opened.read() == (node.mountpoint / "files/home/ada/large").read_bytes()

        host.stop()
        host.start(spec="demo:/files/home/ada/work")
        assert host.sh("ls -A . .snapshots; cat .snapshots/{one,two}/x").split() == [
            *(".:", "x", ".snapshots:", "one", "two", "old", "new")
        ]
        aspen(node, "snapshot", "delete", "one")
        assert wait_for(lambda: host.sh("ls .snapshots") == "two\n", DEADLINE_S)


def test_a_mount_of_a_subtree_has_its_own_part_and_a_real_entry_wins(node: Node) -> None:
    node.call("files.keep", keep_s=0)  # with a history, a subtree of files/ always has .snapshots
    node.sh("mkdir -p {files,kv}/{a,b}; echo old | tee {files,kv}/{a,b}/x")
    try:
        for top in ("files", "kv"):
            node.stop()
            node.start(spec=f"demo:/{top}/a")
            node.sh("mkdir .snapshots; rmdir .snapshots")
            take(node, "one")
            node.sh("echo new > x")
            assert wait_for((node.mountpoint / ".snapshots").exists, DEADLINE_S)
            assert node.sh("ls -A; grep -r . .snapshots/").split() == ["x", ".snapshots/one/x:old"]
            aspen(node, "snapshot", "restore", "one", f"{top}/b", "--to", f"{top}/a/.snapshots")
            assert wait_for(lambda: node.sh("ls .snapshots") == "x\n", DEADLINE_S)
            aspen(node, "snapshot", "delete", "one")
    finally:
        node.stop()
        node.start()
