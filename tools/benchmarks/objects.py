"""Measures aspenfs with chunks in SeaweedFS, beside JuiceFS with etcd on the same SeaweedFS.

Needs root, and `juicefs` and etcd on the PATH. aspenfs always encrypts. The tables, by default all:

    store      our S3 client alone, beside JuiceFS's default: no FUSE, names, encryption or cache
    through    three nodes, beside JuiceFS's default with three etcd members
    encrypted  the same, and JuiceFS encrypts too
    behind     beside --writeback. Our close(2) waits for a majority's disks; JuiceFS has one copy
    nowsync    the same with nowsync. Our close(2) waits for nothing; that of JuiceFS waits for etcd
    alone      upload=behind on one node, beside --writeback with one etcd member: one copy each
    cached     a cluster with ten times its cache in the store, beside a cluster without a store

- In each round the two take turns at a share of the data.
- A large file is fsynced, small ones are closed. Below 16 KiB a file would not reach our store.
- Uploads end before the next turn; the rows "until uploaded" include that time.
- Reads use a further mount with an empty cache, so every byte comes from the store.
- Writing or reading small files stops after --cap seconds in all; "files written" shows how many it took.
- CPU is in ms for a MiB or a file: of the mount's daemon + the other nodes or etcd + the store.
"""

import argparse
import json
import os
import shutil
import subprocess
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

import trio
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from aspenfs.chunks.bucket.port import Bucket
from aspenfs.limits import CACHE_BYTES_MIN, KIB, MIB, OBJECT_BYTES, OBJECT_READS_MAX, OBJECT_UPLOADS_MAX
from tests.support.mount.networks import free_port
from tests.support.object_store.isolation import isolate_from_aws
from tests.support.object_store.servers import BUCKET, SeaweedFS
from tests.support.waiting import wait_for
from tools.harness.figures import cpu_s, interleaved, memory_mib, print_table, save
from tools.harness.fixtures import new_cluster, scratch, start_peer

QUICK = "--mib 8 --files 40 --rounds 1"
WAIT_S = 300
FILES_A_DIRECTORY = 100
NOISE = os.urandom(MIB)

Request = Callable[[str], Awaitable[object]]


class Setup(NamedTuple):
    upload: str
    hosts: int = 3
    mode: str = "wsync"
    encrypts: bool = False  # JuiceFS


SETUPS = {
    "through": Setup("through"),
    "encrypted": Setup("through", encrypts=True),
    "behind": Setup("behind"),
    "nowsync": Setup("behind", mode="nowsync"),
    "alone": Setup("behind", hosts=1),
}
TABLES = ["store", *SETUPS, "cached"]


class System:
    """A file system under test, and its measurements."""

    root: Path

    def __init__(self, store: SeaweedFS) -> None:
        self.amounts: Counter[str] = Counter()
        self.seconds: Counter[str] = Counter()
        self.cpu_s: dict[str, Counter[str]] = defaultdict(Counter)
        self.notes: dict[str, float] = {}
        self.pids = {"mount": [os.getpid()], "others": [], "store": [store.pid]}

    def is_uploaded(self) -> bool:
        return True

    def measure(self, row: str, work: Callable[..., int], *arguments: object) -> None:
        self.cpu_s[row].subtract(self._cpu_s())
        begun = time.monotonic()
        amount = work(*arguments)
        self._add(row, amount, begun)
        if row.startswith("write"):
            assert wait_for(self.is_uploaded, WAIT_S)
            self._add(f"{row}, until uploaded", amount, begun)
        self.cpu_s[row].update(self._cpu_s())
        os.sync()

    def _cpu_s(self) -> dict[str, float]:
        return {part: cpu_s(*pids) for part, pids in self.pids.items()}

    def cpu_ms(self, row: str) -> str:
        return " + ".join(f"{1000 * used / self.amounts[row]:.1f}" for used in self.cpu_s[row].values())

    def switch_to(self, pid: int) -> None:
        """From now on this daemon serves the mount under test."""
        self.pids["others"] += self.pids["mount"]
        self.pids["mount"] = [pid]

    def _add(self, row: str, amount: int, begun: float) -> None:
        self.amounts[row] += amount
        self.seconds[row] += time.monotonic() - begun

    def figures(self) -> dict[str, float]:
        return {row: amount / self.seconds[row] for row, amount in self.amounts.items()} | self.notes


