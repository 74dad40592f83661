"""Creates a node in a state directory: the steps that `aspen init`, `join` and `serve` share.

It validates the options, rejects a directory that already holds a node, and removes what it created after a
failure. Mounting is done by `mount.py`.
"""

import functools
import os
import shutil
import socket
from collections.abc import Callable, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any, NamedTuple, Self

import click

from aspenfs import errors
from aspenfs.cli import mount
from aspenfs.cli.mounts.keeper_client import KeptMount
from aspenfs.cli.mounts.mount_advice import mount_line
from aspenfs.cluster.peers import addresses, credentials
from aspenfs.cluster.peers import settings as peer_settings
from aspenfs.cluster.peers.settings import PeerSettings
from aspenfs.console.options import GlobalOptions
from aspenfs.console.output import Failure
from aspenfs.daemon.options import last_mount
from aspenfs.daemon.options.mount_options import (
    NO_MOUNT,
    MountOptions,
    join_options,
    parse_mount,
    state_directory_from_options,
)
from aspenfs.daemon.state_lock import StateLock, is_serving
from aspenfs.fuse import mounts
from aspenfs.host import presence
from aspenfs.host.state_directory import identity
from aspenfs.host.state_directory.paths import StateDirectory
from aspenfs.host.system import SystemClock, SystemEntropy

# Any of these shows that the directory once held a node.
_NODE_FILES = ("wal", "state", "blobs", identity.NODE_CERTIFICATE_FILE)


class NodeOptions(NamedTuple):
    """The command-line options for a new node."""

    listen: str | None
    advertise: tuple[str, ...]
    node_name: str | None
    own_state_dir: str | None
    mount_options: tuple[str, ...]

    def option_lists(self, settings: GlobalOptions) -> list[str]:
        state_dir = os.path.abspath(self.own_state_dir) if self.own_state_dir else settings.directory.path
        return [join_options([f"state_dir={state_dir}"]), *self.mount_options]

    def directory(self, settings: GlobalOptions) -> StateDirectory:
        return state_directory_from_options(self.option_lists(settings), os.environ, os.geteuid())


_OPTIONS = (
    click.option("--listen", metavar="HOST:PORT", envvar="ASPEN_LISTEN",
                 help="The address to listen on for other nodes, or iroh:HOST:PORT; also $ASPEN_LISTEN.  "
                      f"[default: {peer_settings.LISTEN}: every interface]"),
    click.option("--advertise", metavar="HOST:PORT", multiple=True, envvar="ASPEN_ADVERTISE",
                 help="The address that other nodes use, if it differs; the preferred one first; also "
                      "$ASPEN_ADVERTISE."),
    click.option("--name", "node_name", metavar="NAME",
                 help="The node's name.  [default: the host's name]"),
    click.option("--state-dir", "own_state_dir", metavar="DIR",
                 help="The node's state directory; the same as aspen --state-dir."),
    click.option("-o", "mount_options", metavar="OPTIONS", multiple=True,
                 help="Mount options, separated by commas: see mount.aspen(8)."),
)  # fmt: skip


def node_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Decorates a command with the options for a new node, which it gets as the `NodeOptions` `node`."""

    @functools.wraps(command)
    def collected(*args: Any, **values: Any) -> Any:
        node = NodeOptions(**{name: values.pop(name) for name in NodeOptions._fields})
        return command(*args, node=node, **values)

    for option in reversed(_OPTIONS):
        collected = option(collected)
    return collected


def mountpoint_argument(command: Callable[..., Any]) -> Callable[..., Any]:
    """Decorates a command with DIR and --no-mount. Its `directory` is then an absolute path, or NO_MOUNT."""

    @click.argument("directory", metavar="DIR", required=False)
    @click.option(
        "--no-mount",
        is_flag=True,
        help="Run without a mount, so that neither DIR, FUSE nor root is needed. The member votes, and "
        "serves commands, APIs, pages and clients.",
    )
    @functools.wraps(command)
    def chosen(*args: Any, directory: str | None, no_mount: bool = False, **values: Any) -> Any:
        if no_mount == (directory is not None):
            raise click.UsageError("specify either the mountpoint DIR or --no-mount")
        return command(
            *args, directory=NO_MOUNT if directory is None else os.path.abspath(directory), **values
        )

    return chosen


class NodePlan:
    """The validated settings of a node that is about to be created and mounted."""

    def __init__(
        self,
        settings: GlobalOptions,
        cluster: str,
        mountpoint: str,
        node: NodeOptions,
        *,
        joining: bool = False,
    ) -> None:
        """Validates the options, the mountpoint, the state directory and the listen address.

        With `joining`, the files of an interrupted join are accepted and reused. Raises an AspenError for a
        malformed option, and Failure if a check fails.
        """
        where = mountpoint and os.path.abspath(mountpoint)
        lists = node.option_lists(settings)
        options = parse_mount(cluster, where, lists, environ=os.environ, uid=os.geteuid())
        self.options = _checked(options)
        self.directory = StateDirectory(Path(options.state_dir))
        # The flags --listen and --advertise prevail over the mount options of those names.
        listen = node.listen or options.listen or ""
        advertise = node.advertise or options.advertise
        self.settings = peer_settings.decide(node.node_name or "", listen, advertise)
        refuse_existing_node(self.directory, self.options.mountpoint, joining=joining)
        check_listen(self.settings.listeners)

    def addressed(self) -> PeerSettings:
        """Returns the settings with the node's key in its addresses of Iroh. The directory must exist."""
        return peer_settings.with_key(self.settings, self.directory.path)

    def create(self, options: MountOptions | None = None) -> identity.NodeIdentity:
        """Creates and mounts the first node of a new cluster. A failure leaves nothing behind."""
        with StateDirectorySetup(self.directory) as making:
            node = self.write_first_node()
            making.hand_over()
            self.mount(options=options)
        return node

    def write_first_node(self) -> identity.NodeIdentity:
        """Writes the files of a new cluster's first node. Call it within a `StateDirectorySetup`."""
        node = identity.create(self.directory.path, self.options.name, SystemEntropy())
        credentials.establish(self.directory.path, SystemClock(), SystemEntropy())
        peer_settings.write(self.directory.path, self.settings)
        return node

    def mount(
        self, meanwhile: Callable[[], object] | None = None, options: MountOptions | None = None
    ) -> None:
        """Starts the daemon and waits until the mount responds. `options` replace those of the command line.
        Raises Failure.
        """
        try:
            mount.start(options or self.options, meanwhile)
        except mount.Refused as refusal:
            raise Failure(str(refusal)) from None


