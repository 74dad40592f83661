"""Snapshots on three hosts, one of which does not wait for its commits."""

import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.storing import ask, aspen
from tests.support.sizes import sized

MODE = "mixed"
SMALL_LOG = True
pytestmark = pytest.mark.mount


def test_what_was_overwritten_deleted_and_force_pushed_comes_back(
    cluster: Cluster, stranger: Node, tmp_path: Path
) -> None:
    a, b, c = cluster
    git = f"git -C {tmp_path} -c user.name=a -c user.email=a@example.net"
    push = f"{git} add -A; {git} commit -q $1 -m x; {git} push -qf $PWD/forge/app.git main"
    aspen(a, "forge", "create", "app")
    a.sh(f"{git} init -qb main; echo old > {tmp_path}/x; set -- -q; {push}")
    b.sh("mkdir kv/app; echo old | tee files/report kv/app/x; head -c 2M /dev/urandom > files/large")
    large = b.sh("md5sum < files/large")
    aspen(c, "snapshot", "schedule", "yearly=7")
    b.sh("echo new | tee files/report files/large")
    aspen(b, "kv", "delete", "--prefix", "app/")
    a.sh(f"echo new > {tmp_path}/x; set -- --amend; {push}")

    paths = "files/report kv/app/x forge/app/branches/main/x"
    stranger.join(cluster.ticket())
    for node in (c, stranger):
        assert node.sh(f"cd .snapshots/@now; cat {paths}; md5sum < files/large") == "old\n" * 3 + large
    a.insist("member", "remove", "n4")
    assert a.sh("cat files/report") == "new\n"
    for path in ("files/report", "kv/app", "forge/app/branches/main"):
        aspen(c, "snapshot", "restore", "@now", path, "--overwrite")
    assert [node.sh(f"cat {paths}") for node in cluster] == ["old\n" * 3] * 3

    a.kill()
    cluster.wait_leader(but=a)
    aspen(b, "snapshot", "schedule", "off")
    assert len(ask(c, "snapshot", "list")["snapshots"]) == 1
    c.kill()
    b.wait_leaderless()
    assert b.sh("md5sum < .snapshots/@now/files/large") == large
    cluster.revive()
    cluster.wait_healthy()
    aspen(a, "snapshot", "delete", "--all")
    assert aspen(c, "check").endswith(b"clean\n")


@pytest.mark.parametrize(("host", "journal"), [(1, "DELETE"), (2, "WAL")])
def test_a_snapshot_beside_sqlite_has_a_whole_database(
    cluster: Cluster, host: int, journal: str, tmp_path: Path
) -> None:
    stop, committed = threading.Event(), []

    def commit() -> None:
        with closing(sqlite3.connect(cluster[host].mountpoint / "files/db")) as database:
            database.executescript(
                f"PRAGMA journal_mode={journal}; CREATE TABLE t(n, data); CREATE INDEX i ON t(data)"
            )
            while not stop.is_set():
                with database:
                    database.executemany(
                        "INSERT INTO t VALUES(?, randomblob(2000))", [(len(committed),)] * 10
                    )
                committed.append(True)

    with ThreadPoolExecutor(1) as pool:
        writer, least = pool.submit(commit), []
        try:
            cluster.wait_for(lambda: bool(committed) or writer.done())
            for number in range(sized(8, long=200)):
                least.append(len(committed))
                cluster[3].call("snapshot.create", name=f"s{number}")
        finally:
            stop.set()
    assert writer.exception() is None, cluster.describe()
    cluster[3].sh(f"for name in $(ls .snapshots); do cp -r .snapshots/$name/files {tmp_path}/$name; done")
    for number, count in enumerate(least):
        with closing(sqlite3.connect(tmp_path / f"s{number}/db")) as database:
            assert database.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
            rows = database.execute("SELECT count(*) FROM t").fetchone()[0]
        assert (rows % 10, rows >= 10 * count) == (0, True)
    aspen(cluster[1], "snapshot", "delete", "--all")
