"""Decides when a client whose export has `outage_reads` answers from its cache, and keeps that current.

An outage begins when no confirmation has come for a while, and ends with the next one. The duration counts
from the last time at which all kept answers were true, so it bounds their age.
"""

import logging
import math
import os
import time
from collections.abc import Awaitable
from typing import Final

import trio

from aspenfs import errors
from aspenfs.features.client_mounts.tree.cache import Answer, Question
from aspenfs.features.client_mounts.tree.inodes import RemoteInode
from aspenfs.features.client_mounts.tree.remote import RemoteExport
from aspenfs.features.client_mounts.tree.tree import RemoteTree
from aspenfs.formats.display import utc
from aspenfs.host.loop import recurring
from aspenfs.monitoring import conditions

log = logging.getLogger(__name__)

_POLL_S: Final = 0.25
_SILENT_POLLS: Final = 15  # an election takes less. They are counted, since a sleep of this host is no outage
# These two bound the pause after a refresh, which gets a fifth of the time.
_REST_S_MIN = 1.0
_REST_S_MAX = 10.0
# Maps a call to its rank in a refresh. These go first, since their answers save later calls.
_FIRST: Final = {"listing": 0, "lookup": 1, "getattr": 2}


class ClientOutageReads:
    """Implements `tree.cache.ClientOutage`."""

    def __init__(self, remote: RemoteExport, mountpoint: str) -> None:
        self._mountpoint = os.path.join(os.fsencode(mountpoint), b"")
        self._remote = remote
        self._cache = remote.cache
        self._polls = 0  # this many have passed since the last confirmation
        self._current_s = -math.inf  # all kept answers were true at this time
        self._waiting: set[trio.CancelScope] = set()  # the start of an outage cancels these waits

    @property
    def _has_begun(self) -> bool:
        return self._polls >= _SILENT_POLLS and not self._remote.link.is_refused

    @property
    def serves_copy(self) -> bool:
        return self._has_begun and self._left_s() > 0

    def _left_s(self) -> float:
        return max(0.0, self._current_s + self._remote.export.outage_s - self._cache.now_s())

    def end(self) -> None:
        if self._has_begun:
            log.info("a member with a quorum is back, and reads are current again")
            self._remote.drop_caches()  # the kernel may have superseded answers
        self._polls = 0
        if self._current_s == -math.inf:  # the cache was empty, so it needs no refresh first
            self._current_s = self._cache.confirmed_s

    async def wait(self, call: Awaitable[object]) -> bool:
        with trio.CancelScope() as scope:
            self._waiting.add(scope)
            try:
                await call
            finally:
                self._waiting.remove(scope)
        return not scope.cancelled_caught

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(recurring.MOUNT.repeat, _POLL_S, self._poll)
            await recurring.MOUNT.repeat(_REST_S_MIN, self._refresh)

    async def _poll(self) -> float | None:
        if not self._remote.export.outage_s:
            return _REST_S_MIN
        self._polls += 1
        if self.serves_copy:
            if self._polls == _SILENT_POLLS:
                log.info("no member with a quorum: reads come from the cache for %d s", self._left_s())
            for scope in self._waiting:
                scope.cancel()
        elif self._has_begun and self._current_s > -math.inf:
            self._current_s = -math.inf
            self._cache.withdraw()
        return None

    async def _refresh(self) -> float | None:
        """Repeats the calls whose answers are superseded, also for inodes that have taken another's name."""
        cache = self._cache
        seen = set[Answer]()
        confirmed_s = cache.confirmed_s
        began_s = cache.now_s()
        if not self._remote.export.outage_s or self._has_begun or not self._remote.link.is_connected:
            return None
        while due := [answer for answer in cache.answers if answer not in seen and self._needs_work(answer)]:
            seen.update(due)
            for answer in sorted(due, key=lambda answer: _FIRST.get(answer.question.call, len(_FIRST))):
                tree = self._remote.tables[answer.inode.table.tree][0]
                assert isinstance(tree, RemoteTree)
                try:
                    if answer in cache.answers and self._is_due(answer):
                        await tree.refresh(answer.inode, answer.question)
                    if _is_new_link(answer):
                        await self._follow(tree, answer)
                except errors.ClusterError:
                    return None
                except errors.NotFound, errors.Stale:
                    pass  # the question stays, for the inode that a deploy may bring
                except errors.AspenError:
                    if self._is_due(answer):
                        cache.drop(answer)
        self._current_s = max(self._current_s, confirmed_s)
        return min(_REST_S_MIN + 4 * (cache.now_s() - began_s), _REST_S_MAX)

    async def _follow(self, tree: RemoteTree, link: Answer) -> None:
        """Looks up where a symbolic link leads. If a deploy has switched it, what was read below its former
        target is then fetched below the new one.
        """
        table = link.inode.table
        ino, names = self._way(link)
        try:
            for name in names:
                if name == b"..":
                    ino = table.stem_parents.get(ino) or table.find(ino).parent
                else:
                    ino = (await tree.lookup(ino, name)).ino
            self._cache.set_child(link, table.find(ino))
        except errors.AspenError as error:
            if isinstance(error, errors.ClusterError):
                raise
        link.is_followed = True

    def cached_target(self, link: Answer) -> RemoteInode | None:
        if not _is_new_link(link):
            return None
        table = link.inode.table
        ino, names = self._way(link)
        for name in names:
            inode = table.by_ino.get(ino)
            below = table.stems.get(ino, {}).get(name)
            if name == b"..":
                ino = table.stem_parents.get(ino) or (inode.parent if inode else 0)
            elif isinstance(below, int):
                ino = below
            else:
                answer = inode and self._cache.find(inode, Question("lookup", name))
                cached_child = answer and answer.child
                child = table.tops.get(below.id) if below else cached_child  # `below` is an exported path
                ino = child.ino if child else 0
        return table.by_ino.get(ino)

    def _way(self, link: Answer) -> tuple[int, list[bytes]]:
        """Returns the directory at which a link's target begins, and its names; 0 if it leaves its tree."""
        tree = self._remote.tables[link.inode.table.tree][0]
        ino = link.inode.parent
        target = link.value
        if target.startswith(self._mountpoint):
            root, ino = self._remote.filesystem.inodes.root
            target = target.removeprefix(self._mountpoint)
            if root is not tree:
                top, _, below = target.partition(b"/")
                ino = tree.root
                target = below if top == tree.name.encode() else b"/"
        if target.startswith(b"/"):
            return 0, []
        return ino, [name for name in target.split(b"/") if name not in (b"", b".")]

    def _needs_work(self, answer: Answer) -> bool:
        return self._is_due(answer) or _is_new_link(answer)

    def _is_due(self, answer: Answer) -> bool:
        """Whether an answer must be fetched again, since a notice about its known inode superseded it."""
        inode = answer.inode
        is_known = answer.is_superseded and inode.table.by_ino.get(inode.ino) is inode
        return is_known and self._cache.keeps(inode) and not self._cache.is_valid(answer)

    # --- status ---

    def figures(self) -> dict[str, int]:
        if not self._remote.export.outage_s:
            return {}
        return {
            "outage_reads_active": int(self.serves_copy),
            "outage_reads_left_seconds": int(self._left_s()),
        }

    def warnings(self) -> list[conditions.Finding]:
        """Returns a cause and advice during an outage."""
        advice = "restore the connection to a member that has a quorum"
        if self.serves_copy:
            end = utc(time.time_ns() + int(self._left_s() * 10**9))
            cause = f"outage_reads: the mount serves reads from its cache until {end}"
            return [
                conditions.OUTAGE_READS(cause, f"{advice}; changes and revocations do not reach this host")
            ]
        cause = "outage_reads: the duration has expired or the daemon was restarted, so reads fail"
        return [conditions.OUTAGE_READS(cause, advice)] if self._has_begun else []


def _is_new_link(answer: Answer) -> bool:
    return answer.question.call == "readlink" and not (answer.is_void or answer.is_followed)
