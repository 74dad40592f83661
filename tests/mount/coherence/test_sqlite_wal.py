"""An SQLite database in WAL mode is open on one host at a time. The cases share SQLite's ten-second wait."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest

from tests.support.mount.clients import ClientHost, make_export, open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.evaluating import Caller
from tests.support.mount.networks import usable_network
from tests.support.waiting import DEADLINE_S

pytestmark = [pytest.mark.mount, pytest.mark.timeout(300)]


def sqlite(host, path, text="insert into t values (1); select count(*) from t"):
    return host.sh(f"sqlite3 -cmd '.timeout 5000' {path} '{text}' 2>&1", check=False).strip()


def test_a_second_host_is_refused_until_the_first_has_closed_the_database_or_failed():
    with Cluster(2, network=usable_network(3)) as cluster, ExitStack() as stack:
        open_secrets(cluster.start())
        a, b = cluster
        client = stack.enter_context(closing(ClientHost(3, cluster.network)))
        client.attach(make_export(a))

        def program(host, *lines):
            caller = Caller(host.mountpoint, DEADLINE_S)
            client.left.append(caller.process)
            return caller.prepare("import os, sqlite3", *lines)

        def connect(host, path):
            script = "pragma journal_mode = wal; create table t as select 1"
            return program(host, f"db = sqlite3.connect({path!r})", f"_ = db.executescript({script!r})")

        own = cluster[client.wait_connected()]
        pairs = {"files/a": (a, b), "kv/a": (b, a), "files/b": (own, client), "files/c": (client, own)}
        holders = {path: connect(first, path) for path, (first, _) in pairs.items()}
        for host in own, client:
            host.restart()
        with ThreadPoolExecutor(len(pairs)) as pool:
            for said in pool.map(lambda path: sqlite(pairs[path][1], path), pairs):
                assert "locking protocol" in said
        for host in a, b, client:
            assert "open in WAL mode: close the database" in host.new_log()
        for path, (first, second) in pairs.items():
            first.sh(f"touch {path}-other")
            for host, name, result in (
                (first, "other", "ok"),
                (second, "other", "ok"),
                (second, "shm", "EAGAIN"),
            ):
                caller = program(host, f"f = os.open('{path}-{name}', os.O_RDWR)")
                assert caller("lockf(f, LOCK_SH | LOCK_NB, 1, 128)") == result
            assert sqlite(first, path) == "2"
            assert holders[path]("db.close()") == "ok"
            assert sqlite(second, path) == "3"

        connect(client, "files/d")
        client.pause()
        stack.callback(client.resume)
        cluster.wait_for(lambda: sqlite(a, "files/d", "select count(*) from t") == "1")
        assert sqlite(b, "files/d") == "2"
