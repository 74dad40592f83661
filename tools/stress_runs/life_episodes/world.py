"""One cluster of `tools/stress life`, from its first mount to its end, and the model of what it holds.

Belongs here: the nodes on their small disks, the model of every tree, the comparison of both, the logs.
Not here: the episodes (`files.py`, `programs.py`, `services.py`, `administration.py`,
`takeovers.py`, `failovers.py`, `snapshots.py`, `integrations.py`), their order (`run.py`).

An episode leaves lasting data only through the model. Everything else goes into a `scratch` directory.
"""

import contextlib
import copy
import json
import os
import random
import re
import shutil
import subprocess
import tempfile
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

from aspenfs import errors
from aspenfs.client.connection import ControlClient
from tests.support.faults.chaos_faults import SmallDisk
from tests.support.faults.load import look
from tests.support.faults.load_model import Directory, File, Model, Seen
from tests.support.faults.torture import Damaged, identified
from tests.support.mount.clients import ClientHost, add_client, make_export
from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.mounting import BIN, Mount
from tests.support.mount.networks import IrohNetwork, usable_network
from tests.support.mount.releases import Release
from tests.support.object_store.servers import BUCKET
from tests.support.waiting import wait_for
from tools.stress_runs.life_episodes.outside import Outside

DISK_BYTES: Final = (
    1 << 30
)  # the smallest disk on which docs/reference/operations.md promises that deleting frees
PATIENCE_S: Final = 300.0  # for anything that the cluster does by itself; only a failing run waits so long
EPISODE_S: Final = 1200.0  # then the watchdogs end the daemons, which frees the calls that wait for them
WORKERS: Final = 3
TOPIC: Final = "jobs"
REPOSITORY: Final = "forge/app.git"
# The warnings that a member explains which is down or cut off.
ABSENT: Final = (r"unreachable", r"no (majority|quorum)")
_COMPLAINT: Final = re.compile(r"^.*(?: WARNING | ERROR | CRITICAL |Traceback).*$", re.MULTILINE)


class Broken(AssertionError):
    """A finding after which this cluster is of no more use."""


class GitFailed(Broken):
    """git has ended with an error."""


