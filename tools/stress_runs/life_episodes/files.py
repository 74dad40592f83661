"""Episodes in which `files/` grows and shrinks: bursts, a slow trickle, mass deletion, quotas, the trash.

Not here: the patterns by which programs on several hosts share files (`programs.py`).
"""

import contextlib
import errno
import os
import pickle
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from tests.support.faults.load import Job, look
from tests.support.faults.torture import identified, replayed
from tests.support.mount.clusters import Node
from tests.support.mount.mounting import BIN, ROOT
from tests.support.waiting import wait_for
from tools.stress_runs.life_episodes.world import PATIENCE_S, WORKERS, World


@contextlib.contextmanager
def load(world: World, rng: random.Random, nodes: Sequence[Node]) -> Iterator[Path]:
    """Runs the workers of `load.py` on these nodes during the body, then updates their models.

    The body begins when they have done some work. It gets a path whose creation stops them.
    """
    with tempfile.TemporaryDirectory(prefix="aspen-life-") as base, contextlib.ExitStack() as stack:
        stop, jobs, processes = Path(base, "stop"), [], []
        for number in range(WORKERS):
            node, file = nodes[number % len(nodes)], Path(base, f"job-{number}")
            job = Job(
                number,
                rng.getrandbits(48),
                world.workers[number],
                str(node.mountpoint),
                str((world.nodes[0] if node in world.clients else node).state),  # for transactions
                [str(BIN / "aspen")],
                f"{file}-journal",
                str(stop),
            )
            file.write_bytes(pickle.dumps(job))
            Path(job.journal).touch()
            jobs.append(job)
            processes.append(
                subprocess.Popen([sys.executable, "-m", "tests.support.faults.load", file], cwd=ROOT)
            )
            stack.callback(processes[-1].kill)
        journal_bytes = rng.randint(5_000, 30_000)

        def has_worked() -> bool:
            has_ended = any(process.poll() is not None for process in processes)
            return has_ended or sum(os.path.getsize(job.journal) for job in jobs) > journal_bytes

        assert wait_for(has_worked, PATIENCE_S), "the load stands still"
        yield stop
        stop.touch()
        for process in processes:
            process.wait(PATIENCE_S)
        for job in jobs:
            _, pending = replayed(job, job.model)
            if pending is not None:
                world.settle()
                found = world.part_of(job.number, look(nodes[0].mountpoint))
                world.workers[job.number] = identified(job.model, pending, found)


def burst(world: World, rng: random.Random) -> None:
    """Processes on all hosts change files and keys at full speed, in every way."""
    with load(world, rng, rng.sample(world.hosts, len(world.hosts))):
        pass


def trickle(world: World, rng: random.Random) -> None:
    """Small files arrive slowly, are removed all at once, and the nightly check runs; more each time."""
    # With `nowsync` a removal comes in large commits, even on a slow machine.
    node = rng.choice([node for node in world.nodes if node.is_nowsync] or world.nodes)
    size, count = rng.randint(500, 1500), rng.randint(60, 80)
    for _ in range(8):
        count += count // 3  # the state outgrows the pages that the last removal has freed
        spool = node.mountpoint / "files" / "spool"
        spool.mkdir()
        for number in range(count):
            (spool / f"{number:06}").write_bytes(rng.randbytes(size))
            if number % 10 == 0:
                time.sleep(0.08)
        time.sleep(1)
        node.sh("rm -r files/spool", timeout_s=PATIENCE_S)
        time.sleep(1)
        world.check()


def idle(world: World, rng: random.Random) -> None:
    """One document is saved, and then nothing happens for longer than a delegation or a session lasts."""
    world.keep(rng.choice(world.hosts), f"files/home/note-{rng.randrange(20)}", rng.randbytes(2000))
    time.sleep(rng.uniform(3, 20))


def archive(world: World, rng: random.Random) -> None:
    """Documents of all sizes accumulate; now and then most of them are deleted."""
    node = rng.choice(world.hosts)
    for _ in range(rng.randint(20, 100)):
        size = int(2 ** rng.uniform(0, 21))
        world.keep(node, f"files/home/document-{rng.getrandbits(32):08x}", rng.randbytes(size))
    documents = world.documents.files("files/home/document-")
    if len(documents) > rng.randint(60, 300):
        node = rng.choice(world.hosts)
        for path in rng.sample(documents, len(documents) * 9 // 10):
            world.discard(node, path)


def quota(world: World, rng: random.Random) -> None:
    """A report and a log outgrow their quota: each file holds exactly the bytes that write(2) accepted."""
    limit = rng.choice([1, 2]) << 20
    with world.scratch(rng) as directory:
        rng.choice(world.nodes).aspen("quota", "set", directory, "--bytes", str(limit))
        for name, piece_bytes in (("report", 65536), ("log", rng.randint(700, 3000))):
            writer, reader = world.pair(rng)
            accepted, refusals = bytearray(), 0
            descriptor = os.open(writer.mountpoint / directory / name, os.O_WRONLY | os.O_CREAT, 0o644)
            try:
                while refusals < 3 and len(accepted) < 4 * limit:
                    piece = rng.randbytes(piece_bytes)
                    try:
                        accepted += piece[: os.write(descriptor, piece)]
                    except OSError as error:
                        if error.errno != errno.EDQUOT:
                            raise
                        refusals += 1
            finally:
                with contextlib.suppress(OSError):  # few programs look at the result of close(2)
                    os.close(descriptor)
            world.settle()
            stored = (reader.mountpoint / directory / name).read_bytes()
            if stored != accepted or not limit // 2 < len(stored) <= limit:
                world.report(
                    f"under a quota of {limit} bytes, write(2) accepted {len(accepted)} bytes of the {name}; "
                    f"the file has {len(stored)}, {'the same' if stored == accepted else 'not the same'}"
                )
            (writer.mountpoint / directory / name).unlink()
            world.settle()
            assert wait_for(lambda: _used_bytes(world, directory) < limit // 10, PATIENCE_S), (
                "the room of a deleted file does not come back to its quota"
            )
        rng.choice(world.nodes).aspen("quota", "remove", directory)


def _used_bytes(world: World, directory: str) -> int:
    usages = [os.statvfs(node.mountpoint / directory) for node in world.nodes]
    return max((usage.f_blocks - usage.f_bfree) * usage.f_frsize for usage in usages)


def trash(world: World, rng: random.Random) -> None:
    """A project is removed by mistake on one host, and restored from the trash on another."""
    one, other = world.pair(rng)
    with world.scratch(rng) as directory:
        project = f"{directory}/project"
        one.aspen("trash", "keep", "1h")
        contents = {f"part-{n % 4}/{n}": rng.randbytes(int(2 ** rng.uniform(0, 17))) for n in range(30)}
        for name, data in contents.items():
            (one.mountpoint / project / name).parent.mkdir(parents=True, exist_ok=True)
            (one.mountpoint / project / name).write_bytes(data)
        shutil.rmtree(one.mountpoint / project)
        world.settle()
        other.aspen("trash", "restore", project)
        world.settle()
        top = other.mountpoint / project
        found = {str(path.relative_to(top)): path.read_bytes() for path in top.glob("*/*")}
        wrong = sorted(name for name in {*found, *contents} if found.get(name) != contents.get(name))
        world.expect("files that the trash did not restore as they were", wrong, [])
        other.aspen("trash", "keep", "0")
        other.aspen("trash", "empty", "--all")
