"""Finds the commit that last changed each entry of a directory.

A short walk in the daemon usually meets a commit whose result is cached. What it leaves open, one `git log`
finds in the background.
"""

import logging
import re
from collections.abc import Collection, Hashable, Mapping
from contextlib import suppress
from heapq import heappop, heappush
from typing import Final

import trio

from aspenfs import errors
from aspenfs.features.forge.core.formats import HEX_ID
from aspenfs.features.forge.core.history import Commit, GitHistory, GitTreeEntry
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.service.git.page_git import PageGit
from aspenfs.limits import KIB, MIB
from aspenfs.lru import Lru

log = logging.getLogger(__name__)

WALK_COMMITS_MAX: Final = 24  # that the daemon reads itself
WALK_S: Final = 0.05
WAIT_S: Final = 5.0  # of a page for git, which goes on without it; a first visit also copies the packs
SCAN_S: Final = 20
SCANS_MAX: Final = 16  # running or waiting for a turn, for each `PageGit`
_PARENTS_MAX: Final = 8
_PATHS_BYTES_MAX: Final = 32 * KIB  # as arguments; beyond it git gets the directory
_LOG: Final = ("log", "--format=%H", "-z", "--raw", "-t", "-c", "--root", "--no-abbrev", "--no-renames")
# A commit's id, or a changed path with its new object id.
_RECORD: Final = re.compile(rb"[\0\n]*(?:(%b)|:[^\0]* (%b) [A-Z]+\0([^\0]*))\0" % (HEX_ID, HEX_ID))

Found = dict[bytes, bytes]  # commit ids by name; b"" if git has not found it in time


class _Complete(Exception):
    """Raised to stop git when all entries have their commit."""


class LastCommits:
    """The cache of last commits, and the git processes that fill it while `run` runs."""

    def __init__(self) -> None:
        self._cache = Lru[Hashable, Found].of_bytes(16 * MIB)
        # The running scans of each `PageGit`, by the key of the cache. Each sets its event when it ends.
        self._scans: dict[PageGit, dict[Hashable, trio.Event]] = {}
        self._nursery: trio.Nursery | None = None

    async def run(self) -> None:
        async with trio.open_nursery() as self._nursery:
            try:
                await trio.sleep_forever()
            finally:
                self._nursery = None

    async def of(
        self, repository: Repository, git: PageGit, commit: Commit, path: bytes, names: Collection[bytes]
    ) -> Mapping[bytes, bytes]:
        """Returns commit ids for the entries `names` of the directory `path`.

        A name is missing while its commit is not known yet, and has b"" if its commit is too far back.
        """
        path = b"/".join(filter(None, path.split(b"/")))
        history = GitHistory(repository, git)
        key = (repository.cache_key, commit.id, path)
        commit_ids = dict(self._cache.get(key) or {})
        wanted = {name for name in names if name not in commit_ids}
        if not wanted:
            return self._cache.get(key) or commit_ids
        scans = self._scans.setdefault(git, {})
        if key not in scans:
            with trio.move_on_after(WALK_S), suppress(errors.NotFound, errors.TooLarge):
                await self._walk(repository, history, commit, path, wanted, commit_ids)
            self._keep(key, commit_ids)
        entries = await _entries(history, commit, path)
        with trio.move_on_after(WAIT_S):
            rounds = 2 if key in scans else 1  # a running scan may be for other names
            for _ in range(rounds):
                commit_ids = self._cache.get(key) or commit_ids
                unknown = {name: entries[name].id for name in wanted if name not in commit_ids}
                if not unknown:
                    break
                if key not in scans and len(scans) < SCANS_MAX and self._nursery is not None:
                    scans[key] = trio.Event()
                    self._nursery.start_soon(self._scan, key, repository, git, commit, path, unknown)
                if key in scans:
                    await scans[key].wait()
        return self._cache.get(key) or commit_ids

    def _keep(self, key: Hashable, commit_ids: Found) -> None:
        commit_ids = (self._cache.get(key) or {}) | commit_ids
        self._cache.keep(key, commit_ids, 120 * len(commit_ids))

    async def _walk(
        self,
        repository: Repository,
        history: GitHistory,
        start: Commit,
        path: bytes,
        names: set[bytes],
        commit_ids: Found,
    ) -> None:
        """Adds to `commit_ids` what the newest commits show.

        As in `git log -- PATH`, an entry is followed to the first parent that has it unchanged.
        """
        waiting = [(0, start.id)]  # a heap of commits, the newest first
        followed = {start.id: names}  # the names that were followed to each of those
        for _ in range(WALK_COMMITS_MAX):
            if not waiting:
                return
            commit = await history.commit(heappop(waiting)[1])
            known = self._cache.get((repository.cache_key, commit.id, path)) or {}
            names = followed.pop(commit.id)
            commit_ids.update({name: known[name] for name in names if name in known})
            names = names.difference(known)
            if not names or len(commit.parents) > _PARENTS_MAX:
                continue
            entries = await _entries(history, commit, path)
            for identity in commit.parents:
                parent = await history.commit(identity)
                before = await _entries(history, parent, path)
                if same := {name for name in names if before.get(name) == entries[name]}:
                    if identity not in followed:
                        heappush(waiting, (-parent.committer.time_s, identity))
                    followed.setdefault(identity, set()).update(same)
                    names -= same
                await trio.lowlevel.checkpoint()
            commit_ids.update(dict.fromkeys(names, commit.id))

    async def _scan(
        self,
        key: Hashable,
        repository: Repository,
        git: PageGit,
        start: Commit,
        path: bytes,
        wanted: Mapping[bytes, bytes],
    ) -> None:
        """Caches the newest commit that gave each name of `wanted` its object id."""
        folder = path and path + b"/"
        unknown = {folder + name: identity for name, identity in wanted.items()}
        paths = list(unknown) if sum(map(len, unknown)) <= _PATHS_BYTES_MAX else [folder or b"."]
        unread = b""
        current = b""  # the commit whose changes git is listing

        async def read(data: bytes) -> None:
            nonlocal unread, current
            unread = unread + data
            at = 0
            commit_ids = {}
            while record := _RECORD.match(unread, at):
                at = record.end()
                commit_id, object_id, changed_path = record.groups()
                current = commit_id or current
                if changed_path in unknown and unknown[changed_path] == object_id:
                    del unknown[changed_path]
                    commit_ids[changed_path[len(folder) :]] = current
            unread = unread[at:]
            if commit_ids:
                self._keep(key, commit_ids)
            if not unknown or len(unread) > MIB:
                raise _Complete

        try:
            with suppress(_Complete, errors.Busy):
                await git.scan(repository, [*_LOG, start.id, "--", *paths], read, SCAN_S)
            self._keep(key, {name[len(folder) :]: b"" for name in unknown})
        except errors.NotSupported:
            self._keep(key, dict.fromkeys(wanted, b""))
        except (errors.AspenError, OSError) as error:  # the next visit tries again
            log.info("pages: no last commits repository=%s: %s", repository.id.hex(), error)
        finally:
            self._scans[git].pop(key).set()


async def _entries(history: GitHistory, commit: Commit, path: bytes) -> Mapping[bytes, GitTreeEntry]:
    """Returns the entries of a directory, or none if the commit has no such directory."""
    entries = await history.entries(commit.tree)
    for name in filter(None, path.split(b"/")):
        entry = entries.get(name)
        entries = await history.entries(entry.id) if entry and entry.is_directory else {}
    return entries