def _checked(options: MountOptions) -> MountOptions:
    try:
        return mount.check(options)
    except mount.Refused as refusal:
        raise Failure(str(refusal)) from None


def mounted_node(directory: StateDirectory, mountpoint: str) -> identity.NodeIdentity | None:
    """Returns the directory's node if it runs, and is mounted at `mountpoint`, which may be NO_MOUNT."""
    if not mountpoint:
        kept_mount = KeptMount.find(directory)
        return identity.read(directory.path) if kept_mount and not kept_mount.options.mountpoint else None
    last = last_mount.find(directory)
    mounted = mounts.find_mount(os.path.abspath(mountpoint))
    if not (last and mounted and mounted.mountpoint == last.mountpoint and is_serving(directory)):
        return None
    is_alive = mounts.probe(last.mountpoint) is mounts.MountState.SERVED
    return identity.read(directory.path) if is_alive else None


def refuse_existing_node(directory: StateDirectory, mountpoint: str, *, joining: bool) -> None:
    """Raises Failure if the directory holds a node or its remains. `joining` allows an interrupted join."""
    path = directory.path
    try:
        node = identity.read(path)
    except errors.Corrupt as error:
        raise Failure(str(error)) from None
    if node is not None:
        again = mount_line(node.name, directory, mountpoint)
        raise Failure(
            f"{path} already holds node {node.node_id} of the cluster {node.name!r}: nothing was changed",
            advice=f"`aspen status` shows whether it is mounted; {again} mounts it; "
            "aspen ticket create lets others join; another node needs another --state-dir",
            name="AlreadyExists",
        )
    remains = [name for name in _NODE_FILES if presence.exists(path / name)]
    begun = _is_interrupted_join(path, remains)
    if remains and not (begun and joining):
        advice = "move them away, or name another --state-dir"
        if begun:
            advice = (
                f"a join was interrupted: repeat the same `aspen join` to complete it; otherwise {advice}"
            )
        raise Failure(
            f"{path} contains leftover files of a node ({', '.join(remains)}), but no identity",
            advice=advice,
            name="AlreadyExists",
        )


def _is_interrupted_join(path: Path, remains: Sequence[str]) -> bool:
    """Whether the directory holds only what an interrupted join leaves: the log id, perhaps a certificate.

    The cluster recognizes a repeated join by the log id and the key.
    """
    if not {*remains} <= {"wal", identity.NODE_CERTIFICATE_FILE}:
        return False
    if "wal" not in remains:
        return True
    log_id_name = (path / identity.LOG_ID_FILE).name
    return {entry.name for entry in (path / "wal").iterdir()} <= {log_id_name, f"{log_id_name}.new"}


def check_listen(listeners: Sequence[str], option: str = "--listen HOST:PORT") -> None:
    """Raises Failure if an address cannot be bound. The daemon would notice that too late."""
    for text in listeners:
        addresses.require_extra([text])
        where = addresses.parse(text, listen=True)
        try:
            resolved = socket.getaddrinfo(
                where.host or None, where.port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
            )
            for family, _, _, _, address in resolved:
                if family == socket.AF_INET6 and not where.host:
                    continue  # for all interfaces, the test of IPv4 suffices, and IPv6 may be off
                if where.is_iroh:
                    with socket.socket(family, socket.SOCK_DGRAM) as probe:
                        probe.bind(address)
                else:
                    socket.create_server(address, family=family).close()
        except OSError as error:
            shows = "ss -lun" if where.is_iroh else "ss -ltn"
            raise Failure(
                f"cannot listen on {text}: {error.strerror or error}",
                advice=f"name another address with {option}; `{shows}` shows which ports are in use",
            ) from None


class StateDirectorySetup:
    """Creates a state directory, and removes the new files on any exception, unless `keep` was called.

    It holds the directory's lock until `hand_over`, so that no other node can be created in it.
    """

    def __init__(self, directory: StateDirectory) -> None:
        self._path = directory.path
        self._kept = False
        self._made = [path for path in (self._path, *self._path.parents) if not presence.exists(path)]
        self._path.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._before = {entry.name for entry in self._path.iterdir()}
        self._lock = StateLock.acquire(directory)

    def __enter__(self) -> Self:
        return self

    def hand_over(self) -> None:
        """Releases the lock, so that the finished node's daemon can take it."""
        self._lock.release()

    def keep(self) -> None:
        """Disables the rollback: the directory stays even if a later step fails."""
        self._kept = True

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._lock.release()
        if kind is None or self._kept:
            return
        for entry in self._path.iterdir():
            if entry.name not in self._before:
                _remove(entry)
        for directory in self._made:
            directory.rmdir()


def _remove(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink()
