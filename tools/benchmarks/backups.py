"""Measures continuous backups into SeaweedFS beside the archive: stored bytes, CPU time and latency.

    tools/bench backups --gb 1

One node gets a mix of videos, documents, logs, a database, small files, keys and secrets, all in proportion
to --gb. The changes of five minutes and of a day are the same at every size, so a run's cost must not grow
with --gb, apart from the renewal of 1/8,640 of the data in five minutes.

CPU time is that of the command and of the daemon with its children, without the store's. The runs
after the first are those of the daemon's own schedule, so they include up to --every seconds of a daemon at
rest. The archive is compressed and encrypted, as a scheduled one is. The restores take turns. Latency is that
of writing a key and reading a small file through the mount, before, during and after the first run; it means
something only on an idle machine. Meanwhile the store has idle priority, but it shares the disk, which needs
four times --gb. --rounds 0 leaves out the scheduled runs and the restores.
"""

import argparse
import os
import random
import resource
import shutil
import statistics
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import trio

from tests.support.mount.clusters import Node
from tests.support.mount.mounting import BIN
from tests.support.object_store.isolation import isolate_from_aws
from tests.support.object_store.servers import BUCKET, SeaweedFS
from tools.harness.dispatch import CLEANUP, ROOT
from tools.harness.figures import interleaved, median_ratio, new_samples, print_table, save
from tools.harness.fixtures import connect, new_cluster, scratch

QUICK = "--gb 0.02 --rounds 1 --every 3"
MB = 10**6
PREFIX = "backups"
URL = f"s3://{BUCKET}/{PREFIX}"
REST_S = 3.0  # for the latency without a backup
PROBE_PAUSE_S = 0.02
POLL_S = 0.5
ONE_FILE = "files/documents/0/0"


