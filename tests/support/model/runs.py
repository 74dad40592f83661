"""One run of the model: the seed chooses a plan and a schedule. docs/dev/testing.md describes the model.

    world.py, device.py     what all parts share; /dev/fuse
    caches.py, kernel.py    Linux: its caches, and its system calls
    processes.py            descriptors, and what a daemon can find out about its callers
    tap.py, daemons.py      the C part of a daemon; members, clients and keepers, over network.py
    patches.py              connects the product's code to these
    reference.py            the results that the product promises
    files.py, values.py     the programs with their checks, based on workload.py; also deploys.py
    scenarios.py, steps.py  runs that follow a script in place of a seed
    known_faults.py         the checks that are switched off

The order of Python's sets depends on PYTHONHASHSEED, so only a process with the same one repeats a run.
"""

import logging
import traceback
from collections import Counter
from collections.abc import Awaitable, Callable, Collection
from dataclasses import replace
from functools import cache, partial
from random import Random
from typing import Any, NamedTuple

from tests.support.model import patches

# isort: split
import trio
import trio.testing

from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.client_mounts.core.export import TRUST_ROOT, Export, ExportPath
from aspenfs.features.client_mounts.service.registry import Registry
from aspenfs.features.files.tree.tree import FilesTree
from aspenfs.features.secrets.core.engines import ENGINES
from aspenfs.state_machine.levels import KNOWN
from aspenfs.state_machine.types import put
from tests.support.coherence.hosts import Hosts
from tests.support.model import deploys, files, values
from tests.support.model.daemons import CURRENT, EXPORT, Cluster, open_access
from tests.support.model.known_faults import KNOWN_FAULTS
from tests.support.model.workload import CRASH, CUT, RESTART
from tests.support.model.world import HIDDEN, OPAQUE, VISIBLE, Broken, Plan, World
from tests.support.secrets.cores import ROOT
from tests.support.trees.subject import Mounted, User
from tests.support.vfs.mounts import TestMount

WORKLOADS = {
    "names": files.Names,
    "contents": files.Contents,
    "permissions": files.Permissions,
    "directories": files.Directories,
    "absences": files.Absences,
    "mounts": files.Mounts,
    "logs": files.Logs,
    "values": values.Values,
    "locks": values.Locks,
    "deploys": deploys.Deploys,
}
_WEIGHTS = 4, 2, 3, 2, 2, 1, 1, 5, 1, 0
RELATIVE_SEEDS = range(10**9, 2 * 10**9)  # which have working directories
DEPLOY_SEEDS = range(2 * 10**9, 3 * 10**9)  # apart, so that the seeds of found faults keep their runs
WAITING_SEEDS = range(3 * 10**9, 4 * 10**9)  # in which callers give way
_RUN_S_MAX = 120  # of virtual time


class Result(NamedTuple):
    """`promise` is the one that was broken, or empty."""

    seed: int
    plan: Plan
    promise: str
    message: str
    counts: Counter[str]
    transcript: list[str]


def choose_plan(seed: int, random: Random) -> Plan:
    workload = "deploys" if seed in DEPLOY_SEEDS else random.choices(list(WORKLOADS), _WEIGHTS)[0]
    layouts = [(1, 0)] * (workload in ("values", "locks", "names")) + [(1, 1), (2, 0), (2, 1)] * 2
    members, clients = random.choice([*layouts, (1, 2), (2, 0), (3, 0)])
    visibilities = random.choice((*[(VISIBLE,)] * 4, (HIDDEN,), (OPAQUE,), (VISIBLE, OPAQUE, HIDDEN)))
    faults = random.choice(((), (), (RESTART,), (CRASH,), (CUT,), (RESTART, CRASH, CUT)))
    needs_cached_names = workload == "mounts"  # docs/reference/posix.md, "mounts inside the mount"
    return Plan(
        workload=workload,
        members=members,
        clients=clients,
        consistency="strict" if random.random() < 0.08 and not needs_cached_names else "open",
        nowsync=members > 1 and CRASH not in faults and workload != "absences" and random.random() < 0.15,
        visibilities=(VISIBLE,) if needs_cached_names else visibilities,
        faults=tuple(fault for fault in faults if clients or fault != CUT),
        thread_s=random.choice((0.0002, 0.002, 0.01)),
        network_s=random.choice((0.001, 0.01, 0.05)),
        notifier_s=random.choice((0.001, 0.01, 0.05)),
    )


def _in_virtual_time(seed: int, main: Callable[[], Awaitable[Any]]) -> Any:
    scheduling = vars(trio._core._run)  # as in pytest-trio
    scheduling["_ALLOW_DETERMINISTIC_SCHEDULING"] = True
    scheduling["_r"].seed(seed)
    with patches.installed(seed):
        return trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