class Aspen(System):
    def __init__(self, stack: ExitStack, store: SeaweedFS, setup: Setup, cache_mib: int | None) -> None:
        """Without `cache_mib` the cluster does not use the store."""
        super().__init__(store)
        cluster = self.cluster = new_cluster(4, mode=setup.mode, stack=stack)
        chunks = f"--chunks=s3://{BUCKET}/aspen", f"-oupload={setup.upload},cache_bytes={cache_mib}M"
        cluster[1].init(*(chunks if cache_mib else ()))
        for number in range(2, setup.hosts + 1):
            cluster[number].join(cluster.ticket())
            self.pids["others"].append(cluster[number].pid)
        self.root, self.pids["mount"] = cluster[1].mountpoint / "files", [cluster[1].pid]

    def is_uploaded(self) -> bool:
        figures = self.cluster[1].call("status")["figures"]
        return not figures["objects_pending_chunks"] and not figures["objects_queued_bytes"]

    def cold_root(self) -> Path:
        self.cluster[4].join(self.cluster.ticket(), "--learner")
        self.switch_to(self.cluster[4].pid)
        return self.cluster[4].mountpoint / "files"


class JuiceFS(System):
    def __init__(self, stack: ExitStack, store: SeaweedFS, setup: Setup, cache_mib: int) -> None:
        super().__init__(store)
        self._stack, self._base = stack, scratch(stack=stack)
        self._options = [f"--cache-size={cache_mib}", *(["--writeback"] if setup.upload == "behind" else [])]
        etcd = start_peer("etcd", stack, MEMBERS=str(setup.hosts))
        self.pids["others"] += [int(path.read_text()) for path in etcd.path.glob("*.pid")]
        self._meta = f"etcd://{','.join(etcd.endpoints)}/juice"
        bucket = f"{os.environ['AWS_ENDPOINT_URL']}/{BUCKET}"
        keys = {
            "ACCESS_KEY": os.environ["AWS_ACCESS_KEY_ID"],
            "SECRET_KEY": os.environ["AWS_SECRET_ACCESS_KEY"],
        }
        command = ["juicefs", "format", "--no-agent", "--storage=s3", f"--bucket={bucket}", "--trash-days=0"]
        if setup.encrypts:
            key, path = rsa.generate_private_key(65537, 2048), self._base / "key.pem"
            path.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
            command.append(f"--encrypt-rsa-key={path}")
        done = subprocess.run([*command, self._meta, "juice"], env=os.environ | keys, capture_output=True)
        assert not done.returncode, done.stderr.decode()
        self.root = self._mount("writer")
        self.pids["mount"] = [self._pid_of(self.root)]

    @staticmethod
    def _pid_of(root: Path) -> int:
        return json.loads((root / ".config").read_bytes())["Pid"]

    def _mount(self, name: str) -> Path:
        root, log = self._base / name, self._base / f"{name}.log"
        root.mkdir()
        process = self._stack.enter_context(
            running(
                log,
                "juicefs",
                "mount",
                "--no-agent",
                "--no-usage-report",
                "--no-syslog",
                "--backup-meta=0",
                f"--metrics=127.0.0.1:{free_port()}",
                f"--cache-dir={root}.cache",
                "--free-space-ratio=0.01",
                *self._options,
                self._meta,
                str(root),
            )
        )
        assert wait_for(root.is_mount, 60), log.read_text()
        self._stack.callback(process.wait, WAIT_S)
        self._stack.callback(subprocess.run, ["umount", "--lazy", root], check=True)
        return root

    def is_uploaded(self) -> bool:
        return not any(
            files for top in self._base.glob("writer.cache/*/rawstaging") for *_, files in os.walk(top)
        )

    def cold_root(self) -> Path:
        root = self._mount("reader")
        self.switch_to(self._pid_of(root))
        return root


