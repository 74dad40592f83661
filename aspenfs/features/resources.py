"""Views: what a mount can show, one module a tree. `aspenfs/features/` lists them."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from aspenfs.chunks.core.refcounted_chunks import RefcountedChunks
from aspenfs.events.core.cluster_events import ObservedCluster
from aspenfs.features.files.core.volume import Tasks, Volume
from aspenfs.kv.store import Store
from aspenfs.seams import Clock, PeerCallbacks
from aspenfs.vfs.mount import Mount
from aspenfs.vfs.tree import Tree, Usage


@dataclass(frozen=True, slots=True)
class Resources:
    """What a tree gets to stand on."""

    store: Store
    chunks: RefcountedChunks
    volume: Volume  # of files/
    clock: Clock
    status: Callable[[], Mapping[str, Any]]  # see status/tree/tree.py
    usage: Callable[[], Usage]  # of the disk under the state directory
    directory: Path  # of the state: for a tree that keeps files of this node alone
    mount: Mount = field(default_factory=Mount)  # what the kernel has cached of the tree, and how to drop it
    trees: Mapping[str, Tree] = field(default_factory=dict)  # those made before this one, by name
    metrics: Callable[[], Mapping[str, Any]] | None = None  # more than the status has
    atime: bool = True  # reads move access times
    sync: bool = False  # -o sync: each call returns after its change is committed
    uid: int = 0  # owns what has no other owner
    gid: int = 0
    node_names: Callable[[], Mapping[int, str]] = dict  # of all members, by node id
    has_network: bool = False  # other nodes can join this one while it is mounted
    tasks: Tasks | None = None  # starts work in the background
    peers: PeerCallbacks | None = None  # asking other nodes
    unseal: str | None = None  # file with what opens the secrets at the start
    hooks_file: str = ""  # says what hooks may do on this host
    state_directory: str = ""  # of this node, on its disk
    cluster: str = ""  # its name, a slash, and its id in hex
    release: str = ""  # that this node runs
    # Leader and members, as this node sees them.
    view: Callable[[], ObservedCluster] = lambda: ObservedCluster(0, 0, {})
