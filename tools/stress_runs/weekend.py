"""Workers on hosts without a mount write a queue's jobs to PostgreSQL, which is down for a weekend.

The clocks of members, workers and producer jump an hour at a time, so each token ends at each jump. The
leader is killed on the way, and stays down. The status must warn meanwhile. An hour after PostgreSQL is back,
every job must be done, in order for each key, without a command from anybody. It needs root, FUSE and
`postgresql`.
"""

import argparse
import itertools
import shutil
import signal
import subprocess
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from aspenfs import errors
from aspenfs.client.connection import ControlClient
from tests.support.faults.clock_jumps import JumpingClock
from tests.support.mount.clusters import Cluster
from tests.support.topics.worker_site import WorkerHost, WorkerSite
from tests.support.waiting import wait_for
from tools.harness.dispatch import CLEANUP
from tools.harness.figures import print_values
from tools.harness.fixtures import Loopback, scratch

QUICK = "--hours 3"
USER = "nobody"  # PostgreSQL refuses to run as root
WAIT_S = 240
HOUR_S = 3_600  # also the longest backoff of a queue
KEYS = ("tea", "rice", "salt", "oil", "flour")
JOB = """psql -Xq -v ON_ERROR_STOP=1 -c "insert into prices (key, price) values ('$ASPEN_KEY', $(cat))" """


class Database:
    """A server that listens only on a socket in its own directory."""

    def __init__(self, programs: Path) -> None:
        self._programs = programs
        self._home = scratch()
        self._server: subprocess.Popen[bytes] | None = None
        shutil.chown(self._home, USER)
        self.environment = {"PGHOST": str(self._home), "PGUSER": USER, "PGDATABASE": "postgres"}
        self._run("initdb", "--no-sync", "--auth=trust", "data").check_returncode()
        CLEANUP.callback(self.stop)

    def _run(self, program: str, *words: str) -> subprocess.CompletedProcess[str]:
        command = [str(self._programs / program), *words]
        return subprocess.run(
            command, env=self.environment, cwd=self._home, user=USER, capture_output=True, text=True
        )

    def start(self) -> None:
        command = [str(self._programs / "postgres"), "-D", "data", "-h", "", "-k", str(self._home)]
        self._server = subprocess.Popen(command, cwd=self._home, user=USER, stderr=subprocess.DEVNULL)
        assert wait_for(lambda: not self._run("pg_isready").returncode, WAIT_S), "PostgreSQL has not started"

    def stop(self) -> None:
        if self._server is not None:
            self._server.send_signal(signal.SIGINT)
            self._server.wait(WAIT_S)

    def query(self, text: str) -> list[list[str]]:
        done = self._run("psql", "-XAtq", "-c", text)
        assert not done.returncode, done.stderr
        return [line.split("|") for line in done.stdout.splitlines()]