@contextmanager
def running(log: Path, *command: str) -> Iterator[subprocess.Popen[bytes]]:
    with log.open("wb") as output, subprocess.Popen(command, stdout=output, stderr=output) as process:
        try:
            yield process
        finally:
            process.kill()


def write_large(path: Path, mib: int) -> int:
    block = bytearray(NOISE)
    with path.open("wb") as file:
        for _ in range(mib):
            for at in range(0, MIB, 64 * KIB):  # equal chunks would be stored once
                block[at : at + 8] = os.urandom(8)
            file.write(block)
        file.flush()
        os.fsync(file.fileno())
    return mib


def read_large(path: Path) -> int:
    block = bytearray(MIB)
    with path.open("rb", buffering=0) as file:
        return sum(iter(lambda: file.readinto(block), 0)) // MIB


def write_tree(root: Path, count: int, size: int, cap_s: float) -> int:
    done, end = 0, time.monotonic() + cap_s
    while done < count and time.monotonic() < end:
        directory = root / str(done // FILES_A_DIRECTORY)
        if not done % FILES_A_DIRECTORY:
            directory.mkdir(parents=True)
        (directory / str(done)).write_bytes(os.urandom(8) + NOISE[8:size])
        done += 1
    return done


def visit_tree(root: Path, visit: Callable[[Path], object], cap_s: float) -> int:
    done, end = 0, time.monotonic() + cap_s
    for path in root.glob("*/*"):
        visit(path)
        done += 1
        if time.monotonic() > end:
            break
    return done


def compare(ours: Aspen, theirs: JuiceFS, options: argparse.Namespace) -> None:
    rounds, pair = options.rounds, (ours, theirs)
    count, size, cap_s = options.files // rounds, options.file_kib * KIB, options.cap / rounds
    for number, one in interleaved(pair, rounds):
        one.measure("write MiB/s", write_large, one.root / f"large{number}", options.mib // rounds)
        one.measure("write files/s", write_tree, one.root / f"tree{number}", count, size, cap_s)
        one.notes[f"writer's RssAnon MiB, round {number + 1}"] = memory_mib(*one.pids["mount"])
    cold = {one: one.cold_root() for one in pair}
    for number, one in interleaved(pair, rounds):
        one.measure("read MiB/s", read_large, cold[one] / f"large{number}")
        one.measure("read files/s", visit_tree, cold[one] / f"tree{number}", Path.read_bytes, cap_s)
        one.notes[f"reader's RssAnon MiB, round {number + 1}"] = memory_mib(*one.pids["mount"])
    sum_up_files(*pair)


def sum_up_files(*systems: System) -> None:
    for one in systems:
        rates = one.figures()
        one.notes["write and read files/s"] = 1 / (1 / rates["write files/s"] + 1 / rates["read files/s"])
        one.notes["files written"] = one.amounts["write files/s"]


def compare_cached(ours: Aspen, plain: Aspen, cache_mib: int, options: argparse.Namespace) -> None:
    """Reads small files on a second node, whose disk has them and whose kernel does not. A large file is read
    on its writer, the only node that is sure to have it."""
    write_large(ours.root / "large", 10 * cache_mib)
    for number, one in interleaved((ours, plain), options.rounds):
        write_large(one.root / f"cached{number}", cache_mib // 4)
        write_tree(one.root / f"small{number}", options.files // 40, options.file_kib * KIB, WAIT_S)
        one.cluster[1].call("sync")
        assert wait_for(ours.is_uploaded, WAIT_S)
        root = one.cluster[2].mountpoint / "files"
        for row, visit in (("ls names/s", id), ("stat/s", Path.stat), ("read files/s", Path.read_bytes)):
            one.measure(row, visit_tree, root / f"small{number}", visit, WAIT_S)
        with (large := one.root / f"cached{number}").open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        one.measure("read MiB/s", read_large, large)


def compare_client(bucket: Bucket, client: System, theirs: JuiceFS, options: argparse.Namespace) -> None:
    """Small objects are written one after the other, as close(2) requires. Other requests overlap."""

    async def send(request: Request, name: str, count: int, tasks: int, units: int) -> int:
        async def work() -> None:
            for number in numbers:
                await request(f"{name}/{number}")

        numbers = iter(range(count))
        async with trio.open_nursery() as nursery:
            for _ in range(tasks):
                nursery.start_soon(work)
        return count * units

    rounds, size, cap_s = options.rounds, options.file_kib * KIB, options.cap / options.rounds
    mib, count = options.mib // rounds, options.files // 10 // rounds
    stream = mib * MIB // OBJECT_BYTES, OBJECT_UPLOADS_MAX, OBJECT_BYTES // MIB
    put_large, put_small = (partial(bucket.put, data=os.urandom(each)) for each in (OBJECT_BYTES, size))
    trio.run(bucket.list)  # makes the client
    for number, one in interleaved((client, theirs), rounds):
        large, tree = f"large{number}", f"tree{number}"
        if one is client:
            one.measure("write MiB/s", trio.run, send, put_large, large, *stream)
            one.measure("write files/s", trio.run, send, put_small, tree, count, 1, 1)
        else:
            one.measure("write MiB/s", write_large, one.root / large, mib)
            one.measure("write files/s", write_tree, one.root / tree, count, size, cap_s)
    cold = theirs.cold_root()
    for number, one in interleaved((client, theirs), rounds):
        large, tree = f"large{number}", f"tree{number}"
        if one is client:
            one.measure("read MiB/s", trio.run, send, bucket.get, large, *stream)
            one.measure("read files/s", trio.run, send, bucket.get, tree, count, OBJECT_READS_MAX, 1)
        else:
            one.measure("read MiB/s", read_large, cold / large)
            one.measure("read files/s", visit_tree, cold / tree, Path.read_bytes, cap_s)
    sum_up_files(client, theirs)


def summarise(title: str, other: str, ours: System, theirs: System) -> dict[str, object]:
    left, right = ours.figures(), theirs.figures()
    rows = {
        row: {"aspenfs": value, other: right[row], "ratio": value / right[row]} for row, value in left.items()
    }
    for row in ours.cpu_s:
        rows[row] |= {"CPU, aspenfs": ours.cpu_ms(row), f"CPU, {other}": theirs.cpu_ms(row)}
    print_table(title, rows)
    return rows


def measure(table: str, options: argparse.Namespace) -> object:
    with SeaweedFS() as store, ExitStack() as stack:
        os.environ.update(store.environment)
        if table == "cached":
            cache_mib = max(CACHE_BYTES_MIN // MIB, options.mib // 10)
            pair = [Aspen(stack, store, Setup("behind"), size) for size in (cache_mib, None)]
            compare_cached(*pair, cache_mib, options)
            return summarise(table, "no store", *pair)
        cache_mib = 64 + 2 * (options.mib + options.files * options.file_kib // KIB)
        if table == "store":
            pair = [System(store), JuiceFS(stack, store, SETUPS["through"], cache_mib)]
            compare_client(stack.enter_context(store.bucket("alone")), *pair, options)
            return summarise(table, "JuiceFS", *pair)
        pair = [kind(stack, store, SETUPS[table], cache_mib) for kind in (Aspen, JuiceFS)]
        compare(*pair, options)
        return summarise(table, "JuiceFS", *pair)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    for name, default in (("mib", 1024), ("files", 10_000), ("file-kib", 20), ("rounds", 4), ("cap", 600)):
        parser.add_argument(f"--{name}", type=int, default=default)
    parser.add_argument("tables", nargs="*", metavar="TABLE", default=TABLES)


def run(options: argparse.Namespace) -> None:
    if set(options.tables) - set(TABLES):
        options.parser.error(f"the tables are {', '.join(TABLES)}")
    if set(options.tables) != {"cached"} and not shutil.which("juicefs"):
        options.parser.error("juicefs is not on the PATH; only the table `cached` runs without it")
    isolate_from_aws()
    save(options, {table: measure(table, options) for table in options.tables})
