"""The control methods for the history of files (docs/dev/design/control-socket.md).

files.keep
    params  keep_s (0 = off) and budget_bytes (0 = the default); nil = unchanged. space: whether to count it
    result  {keep_s, budget_bytes, is_default_budget, oldest, newest, oldest_s, complete_s, pruning_paused},
            and with `space` {bytes, counted_bytes}
files.forget
    params  path: bytes, from `files` on
    result  {files: how many have lost former contents; open_files; snapshots: names; trash: [{path, count}];
            editor_files: [{path}]; changed_in_place: how many have former bytes in their live chunks;
            last_backup_s, last_point_s: 0 if there is none}
"""

from collections.abc import Collection, Mapping
from typing import Any, Final

import trio

from aspenfs import errors
from aspenfs.chunks.core.rows import CHUNK_PREFIX
from aspenfs.control.command import Call, Command
from aspenfs.errors import Reason
from aspenfs.features.files import api as files
from aspenfs.features.resources import Resources
from aspenfs.features.snapshots.core.history import Settings
from aspenfs.features.snapshots.core.history_forgetting import Forgetting
from aspenfs.features.snapshots.core.history_survey import chunk_length
from aspenfs.features.snapshots.service.history_status import HistoryStatus
from aspenfs.features.snapshots.service.rpc import param
from aspenfs.features.snapshots.tree.tree import SnapshotsTree
from aspenfs.state_machine.history.snapshots import holders
from aspenfs.state_machine.levels import REMOVERS
from aspenfs.stored.job import shown

_DELETION_WAIT_S: Final = 5.0  # a cluster deletes a removed file within a second or two, unless it is open
_POLL_S: Final = 0.1
_TRASH_PATHS_MAX: Final = 100  # in a result


def _changes_settings(params: Mapping[str, object]) -> bool:
    return any(params.get(name) is not None for name in Settings._fields)


def _refuse_unknown(call: Call, *known: str) -> None:
    if unknown := call.params.keys() - known:
        raise errors.InvalidArgument(f"unknown parameter {unknown.pop()!r:.40}").because(Reason.UNKNOWN_FIELD)