@cache
def _first_state() -> tuple[Hosts, bytes, str]:
    """Returns a log with the first files and an export, the share that opens its secrets, and a token."""

    async def main() -> tuple[Hosts, bytes, str]:
        hosts = Hosts()
        hosts.alone = True
        async with trio.open_nursery() as hosts.nursery:
            volume = hosts.volume(1)
            store, core = volume.store, open_access(volume.store)
            await store.require_level(KNOWN)
            await volume.format()
            tree = Mounted(FilesTree(volume, tuple, TestMount()))
            for path in ("files/copies", *files.AREAS):
                await tree.mkdir(path[6:].encode(), 0o777)
            for path, what in (
                (f"{area}/{name}", one) for area in files.AREAS for name, one in files.FIRST.items()
            ):
                if isinstance(what, int):
                    await tree.create(path[6:].encode(), files.first_content(path), 0o666, User(what, what))
                else:
                    await (
                        tree.symlink(what.encode(), path[6:].encode())
                        if what
                        else tree.mkdir(path[6:].encode(), 0o777)
                    )
            await store.txn([], [put(b"k/key", files.first_content(values.KEY))])
            core.register(ENGINES)
            made = await core.request(
                ROOT, SecretsOperation.UPDATE, "sys/init", {"secret_shares": 1, "secret_threshold": 1}
            )
            secret = {"data": {"value": files.first_content(values.SECRET).decode()}}
            await core.request(ROOT, SecretsOperation.UPDATE, "secret/data/app", secret)
            paths = tuple(ExportPath(path, True) for path in (b"files", b"kv", b"secrets/secret"))
            await (registry := Registry(core)).put(Export(EXPORT, paths, 0, 0, trust=TRUST_ROOT), None, ROOT)
            token = (await registry.add(EXPORT, "c", 3600, ROOT))["client_token"]
            hosts.nursery.cancel_scope.cancel()
        return hosts, bytes.fromhex(made.data["keys"][0]), token

    return _in_virtual_time(0, main)


class _Log(logging.Handler):
    """Copies warnings to the transcript, and ends the run at an unexpected exception."""

    def __init__(self, world: World) -> None:
        super().__init__(logging.WARNING)
        self._world = world

    def emit(self, record: logging.LogRecord) -> None:
        daemon = CURRENT.get(None)
        if daemon is None or not daemon.tap.is_dead:
            self._world.note(daemon.host.name if daemon else "", "    logs:", record.getMessage())
            if record.exc_info:
                self._world.fail(Broken("no unexpected exception", self.format(record)))


async def _check_end(cluster: Cluster) -> None:
    """Compares what each daemon counts with what its kernel has, when all programs have ended."""
    await trio.sleep(0.2)
    for keeper in cluster.keepers:
        host, filesystem = keeper.host, keeper.daemon.filesystem
        while host.kernel.device.unanswered or host.kernel.device.unread:  # noqa: ASYNC110
            await trio.sleep(0.01)
        has_clients = keeper.node_id and cluster.clients  # whose handles last a little longer
        if filesystem.handles.keys() & host.kernel.released if has_clients else filesystem.handles:
            raise Broken("handles match", f"{host.name} has {list(filesystem.handles)}")
        counted = Counter(filesystem.inodes.known)
        counted.subtract({number: inode.lookups for number, inode in host.kernel.caches.inodes.items()})
        # After a crash a count may be too high (docs/dev/design/takeover.md).
        if wrong := {
            f"{number:x}": more
            for number, more in counted.items()
            if more < 0 or (more and not host.disruptions)
        }:
            raise Broken("lookup counts match", f"{host.name} counts too many by {wrong}")
    if problems := cluster.problems():
        raise Broken("the rows are sound", str(problems))


async def _run_workload(excused: Collection[str], cluster: Cluster) -> None:
    for keeper in cluster.keepers:
        await keeper.start()
    await trio.sleep(cluster.random.random() * 2)
    workload = WORKLOADS[cluster.world.plan.workload](cluster, excused)
    async with trio.open_nursery() as workload.faults:
        await workload.run()


async def _main(world: World, work: Callable[[Cluster], Awaitable[None]]) -> None:
    first, share, token = _first_state()
    cluster = Cluster(world)
    cluster.log, cluster.share, cluster.token = list(first.log), share, token
    await trio.sleep(10)
    async with trio.open_nursery() as world.nursery:
        world.nursery.start_soon(cluster.end_leases)
        with trio.move_on_after(_RUN_S_MAX) as waiting:
            await work(cluster)
            await _check_end(cluster)
        if waiting.cancelled_caught:
            unanswered = [
                f"{one.host.name} {request}"
                for one in cluster.keepers
                for request in one.host.kernel.device.unanswered.values()
            ]
            world.fail(Broken("each call returns", f"unanswered: {unanswered}"))
        world.counts["virtual seconds"] = round(trio.current_time() - 10)
        for keeper in cluster.keepers:
            keeper.daemon.tap.is_dead = True
        world.nursery.cancel_scope.cancel()


def run(seed: int, excused: Collection[str] = KNOWN_FAULTS, *, wants_transcript: bool = False) -> Result:
    """The result has a transcript if it is wanted or the run has failed."""
    random = Random(seed)
    plan = replace(
        choose_plan(seed, random), changes_directory=seed in RELATIVE_SEEDS, gives_way=seed in WAITING_SEEDS
    )
    world = World(plan, random)
    return play(seed, world, partial(_run_workload, excused), wants_transcript=wants_transcript)


def play(
    seed: int, world: World, work: Callable[[Cluster], Awaitable[None]], *, wants_transcript: bool
) -> Result:
    """Runs `work` on a new cluster, whose hosts it has to start."""
    _first_state()
    logging.root.addHandler(handler := _Log(world))
    try:
        _in_virtual_time(seed, lambda: _main(world, work))
    except Exception as error:
        found = error
        while isinstance(found, ExceptionGroup):
            found = (found.subgroup(Broken) or found).exceptions[0]
        if not isinstance(found, Broken):
            found = Broken("no unexpected exception", "".join(traceback.format_exception(found)))
        world.failure = world.failure or found
    finally:
        logging.root.removeHandler(handler)
    failure = world.failure
    transcript = world.transcript() if failure or wants_transcript else []
    return Result(
        seed, world.plan, failure.promise if failure else "", str(failure or ""), world.counts, transcript
    )