class Trial:
    """Three members, two hosts with two workers each, and one with the producer. All log in at the leader."""

    def __init__(self, database: Database) -> None:
        self._cluster = CLEANUP.enter_context(Cluster(3, network=Loopback(3), deadline_s=3 * WAIT_S))
        self._base = scratch()
        self.clock = JumpingClock(self._base / "jump")
        for node in self._cluster:
            node.extra = self.clock.environment
        self.site = WorkerSite(self._cluster)
        self.site.aspen("topic create prices --queue")
        self.site.aspen("topic group create prices db")
        self.leader = self._cluster.wait_leader()
        self.prices: dict[str, list[int]] = defaultdict(list)  # as they were published, by key
        self._hosts: list[WorkerHost] = []
        self._processes: list[subprocess.Popen[bytes]] = []
        for name in ("worker1", "worker2"):
            host = self._host(name)
            host.environment |= database.environment
            (host.home / "job").write_text(JOB)
            self._start(host, "aspen topic consume prices --group db --follow --workers 2 --exec 'sh job'")
        self._producer = self._start(self._host("producer"), "aspen topic publish prices --key-separator =")

    def _host(self, name: str) -> WorkerHost:
        host = self.site.host(self._base / name, "token_ttl=1h token_max_ttl=1h", member=self.leader.number)
        host.environment |= self.clock.environment
        host.begin_with(self.clock.source)
        self._hosts.append(host)
        return host

    def _start(self, host: WorkerHost, line: str) -> subprocess.Popen[bytes]:
        self._processes.append(CLEANUP.enter_context(host.running(line, stdin=subprocess.PIPE)))
        return self._processes[-1]

    def _call(self, method: str, **params: Any) -> list[Any]:
        with ControlClient(str(self._cluster.living[0].state / "ctl.sock")) as client:
            return client.call(f"topic.{method}", topic="prices", **params).items

    def group(self) -> Any:
        return self._call("groups")[0]

    def warnings(self) -> set[str]:
        conditions = self._cluster.living[0].call("status")["conditions"]
        return {condition["name"] for condition in conditions}

    def expect(self, what: str, holds: Callable[[], object]) -> None:
        def is_over() -> bool:
            with suppress(errors.ClusterError):
                return has_exited() or bool(holds())
            return False

        def has_exited() -> bool:
            return any(process.poll() is not None for process in self._processes)

        self._cluster.extend()
        if not wait_for(is_over, WAIT_S) or has_exited():
            logs = [line for host in self._hosts for line in host.read("log").splitlines()[-5:]]
            raise AssertionError("\n".join([f"expected {what}", *logs, str(self.group())]))

    def publish_round(self) -> None:
        """Publishes the next price of each key, and waits until the queue has them."""
        assert self._producer.stdin is not None
        for key in KEYS:
            self.prices[key].append(price := len(self.prices[key]))
            self._producer.stdin.write(f"{key}={price}\n".encode())
        self._producer.stdin.flush()
        count = sum(map(len, self.prices.values()))
        self.expect("the new jobs", lambda: self.group()["partitions"][0]["end"] == count)

    def have_all_keys_failed(self) -> bool:
        """Whether each key's first job waits for its retry."""
        states = [job["state"] for job in self._call("jobs", group="db", failing=True, limit=0)]
        return states == ["delayed"] * len(KEYS)

    def failure_count(self) -> int:
        return sum(host.read("log").count("failed with exit code") for host in self._hosts)


def ride_out(hours: int, database: Database) -> dict[str, int]:
    """Returns the figures of a run in which all was as promised. Raises AssertionError otherwise."""
    database.start()
    database.query("create table prices (id serial, key text, price int)")
    trial = Trial(database)
    trial.publish_round()
    trial.expect("Friday's jobs to be done", lambda: not trial.group()["lag"])

    database.stop()
    for hour in range(hours):
        if hour == hours // 3:
            trial.leader.kill()
        trial.publish_round()
        trial.expect("a failure of each key", trial.have_all_keys_failed)
        trial.clock.jump(HOUR_S)
    trial.expect("a warning", lambda: "queue_job_failing" in trial.warnings())
    trial.publish_round()
    trial.expect("a failure of each key", trial.have_all_keys_failed)
    waiting_count = trial.group()["lag"]

    database.start()
    trial.expect("no running job", lambda: not trial.group()["leased"])
    trial.clock.jump(HOUR_S)
    trial.expect("all jobs to be done", lambda: not trial.group()["lag"])
    trial.expect("the end of the warning", lambda: "queue_job_failing" not in trial.warnings())

    rows = database.query("select key, price from prices order by id")
    for key, published in trial.prices.items():
        written = [int(price) for row_key, price in rows if row_key == key]
        # A job may run twice, but never after a later one.
        assert [price for price, _ in itertools.groupby(written)] == published, f"{key} has {written}"
    group = trial.group()
    assert group["dead"] == group["skipped"] == 0, group
    trial.site.aspen("check")
    return {
        "hours": hours,
        "jobs": sum(map(len, trial.prices.values())),
        "jobs that waited": waiting_count,
        "failed attempts": trial.failure_count(),
        "rows": len(rows),
    }


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--hours", type=int, default=64, help="of the outage; at least 2")


def run(arguments: argparse.Namespace) -> int:
    programs = max(Path("/usr/lib/postgresql").glob("*/bin"), default=None)
    if programs is None:
        arguments.parser.error("a program is missing: apt-get install postgresql")
    try:
        figures = ride_out(arguments.hours, Database(programs))
    except AssertionError as broken:
        print(f"broken: {broken}")
        return 1
    print_values("every job was done, in order for each key", figures)
    return 0