class World:
    """A cluster and its model. Close it, whatever happens."""

    outside: Outside  # if it was started with them

    def __init__(
        self,
        nodes: int,
        mode: str,
        release: Release | None,
        report: Callable[[str], None],
        counts: Counter[str],
        clients: int = 0,
        *,
        iroh: bool = False,
    ) -> None:
        """`report` receives each finding after which the cluster can go on. `counts` receives the takeovers,
        the errors that programs saw in them, and the uses of snapshots.
        """
        self.release, self.report, self.counts = release, report, counts
        network = (IrohNetwork if iroh else usable_network)(nodes + clients)
        self.cluster = Cluster(nodes, network=network, mode=mode, deadline_s=EPISODE_S)
        self.nodes = list(self.cluster)
        self.clients = [ClientHost(nodes + 1 + n, network, deadline_s=EPISODE_S) for n in range(clients)]
        self.hosts = [*self.nodes, *self.clients]  # all that have files/ and kv/
        self.workers = [Model() for _ in range(WORKERS)]  # of the processes of `load.py`
        self.documents = Model()
        self.snapshots: dict[str, Model] = {}  # by name
        self.commits_then: dict[str, list[str]] = {}  # by the name of the snapshot
        self.shares: list[str] = []
        self.token = ""  # root's
        self.orders: list[str] = []  # what the hooks must deliver
        self.secrets: dict[str, str] = {}
        self.messages: list[str] = []
        self.commits: list[str] = []  # of the branch main of REPOSITORY, newest first
        self.disks: list[SmallDisk] = []
        self._explained: list[str] = []
        self._servers = contextlib.ExitStack()

    def start(self, *, outside: bool, on_store: bool) -> None:
        """`outside` starts the servers of `outside.py`, and `on_store` puts the data into their bucket."""
        if outside:
            self.outside = Outside(self.cluster.network, self._servers)
            for node in self.nodes:
                node.options = f"{node.options},{self.outside.options}".lstrip(",")
                node.environment |= self.outside.store.environment
        for node in self.nodes:
            self.disks.append(SmallDisk(node, DISK_BYTES))
            self.install(node)
        self.cluster.start()
        if on_store:
            self.nodes[0].aspen("chunks", "move", f"s3://{BUCKET}/first")
        self.nodes[0].sh("mkdir files/shared kv/shared files/home kv/config; sync files")
        self.documents.names.update({"files/home": Directory(), "kv/config": Directory()})
        if self.clients:
            self.init_secrets(self.nodes[0])
            make_export(self.nodes[0])
        for host in self.clients:
            host.attach(add_client(self.nodes[0], "all", f"c{host.number}"))
        self.settle()

    def install(self, mount: Mount) -> None:
        """Makes the mount run the release under test."""
        if self.release is not None:
            self.release.used_by(mount)

    def close(self) -> None:
        with self._servers, self.cluster, contextlib.ExitStack() as stack:
            for host in self.clients:
                stack.callback(host.close)

    # --- for episodes ---

    def pair(self, rng: random.Random, among: list[Node] | None = None) -> tuple[Node, Node]:
        """Two different nodes, or two of `among`; or the only one twice."""
        among = among or self.nodes
        one, other, *_ = rng.sample(among, len(among)) * 2
        return one, other

    def expect(self, what: str, found: object, expected: object) -> None:
        if found != expected:
            self.report(f"{what}: expected {expected!r:.200}, found {found!r:.200}")

    def keep(self, node: Node, path: str, data: bytes) -> None:
        """Writes a file or key that stays, and notes it in the model."""
        (node.mountpoint / path).write_bytes(data)
        file = self.documents.names[path] = File()
        file.data[:] = data

    def discard(self, node: Node, path: str) -> None:
        (node.mountpoint / path).unlink()
        del self.documents.names[path]

    def copy_of_models(self) -> Model:
        """Returns one model of all that is in files/ and kv/ now."""
        whole = Model()
        for model in (self.documents, *self.workers):
            whole.names |= copy.deepcopy(model.names)
        return whole

    @contextlib.contextmanager
    def scratch(self, rng: random.Random, tree: str = "files") -> Iterator[str]:
        """Gives a new directory, relative to the mountpoints, and removes it after the episode."""
        path = f"{tree}/scratch-{rng.getrandbits(32):08x}"
        (rng.choice(self.hosts).mountpoint / path).mkdir()
        self.settle()
        yield path
        self.settle()
        shutil.rmtree(rng.choice(self.hosts).mountpoint / path)

    def settle(self) -> None:
        """Returns when every change is committed, and stat(2) shows it at every mount."""
        for node in self.hosts:
            node.sh("sync files")
        for node in self.hosts:
            node.catch_up()

    def recover(self, *, lag_max: int = 0) -> None:
        """After an injected fault: starts what is down, mends the network, unseals, waits for health."""
        self.cluster.revive()
        self.cluster.wait_leader(PATIENCE_S)
        for node in self.nodes:
            self.unseal(node)
        self.cluster.acknowledge_losses()
        self.cluster.wait_healthy(PATIENCE_S, lag_max=lag_max)
        for host in self.clients:
            host.wait_connected()

    def init_secrets(self, node: Node) -> None:
        """Makes the secrets unless they exist, and opens them on every node."""
        if not self.shares:
            made = json.loads(node.aspen("secrets", "init", "--shares", "1", "--threshold", "1", "--json"))
            self.shares = next(value for value in made.values() if isinstance(value, list))
            self.token = made["root_token"]
            for other in self.nodes:
                self.unseal(other)

    def unseal(self, mount: Mount) -> None:
        if self.shares:
            mount.aspen("secrets", "unseal", stdin="".join(f"{share}\n" for share in self.shares).encode())

    # --- judging ---

    def compare(self, mount: Mount) -> None:
        """Broken unless every tree of this mount holds what the model has."""
        found = look(mount.mountpoint)
        for number, model in enumerate(self.workers):
            part = self.part_of(number, found)
            identified(model, None, part)
            found = {path: seen for path, seen in found.items() if path not in part}
        identified(self.documents, None, found)
        self._compare_snapshots(mount)
        if mount in self.clients:  # it has no other tree that the model has
            return
        with connect(mount) as client:
            for path, value in self.secrets.items():
                try:
                    stored = vault(client, "read", f"secret/data/{path}")["data"]["value"]
                except errors.AspenError as error:
                    raise Broken(f"the secret {path} cannot be read: {error}") from error
                if stored != value:
                    raise Broken(f"the secret {path} has another value than was written last")
        if self.messages:
            messages = mount.aspen("topic", "consume", TOPIC).decode().splitlines()
            if messages != self.messages:
                raise Broken(
                    f"the topic's {len(messages)} messages are not the {len(self.messages)} published"
                )
        if self.commits:
            commits = git(mount.mountpoint / REPOSITORY, "rev-list", "main").split()
            if commits != self.commits:
                raise Broken(f"the forge has the commits {commits}, not {self.commits}")

    def _compare_snapshots(self, mount: Mount) -> None:
        top = mount.mountpoint / ".snapshots"
        if self.snapshots:  # an older release has no such directory
            self.expect(f"the snapshots on {mount}", sorted(os.listdir(top)), sorted(self.snapshots))
        for name, model in self.snapshots.items():
            try:
                identified(model, None, look(top / name))
            except Damaged as error:
                raise Broken(f"the snapshot {name} on {mount} is not what was taken: {error}") from error
            if self.commits_then[name] and mount not in self.clients:
                commits = git(top / name / REPOSITORY, "rev-list", "main").split()
                self.expect(f"the commits in the snapshot {name}", commits, self.commits_then[name])
            self.counts["snapshots compared"] += 1

    @staticmethod
    def part_of(worker: int, found: dict[str, Seen]) -> dict[str, Seen]:
        """Selects the names that belong to one worker of `load.py`."""
        own = re.compile(rf"(files|kv)/(shared/)?w{worker}\b")
        return {path: seen for path, seen in found.items() if own.match(path)}

    def check(self) -> None:
        together(self.check_node, self.nodes)

    @staticmethod
    def check_node(node: Node, *arguments: str) -> None:
        """Broken unless `aspen check` is clean, and the daemon survives it."""
        command = [str(BIN / "aspen"), "--timeout", f"{PATIENCE_S:g}", "check", *arguments]
        with tempfile.TemporaryFile("w+") as output:
            process = subprocess.Popen(command, env=node.environment, stdout=output, stderr=output)
            # The command would wait for a daemon that has ended.
            wait_for(lambda: process.poll() is not None or bool(node.pid and not node.lives), PATIENCE_S)
            process.kill()
            if process.wait():
                output.seek(0)
                cause = "has ended the daemon" if node.pid and not node.lives else "is not clean"
                raise Broken(f"`{' '.join(['aspen check', *arguments])}` on {node} {cause}: {output.read()}")

    def explain(self, *patterns: str) -> None:
        """An injected fault explains the warnings that match, until the logs are read next."""
        self._explained += patterns

    def read_log(self, mount: Mount) -> None:
        """Reports the new warnings of one daemon that no injected fault explains."""
        lines = [
            line
            for line in _COMPLAINT.findall(mount.new_log())
            if not any(re.search(pattern, line) for pattern in self._explained)
        ]
        kinds = {re.sub(r"[0-9a-f]*\d[0-9a-f]*", "", line): line for line in lines}
        for line in kinds.values():
            self.report(f"no injected fault explains this line in the log of {mount}: {line}")

    def read_logs(self) -> None:
        for node in self.hosts:
            self.read_log(node)
        self._explained.clear()