class Data:
    """Writes and changes the files, keys and secrets below a mountpoint."""

    def __init__(self, mountpoint: Path, gb: float) -> None:
        self._root = mountpoint
        self._gb = gb
        self._random = random.Random(1)
        self._text = b"".join(path.read_bytes() for path in sorted((ROOT / "aspenfs").rglob("*.py")))
        self.written_bytes = 0

    def _count(self, in_one_gb: int) -> int:
        return max(1, round(in_one_gb * self._gb))

    def _prose(self, size: int) -> bytes:
        """Returns bytes of which a third cannot be compressed."""
        pieces = []
        for _ in range(size // 3000 + 1):
            start = self._random.randrange(len(self._text) - 2000)
            pieces += self._text[start : start + 2000], self._random.randbytes(1000)
        return b"".join(pieces)[:size]

    def _log(self, size: int) -> bytes:
        line = b"2030-01-31T14:30:00 GET /api/v1/items/4711 200 request=%016x\n"
        return b"".join(line % self._random.getrandbits(64) for _ in range(size // 72))

    def _write(self, path: str, content: bytes, mode: str = "wb", offset: int = 0) -> None:
        file = self._root / path
        file.parent.mkdir(parents=True, exist_ok=True)
        with file.open(mode) as output:
            if offset:
                output.seek(offset)
            output.write(content)
        self.written_bytes += len(content)

    def _document(self, number: int) -> None:
        size = min(17_000 + int(self._random.lognormvariate(12.2, 0.9)), 5 * MB)
        self._write(f"files/documents/{number // 50}/{number}", self._prose(size))

    def _small_file(self, number: int) -> None:
        self._write(f"files/source/{number // 80}/{number}", self._prose(self._random.randrange(300, 12_000)))

    def _key(self, number: int) -> None:
        self._write(f"kv/settings/{number // 100}/{number}", b"%d\n" % self._random.getrandbits(30))

    def _secret(self, number: int) -> None:
        self._write(f"secrets/secret/app/{number}", self._random.randbytes(16).hex().encode())

    def fill(self) -> None:
        for number in range(self._count(560)):
            self._write(f"files/videos/{number // 20}", self._random.randbytes(MB), "ab")
        for number in range(self._count(60)):
            self._write(f"files/logs/{number // 15}", self._log(MB), "ab")
        for _ in range(self._count(50)):
            self._write("files/database", self._prose(MB), "ab")
        for write, count in self._kinds(1000, 4000, 1000, 100):
            for number in range(self._count(count)):
                write(number)

    def _kinds(self, *counts: int) -> Iterator[tuple[Callable[[int], None], int]]:
        return zip((self._document, self._small_file, self._key, self._secret), counts, strict=True)

    def change(self, scale: int) -> None:
        """Rewrites what exists, at random places. A `scale` of 1 is five minutes, and 40 is a day."""
        self._write("files/logs/0", self._log(10_000 * scale), "ab")
        for _ in range(2 * scale):
            page = self._random.randrange(self._count(50) * MB // 4096)
            self._write("files/database", self._prose(4096), "r+b", 4096 * page)
        for (write, total), count in zip(self._kinds(1000, 4000, 1000, 100), (1, 2, 3, 1), strict=True):
            for _ in range(count * scale):
                write(self._random.randrange(self._count(total)))


def family_cpu_s(pid: int) -> float:
    """Returns the CPU time of a process and its descendants, including those that have exited."""
    with suppress(OSError):  # it has exited meanwhile, and counts in its parent
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        own_s = sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")
        listings = Path(f"/proc/{pid}/task").glob("*/children")
        return own_s + sum(
            family_cpu_s(int(child)) for file in listings for child in file.read_text().split()
        )
    return 0


def commands_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


class Site:
    """A node, its store, and the commands between them."""

    def __init__(self, node: Node, store: SeaweedFS) -> None:
        self.node = node
        self.directory = scratch()
        self.key = self.directory / "key"
        self._bucket = CLEANUP.enter_context(store.bucket(PREFIX))
        self._store = store
        self._names: set[str] = set()  # in the bucket, after the last measurement
        self._client = CLEANUP.enter_context(connect(node))
        self._environment = os.environ | store.environment | {"ASPEN_STATE_DIR": str(node.state)}

    def start(self, *words: object) -> subprocess.Popen[bytes]:
        command = [str(word) for word in (BIN / "aspen", *words)]
        return subprocess.Popen(
            command, env=self._environment, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE
        )

    def finish(self, process: subprocess.Popen[bytes]) -> None:
        _, errors = process.communicate()
        if process.returncode:
            raise SystemExit(f"{process.args!r} has failed: {errors.decode()}")

    def run(self, *words: object) -> None:
        self.finish(self.start(*words))

    def newest_revision(self) -> int:
        return self._client.call("backup.continuous").result["point"]["revision"]

    def wait_for_point(self) -> None:
        """Waits until the schedule's next run has ended. Each run writes a row, so the revision rises."""
        former_revision = self.newest_revision()
        while self.newest_revision() == former_revision:
            time.sleep(POLL_S)
        time.sleep(POLL_S)  # for its expiry

    def objects(self) -> dict[str, int]:
        return {version.name: version.size for version in trio.run(self._bucket.versions, "")}

    @contextmanager
    def measured(self, row: dict[str, float]) -> Iterator[None]:
        """Enters into `row` the block's CPU time, and what the bucket has got since the last call."""
        commands_s = commands_cpu_s()
        daemon_s = family_cpu_s(self.node.pid)
        yield
        row["CPU s of the daemon"] = family_cpu_s(self.node.pid) - daemon_s
        row["CPU s of the command"] = commands_cpu_s() - commands_s
        former_names = self._names
        objects = self.objects()
        self._names = set(objects)
        sizes = [size for name, size in objects.items() if name not in former_names]
        row["stored kB"] = sum(sizes) / 1000
        row["objects"] = len(sizes)

    def schedule_store(self, policy: int) -> None:
        for thread in os.listdir(f"/proc/{self._store.pid}/task"):
            os.sched_setscheduler(int(thread), policy, os.sched_param(0))

    def latencies_ms(self, goes_on: Callable[[], bool]) -> dict[str, float]:
        """Returns the median times of two calls through the mount, which it repeats while `goes_on`."""
        root = self.node.mountpoint
        calls = {
            "write a key": lambda: (root / "kv/probe").write_bytes(b"1"),
            "read a file": (root / "files/source/0/0").read_bytes,
        }
        times_s: dict[str, list[float]] = {name: [] for name in calls}
        while goes_on():
            for name, call in calls.items():
                begun = time.perf_counter()
                call()
                times_s[name].append(time.perf_counter() - begun)
                time.sleep(PROBE_PAUSE_S)
        return {name: 1000 * statistics.median(values) for name, values in times_s.items()}

    def latencies_at_rest_ms(self) -> dict[str, float]:
        end = time.monotonic() + REST_S
        return self.latencies_ms(lambda: time.monotonic() < end)


def measure_runs(site: Site, data: Data, recipient: str, rounds: int, every_s: int) -> dict[str, object]:
    runs = new_samples()
    latencies = {"before": site.latencies_at_rest_ms()}

    def record(name: str, row: dict[str, float]) -> None:
        for column, value in row.items():
            runs[name][column].append(value)

    with site.measured(row := {"written kB": data.written_bytes / 1000}):
        site.schedule_store(os.SCHED_IDLE)  # it stands for another machine
        first_run = site.start("backup", "continuous", URL, "--encrypt-to", recipient, "--every", "24h")
        latencies["during the first run"] = site.latencies_ms(lambda: first_run.poll() is None)
        site.finish(first_run)
        site.schedule_store(os.SCHED_OTHER)
    record("first run, with the probes", row)
    latencies["after"] = site.latencies_at_rest_ms()
    with site.measured({}):  # which takes the probes' changes
        site.run("backup", "continuous", "--run")
    with site.measured(row := {"written kB": 0}):
        site.run("backup", "continuous", "--run")
    record("idle, with the daily listing", row)
    with site.measured({}):
        site.run("backup", "continuous", "--every", f"{every_s}s")
    for _, (name, scale) in interleaved({"idle": 0, "five minutes": 1, "a day": 40}.items(), rounds):
        data.written_bytes = 0
        former_revision = site.newest_revision()
        if scale:
            data.change(scale)
        if site.newest_revision() != former_revision:
            print(f"a run has come during the changes of {name}, and its CPU time is missing: raise --every")
        with site.measured(row := {"written kB": data.written_bytes / 1000}):
            site.wait_for_point()
        record(name, row)
    site.run("backup", "continuous", "--off")
    archive = site.directory / "archive"
    with site.measured(row := {}):
        site.run("backup", "--compress", "--encrypt-to", recipient, archive)
    record("the archive", row | {"stored kB": archive.stat().st_size / 1000, "objects": 1})
    at_rest = {
        call: (latencies["before"][call] + latencies["after"][call]) / 2 for call in latencies["before"]
    }
    latencies["ratio"] = {call: latencies["during the first run"][call] / at_rest[call] for call in at_rest}
    print_table("backup", runs)
    print_table("median latency, ms", latencies)
    return {"runs": runs, "latencies": latencies}


def measure_restores(site: Site, rounds: int) -> dict[str, object]:
    restores = new_samples()
    copy = site.directory / "copy"
    modes = {"the cluster": ("--state-dir", copy), "one file": ("--path", ONE_FILE, "--to", copy)}
    for mode, words in modes.items():
        for _, (name, source) in interleaved(
            {"archive": site.directory / "archive", "point": URL}.items(), rounds
        ):
            begun_s = commands_cpu_s()
            site.run("restore", source, "--identity", site.key, *words)
            restores[mode][name].append(commands_cpu_s() - begun_s)
            if (
                mode == "one file"
                and (copy / "0").read_bytes() != (site.node.mountpoint / ONE_FILE).read_bytes()
            ):
                raise SystemExit(f"the {name} has a wrong {ONE_FILE}")
            shutil.rmtree(copy)
        restores[mode]["ratio"] = [median_ratio(restores[mode]["point"], restores[mode]["archive"])]
    print_table("restore, CPU s", restores)
    return {"restores": restores}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--gb", type=float, default=1.0, help="the size of the data")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--every", type=int, default=15, help="the seconds between two runs")


def run(options: argparse.Namespace) -> None:
    isolate_from_aws()
    store = CLEANUP.enter_context(SeaweedFS())
    (node,) = new_cluster(1)
    node.extra.update(store.environment)
    node.init()
    site = Site(node, store)
    node.aspen("secrets", "init", "--output", str(site.directory / "shares"))
    recipient = node.aspen("secrets", "keygen", str(site.key)).decode().strip()
    data = Data(node.mountpoint, options.gb)
    data.fill()
    os.sync()
    runs = measure_runs(site, data, recipient, options.rounds, options.every)
    save(options, runs | measure_restores(site, options.rounds))