class HistoryControl:
    def __init__(self, resources: Resources, tree: SnapshotsTree) -> None:
        assert tree.history_space is not None
        self._resources = resources
        self._tree = tree
        self._space = tree.history_space
        self._history = tree.history
        self._pause = resources.chunks.yield_to_loop

    def commands(self) -> dict[str, Command]:
        return {
            "files.keep": Command(self._keep, slow=True, audited=_changes_settings),
            "files.forget": Command(self._forget, slow=True, audited=True),
        }

    async def _keep(self, call: Call) -> Any:
        _refuse_unknown(call, "space", *Settings._fields)
        history = self._history
        await history.store.barrier()
        given = {name: param(call, name, int) for name in Settings._fields}
        if changes := {name: value for name, value in given.items() if value is not None}:
            await history.change_settings(history.settings()._replace(**changes))
            if changes.get("keep_s") and history.store.alone:  # a single node's level rises only on demand
                await history.store.require_level(REMOVERS)
            await history.catalog.settle()
            await history.take_if_changed()
            await history.expire(self._pause)
        space = await self._counted_space() if param(call, "space", bool) else {}
        settings = history.settings()
        oldest = history.oldest()
        newest = history.newest()
        oldest_s, complete_s = HistoryStatus(self._space).reach() or (None, None)
        return {
            "keep_s": settings.keep_s,
            "budget_bytes": self._space.budget_bytes(),
            "is_default_budget": not settings.budget_bytes,
            "oldest": oldest and oldest.name,
            "newest": newest and newest.name,
            "oldest_s": oldest_s,
            "complete_s": complete_s,
            "pruning_paused": history.is_paused,
            **space,
        }

    async def _counted_space(self) -> dict[str, int]:
        await files.wait_reaped(self._resources)
        while await self._history.catalog.drop_some():
            await self._pause()
        size = await self._space.enforce()
        return {"bytes": size.total_bytes, "counted_bytes": size.counted_bytes}

    async def _forget(self, call: Call) -> Any:
        _refuse_unknown(call, "path")
        path = param(call, "path", bytes, is_optional=False) or b""
        top, *names = path.split(b"/")
        if top != b"files" or b"\0" in path or {b"", b".", b".."} & set(names):
            raise errors.InvalidArgument(f"{shown(top, names)!r:.200} is not a path in files/")
        resources = self._resources
        store = resources.store
        await self._history.catalog.settle()
        former = files.FormerFiles(store, self._pause)
        scratch_paths = await former.scratch_paths(path)
        inodes = {ino for meant in (path, *scratch_paths) for ino in await former.at(meant)}
        trash = await files.trash_items(resources, path, inodes)
        # A version that has lasted for seconds has its path in no moment. Once the trash has let it go, its
        # contents are only found by having no name, so this waits for all removed files.
        open_inodes = await self._wait_deleted(await former.orphans())
        await self._space.forget_nameless()
        if not inodes and not trash:
            raise errors.NotFound(f"{shown(top, names)} does not exist, and is not in the history of files")
        file_count, snapshot_names = await self._forget_inodes(inodes)
        changed_in_place = [ino for ino in inodes if await former.has_cut_chunk(ino, self._chunk_length)]
        await store.committed()
        await self._tree.mount.wait_invalidated(self._tree.root)
        figures = resources.status()["figures"]
        return {
            "files": file_count,
            "open_files": len(inodes.intersection(open_inodes)),
            "changed_in_place": len(changed_in_place),
            "editor_files": [{"path": name} for name, exists in sorted(scratch_paths.items()) if exists],
            "snapshots": snapshot_names,
            "trash": [{"path": name, "count": count} for name, count in sorted(trash.items())][
                :_TRASH_PATHS_MAX
            ],
            "last_backup_s": int(figures.get("backup_last_timestamp_seconds", 0)),
            "last_point_s": int(figures.get("continuous_backup_point_timestamp_seconds", 0)),
        }

    def _chunk_length(self, digest: bytes) -> int:
        chunks = self._resources.chunks
        return chunk_length(chunks, digest, chunks.store.get(CHUNK_PREFIX + digest))

    async def _wait_deleted(self, inodes: Collection[int]) -> list[int]:
        """Waits until the removed ones of these files are deleted, which makes their contents former ones.

        Returns those that remain, since a program has them open.
        """
        removed = await self._removed(inodes)
        with trio.move_on_after(_DELETION_WAIT_S):
            while removed:
                await trio.sleep(_POLL_S)
                removed = await self._removed(removed)
        await self._history.catalog.settle()
        return removed

    async def _removed(self, inodes: Collection[int]) -> list[int]:
        removed = []
        for number, ino in enumerate(inodes, 1):
            if files.is_removed(self._resources, ino):
                removed.append(ino)
            if not number % 1024:
                await self._pause()
        return removed

    async def _forget_inodes(self, inodes: Collection[int]) -> tuple[int, list[str]]:
        """Returns how many of these files have lost something, and the snapshots that still have some."""
        snapshot_names = {snapshot.revision: snapshot.name for snapshot in self._history.catalog.all()}
        revisions = list(snapshot_names)
        holding_revisions = set[int]()
        changed_inodes = set[int]()
        forgetting = Forgetting(self._resources.store, self._pause)
        for ino in inodes:
            async for row in forgetting.kept_rows(files.forgettable_prefixes(ino)):
                if holding := holders(revisions, row.birth, row.death):
                    holding_revisions.update(holding)
                elif self._history.is_on:
                    changed_inodes.add(ino)
                    await forgetting.add(row)
        await forgetting.flush()
        return len(changed_inodes), [snapshot_names[revision] for revision in sorted(holding_revisions)]