def together[Item, Result](work: Callable[[Item], Result], items: Iterable[Item]) -> list[Result]:
    """Does the work for all items at the same time, each in a thread."""
    listed = list(items)
    with ThreadPoolExecutor(len(listed)) as pool:
        return list(pool.map(work, listed))


def connect(mount: Mount) -> ControlClient:
    return ControlClient(str(mount.state / "ctl.sock"), timeout_s=PATIENCE_S)


def vault(client: ControlClient, operation: str, path: str, **data: object) -> Any:
    """Makes a request of Vault's API as root, and gives the data of its answer."""
    response = client.call("secrets.request", operation=operation, path=path, data=data).result
    if response["errors"]:
        raise Broken(f"{operation} {path}: {json.dumps(response['errors'])}")
    return response["data"]


def git(directory: Path, *arguments: str) -> str:
    environment = {**os.environ, "GIT_CONFIG_GLOBAL": "/dev/null", "GIT_CONFIG_NOSYSTEM": "1"}
    command = ["git", "-c", "user.name=Ada", "-c", "user.email=ada@example.net", "-C", str(directory)]
    done = subprocess.run(
        [*command, *arguments], env=environment, input="", capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise GitFailed(f"git {' '.join(arguments)}: {done.stderr.strip()}")
    return done.stdout.strip()


def read(path: Path) -> str | None:
    """Gives the text of a file, or None if there is no such name."""
    try:
        return path.read_text()
    except FileNotFoundError:
        return None
