"""Two Patronis with a real PostgreSQL keep their state in three nodes. The primary dies with our leader."""

import json
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from tests.support.mount.mounting import alive
from tests.support.mount.networks import free_port
from tests.support.waiting import wait_for
from tools.harness.dispatch import CLEANUP
from tools.harness.fixtures import new_cluster, scratch
from tools.stress_runs.etcd_comparison.clients import python_environment
from tools.stress_runs.etcd_comparison.servers import ENVIRONMENT, Server

USER = "nobody"  # PostgreSQL refuses to run as root
WAIT_S = 180


class Patroni:
    def __init__(self, name: str, home: Path, programs: Path, servers: list[Server]) -> None:
        self._data, self._programs, self._port = home / name, programs, free_port()
        api, sql = f"127.0.0.1:{free_port()}", f"127.0.0.1:{self._port}"
        settings = {
            "scope": "demo",
            "name": name,
            "restapi": {"listen": api, "connect_address": api},
            "etcd3": {"hosts": [server.address for server in servers]},
            "watchdog": {"mode": "off"},
            "bootstrap": {"dcs": {"ttl": 20, "loop_wait": 2, "retry_timeout": 9}, "initdb": ["no-sync"]},
            "postgresql": {
                "listen": sql,
                "connect_address": sql,
                "data_dir": str(self._data),
                "bin_dir": str(programs),
                "pgpass": f"{self._data}.pgpass",
                "authentication": {"superuser": {"username": "admin"}, "replication": {"username": "copy"}},
                "parameters": {"unix_socket_directories": str(home), "fsync": "off"},
                "pg_hba": [f"host {what} all 127.0.0.1/32 trust" for what in ("all", "replication")],
            },
        }
        (configuration := home / f"{name}.yml").write_text(json.dumps(settings))
        self.log = home / f"{name}.log"
        with self.log.open("wb") as log:
            self._process = subprocess.Popen(
                [home / "python/bin/python", "-m", "patroni", configuration],
                env=ENVIRONMENT,
                cwd=home,
                user=USER,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        CLEANUP.callback(self.kill)

    def sql(self, statement: str) -> str:
        """What psql prints; nothing if it fails."""
        command = [self._programs / "psql", "-XAt", f"postgres://admin@127.0.0.1:{self._port}/postgres"]
        done = subprocess.run([*command, "-c", statement], env=ENVIRONMENT, capture_output=True, check=False)
        time.sleep(0.5)  # callers poll
        return done.stdout.decode().strip()

    def kill(self) -> None:
        if self._process.returncode is None:
            os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()
            with suppress(OSError, ValueError):
                pid = int((self._data / "postmaster.pid").read_text().partition("\n")[0])
                os.kill(pid, signal.SIGQUIT)
                wait_for(lambda: not alive(pid), 30)


def findings() -> Iterator[str]:
    programs = max(Path("/usr/lib/postgresql").glob("*/bin"), default=None)
    if programs is None:
        raise SystemExit("Patroni needs PostgreSQL: apt-get install postgresql")
    cluster, servers = new_cluster(), [Server(free_port()) for _ in range(3)]
    for node, server in zip(cluster, servers, strict=True):
        node.options = f"etcd={server.address}"
    cluster.start()
    shutil.chown(home := scratch(), USER)
    # The cache may be closed to that user.
    shutil.copytree(python_environment(), home / "python", True, shutil.ignore_patterns("grpc", "pip"))

    one = Patroni("one", home, programs, servers)
    if not wait_for(lambda: one.sql("create table t as select 1 as n") == "SELECT 1", WAIT_S):
        yield f"Patroni makes no primary:\n{one.log.read_text()[-3000:]}"
        return
    two = Patroni("two", home, programs, servers)
    if not wait_for(lambda: two.sql("select n, pg_is_in_recovery() from t") == "1|t", WAIT_S):
        yield f"Patroni makes no replica:\n{two.log.read_text()[-3000:]}"
        return
    leader, began = cluster.wait_leader(), time.monotonic()
    one.kill()
    leader.kill()
    if not wait_for(lambda: two.sql("insert into t select n + 1 from t") == "INSERT 0 1", WAIT_S):
        yield f"Patroni does not promote the replica:\n{two.log.read_text()[-3000:]}"
        return
    print(f"patroni: the replica took writes after {time.monotonic() - began:.0f} s")
    if (holder := cluster.wait_leader().sh("cat kv/%empty/service/demo/leader")) != "two":
        yield f"the mount shows {holder!r} as Patroni's leader"
