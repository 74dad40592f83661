"""Finds out whether any node has a file open for writing, so that CLOSE_WRITE can wait for the last one."""

import os
import time
from collections.abc import Callable, Collection, Mapping, Set
from contextlib import suppress
from typing import Any, Final

import trio

from aspenfs import errors
from aspenfs.daemon.tasks import pause
from aspenfs.seams import PeerRequests
from aspenfs.vfs.filesystem import FileSystem
from aspenfs.vfs.inotify.source import ITSELF

_KIND: Final = "inotify.writers"  # the body is a tree's name and shared names; the answer has the open ones
ANSWER_S: Final = 1.0
_SILENT_S: Final = 10.0  # that a file waits for a node which may have written it, and does not answer
_WRITER_SILENT_S: Final = 120.0  # and for one that had it open; the default of pause_max


class OpenWriters:
    """Every node answers, whatever its options. `members` returns the ids of the other nodes."""

    def __init__(self, fs: FileSystem, peers: PeerRequests, members: Callable[[], Set[int]]) -> None:
        self._fs = fs
        self._peers = peers
        self._members = members
        self._connected_s: dict[int, float] = {}  # when each node was last seen connected
        self._retry_s: dict[int, float] = {}  # when a node that did not answer gets the next request
        self._open_s: dict[tuple[int, str, bytes], float] = {}  # when a node last reported a file as open

    def serve(self) -> None:
        """Begins to answer. Call it when the previous daemon's open files are taken over."""
        self._peers.handle(_KIND, self._answer)
        self._connected_s = dict.fromkeys(self._members(), time.monotonic())

    async def _answer(self, sender: int, body: Any) -> list[bytes]:
        await self._fs.coherence.store.barrier()
        await pause()  # so that a file whose creation the sender has seen has its handle here
        return list(self._here(*body))

    def _here(self, tree_name: str, names: Collection[bytes]) -> set[bytes]:
        """Returns those of `names` that are open for writing on this node, or are being opened."""
        tree = self._fs.inodes.root_tree.trees.get(tree_name.encode())
        if tree is None or tree.inotify is None:
            return set()
        inos = set(tree.inotify.opening())
        for handle in self._fs.handles.values():
            if handle.tree is tree and getattr(handle.target, "flags", 0) & os.O_ACCMODE:
                inos.add(self._fs.inodes.locate(handle.inode)[1])
        return {tree.inotify.shared_name(ino, ITSELF) for ino in inos}.intersection(names)

    def tick(self) -> None:
        """Notes the connected nodes. Call it about once a second."""
        now_s = time.monotonic()
        self._connected_s |= dict.fromkeys(self._peers.connected(), now_s)
        self._open_s = {key: at_s for key, at_s in self._open_s.items() if now_s < at_s + _WRITER_SILENT_S}

    async def find(self, tree: str, changed_s: Mapping[bytes, float]) -> set[bytes]:
        """Returns those of a tree's files that may be open for writing on any node.

        `changed_s` maps each file's shared name to the time of its last change.
        """
        open_files = set[bytes]()
        now_s = time.monotonic()

        async def ask(node: int) -> None:
            answer = None
            if now_s >= self._retry_s.get(node, 0):
                with suppress(errors.AspenError), trio.move_on_after(ANSWER_S):
                    answer = await self._peers.request(node, _KIND, (tree, [*changed_s]), timeout_s=ANSWER_S)
                if answer is None:
                    failed_s = time.monotonic()
                    self._retry_s[node] = failed_s + 2 * (failed_s - now_s)  # twice as long as it has cost
            for name, at_s in changed_s.items():
                if answer is None:
                    is_recent = at_s > now_s - _SILENT_S
                    may_be_writer = at_s < self._connected_s.get(node, 0) + 2 * ANSWER_S
                    if is_recent and may_be_writer:
                        open_files.add(name)
                elif name in answer:
                    self._open_s[node, tree, name] = now_s
                else:
                    self._open_s.pop((node, tree, name), None)
                if (node, tree, name) in self._open_s:
                    open_files.add(name)

        async with trio.open_nursery() as nursery:
            for node in self._members():
                nursery.start_soon(ask, node)
        return open_files | self._here(tree, changed_s)
