"""Tells clients when an exported path of files/ leads to another directory, or to none."""

from collections.abc import Callable
from typing import Any

from aspenfs.features.client_mounts.core.export import FILES, Export, ExportPath
from aspenfs.features.client_mounts.core.protocol import Notice
from aspenfs.features.files.api import FilesScope
from aspenfs.monitoring import conditions
from aspenfs.monitoring.problem import ClusterProblem
from aspenfs.vfs.inodes import MountInodes
from aspenfs.vfs.tree import Invalidation, Tree

Notify = Callable[[tuple[Any, ...]], None]


class ExportedDirectories:
    """A `Front` that holds the directories above the paths of all connected clients, and a `Monitor`."""

    def __init__(self, files: FilesScope, inodes: MountInodes) -> None:
        self._files = files
        self._inodes = inodes
        # Maps an exported path to the connections that have it, for as long as there is one.
        self._clients: dict[ExportPath, set[Notify]] = {}
        # Maps each of those paths to its directory's inode, or to 0 if that is missing. `invalidate_all`
        # rebuilds it.
        self._inos: dict[ExportPath, int] = {}
        # These names, each with its parent, lead to those directories.
        self._names: set[tuple[int, bytes]] = set()

    def add(self, export: Export, notify: Notify) -> None:
        paths = [path for path in export.paths if path.tree == FILES]
        for path in paths:
            self._clients.setdefault(path, set())
        self.invalidate_all()
        for path in paths:
            self._clients[path].add(notify)
            if not self._inos[path]:
                notify((Notice.MOVED, 0, path.id))

    def remove(self, notify: Notify) -> None:
        for clients in self._clients.values():
            clients.discard(notify)
        if not all(self._clients.values()):
            self._clients = {path: clients for path, clients in self._clients.items() if clients}
            self.invalidate_all()

    def warnings(self) -> list[ClusterProblem]:
        missing = sorted({str(path) for path, ino in self._inos.items() if not ino})
        advice = (
            "its clients get ENOENT: create it again, or run `aspen export create --replace` without it, "
            "or for a share `aspen share PATH --end`"
        )
        return [
            conditions.EXPORT_MISSING(
                f"the directory {path} is exported but missing", advice, subject=conditions.HOST
            )
            for path in missing[:3]
        ]

    def series(self) -> dict[str, float]:
        return {}

    def invalidate(self, tree: Tree, invalidation: Invalidation) -> None:
        if (invalidation.parent, invalidation.name) in self._names:
            self.invalidate_all()

    def invalidate_all(self) -> None:
        """Resolves all exported paths again, notifies clients of changes, and holds the new parents."""
        tree = self._files.tree
        inodes = self._inodes
        former = self._inos
        held = {parent for parent, _ in self._names}
        self._inos = {}
        self._names = set()
        for path, clients in self._clients.items():
            way = [tree.root, *(ino for _, _, ino in self._files.steps(path))]
            self._names.update(zip(way, path.names, strict=False))
            # `way` has the root and one inode for each name; it is shorter if a name is missing.
            self._inos[path] = ino = way[-1] if len(way) > len(path.names) else 0
            for notify in clients if ino != former.get(path) else ():
                notify((Notice.MOVED, ino, path.id))
        for parent, _ in self._names:
            inodes.fronts.hold(self, tree, parent)
            held.discard(parent)
        for parent in held:
            inodes.fronts.release(self, tree, parent)
            inodes.drop_if_unused(inodes.inode_of(tree, parent))

    def inode_changed(self, tree: Tree, ino: int) -> None:
        pass
