"""The methods `quota.*`, `trash.*` and `locks.*` of the control socket (docs/dev/design/control-socket.md).

This module checks parameters and builds replies. Long work sends an empty item each second, so that the
client does not time out.

    quota.set
        params  path: bytes, from `files` on; bytes, inodes: 0 = no limit, nil = unchanged
        items   {} each second of long work, as in the following
        result  {path, bytes, bytes_max, inodes, inodes_max}
    quota.list
        items   as the result of `quota.set`
        result  {counting}
    quota.remove
        params  path
        result  nil
    trash.keep
        params  retention_ms: 0 = off, nil = unchanged
        result  {retention_ms}
    trash.expire_early
        params  on: nil = unchanged
        result  {expire_early}
    trash.exempt
        params  path: nil = unchanged; remove
        items   {path} of each exempt directory
        result  nil
    trash.list
        params  path, since_ms: both optional
        items   {path, id, removed_ns, expires_ns, replaced, older_expired, mode, uid, gid, size,
                removed_by_uid: nil = not recorded}
        result  {retention_ms}
    trash.restore
        params  path; optional: to, id, since_ms, dry_run, names
        items   {path, reason}: skipped; with `names`, {path}: restored
        result  {restored, left}, and a `note` if the path's own removal could not be undone. If files
                were skipped or stay replaced: `began_ns`, and the paths of the first `replaced` ones
                with their `replaced_count`
    trash.empty
        params  path, older_ms: both optional
        result  {deleted}
    locks.timeout
        params  timeout_ms: nil = unchanged
        result  {timeout_ms}
"""

from collections.abc import Awaitable, Callable
from typing import Any, Final

import trio

from aspenfs import errors
from aspenfs.control.command import Call, Command, PerCall, when_given
from aspenfs.errors import Reason
from aspenfs.features.files.core import layout
from aspenfs.features.files.core.directory_paths import DirectoryPaths, find_directory
from aspenfs.features.files.core.quotas import rows as quota_rows
from aspenfs.features.files.core.trash import rows as trash_rows
from aspenfs.features.files.core.trash.exemptions import exempt_paths
from aspenfs.features.files.core.trash.manager import TrashListing
from aspenfs.features.files.core.trash.restore import Restoration
from aspenfs.features.files.tree.tree import FilesTree
from aspenfs.file_locks.timeout import lock_timeout_ms, set_lock_timeout
from aspenfs.limits import TRASH_RETENTION_MS_MAX

_NS_PER_MS: Final = 1_000_000
_NUMBER_MAX: Final = (1 << 63) - 1
_BEAT_S: Final = 1.0
_REPLACED_NAMED_MAX: Final = 100  # paths in the result of one restore


class _Request:
    def __init__(self, tree: FilesTree, call: Call) -> None:
        self._tree = tree
        self._store = tree.store
        self._call = call
        self._count = 0
        self._beat_at = trio.current_time() + _BEAT_S

    # --- quotas ---

    async def set_quota(self) -> Any:
        directory = find_directory(self._tree.names, self._path("path"))
        await self._tree.quotas.set(directory, self._int_param("bytes"), self._int_param("inodes"))
        await self._tree.quotas.walk(self._progress)
        return self._quota(directory, self._path("path"))

    async def remove_quota(self) -> None:
        await self._tree.quotas.remove(find_directory(self._tree.names, self._path("path")))
        await self._tree.quotas.walk(self._progress)

    async def list_quotas(self) -> Any:
        paths = DirectoryPaths(self._tree.names)
        for directory in self._tree.quotas.directories():
            await self._call.item(self._quota(directory, await paths.path(directory)))
        return {"counting": self._tree.quotas.is_counting}

    def _quota(self, directory: int, path: bytes) -> dict[str, Any]:
        limits = quota_rows.limits_of(self._store, directory) or quota_rows.NOTHING
        used = self._tree.volume.quota_accounting.usage(directory)
        return {
            "path": path,
            "bytes": used.bytes,
            "bytes_max": limits.bytes or None,
            "inodes": used.inodes,
            "inodes_max": limits.inodes or None,
        }

    # --- the trash ---

    async def keep(self) -> Any:
        if (retention_ms := self._int_param("retention_ms")) is not None:
            if retention_ms > TRASH_RETENTION_MS_MAX:
                raise errors.InvalidArgument("the retention of the trash must be at most 100 years")
            await self._tree.trash.keep(retention_ms * _NS_PER_MS)
        return self._retention()

    async def expire_early(self) -> Any:
        if self._call.params.get("on") is not None:
            await self._tree.trash.set_early_expiry(self._bool_param("on"))
        return {"expire_early": trash_rows.expires_early(self._store)}

    async def exempt(self) -> None:
        if self._bool_param("remove"):
            await self._tree.trash.end_exemption(self._path("path"))
        elif path := self._path("path", is_optional=True):
            await self._tree.trash.exempt(path)
        for path in exempt_paths(self._store):
            await self._call.item({"path": path})

    async def list_items(self) -> Any:
        since_ns = self._ago_ns("since_ms") or 0

        async def visit(listing: TrashListing) -> None:
            for path, item in listing:
                if item.removed_ns >= since_ns and (inode := trash_rows.inode_of(self._store, item)):
                    await self._call.item(
                        {
                            "path": path,
                            "id": item.id,
                            "removed_ns": item.removed_ns,
                            "mode": inode.mode,
                            "expires_ns": item.expires_ns,
                            "replaced": item.is_replaced,
                            "older_expired": item.older_expired,
                            "removed_by_uid": item.remover.uid,
                            "uid": inode.uid,
                            "gid": inode.gid,
                            "size": 0 if item.directory_row else inode.size,
                        }
                    )
            await self._progress(0)

        await self._tree.trash.search(self._path("path", is_optional=True), visit)
        return self._retention()

    async def restore(self) -> Any:
        sends_names = self._bool_param("names")
        is_dry_run = self._bool_param("dry_run")

        async def report(path: bytes, reason: str) -> None:
            if reason:
                await self._call.item({"path": path, "reason": reason})
            elif sends_names and path in restoration.doubtful:
                await self._call.item({"path": path, "doubtful": True})
            elif sends_names and path:
                await self._call.item({"path": path})
            else:
                await self._progress(0)

        mount = self._tree.mount
        chosen = str(self._call.params.get("id") or "")
        restoration = Restoration(self._tree.trash, mount.invalidate_name, report, is_dry_run=is_dry_run)
        path = self._path("path")
        to = self._path("to", is_optional=True)
        await restoration.run(path, to=to, id=chosen, since_ns=self._ago_ns("since_ms"))
        await mount.wait_invalidated(layout.ROOT)
        note = {"note": restoration.note} if restoration.note else {}
        result = {"restored": restoration.restored, "left": restoration.left, **note}
        if restoration.replaced or restoration.has_skipped:
            result["began_ns"] = restoration.began_ns
            result["replaced"] = restoration.replaced[:_REPLACED_NAMED_MAX]
            result["replaced_count"] = len(restoration.replaced)
        return result

    async def empty(self) -> Any:
        top = self._path("path", is_optional=True)
        await self._tree.trash.empty(top, self._ago_ns("older_ms"), self._progress)
        return {"deleted": self._count}

    def _retention(self) -> dict[str, int]:
        return {"retention_ms": trash_rows.retention_ns(self._store) // _NS_PER_MS}

    # --- locks ---

    async def lock_timeout(self) -> Any:
        if (timeout_ms := self._int_param("timeout_ms")) is not None:
            await set_lock_timeout(self._tree.volume, timeout_ms)
        return {"timeout_ms": lock_timeout_ms(self._store)}

    # --- parameters and progress ---

    def _path(self, name: str, *, is_optional: bool = False) -> bytes:
        path = self._call.params.get(name)
        if path is None and is_optional:
            return b""
        if type(path) is not bytes or b"\0" in path or {b"", b".", b".."} & set(path.split(b"/")):
            raise errors.InvalidArgument(f"{name!r} must be a path like files/a/b, as bytes")
        return path

    def _int_param(self, name: str) -> int | None:
        number = self._call.params.get(name)
        if number is None or (type(number) is int and 0 <= number <= _NUMBER_MAX):
            return number
        raise errors.InvalidArgument(f"{name!r} must be a number from 0 to {_NUMBER_MAX}")

    def _bool_param(self, name: str) -> bool:
        flag = self._call.params.get(name)
        if flag is None or type(flag) is bool:
            return bool(flag)
        raise errors.InvalidArgument(f"{name!r} must be true or false")

    def _ago_ns(self, name: str) -> int | None:
        age_ms = self._int_param(name)
        return None if age_ms is None else self._tree.volume.now() - age_ms * _NS_PER_MS

    async def _progress(self, count: int) -> None:
        """Adds to the count of deleted items, and sends an empty item if a second has passed."""
        self._count += count
        if trio.current_time() >= self._beat_at:
            self._beat_at = trio.current_time() + _BEAT_S
            await self._call.item({})


def files_commands(tree: FilesTree) -> dict[str, Command]:
    def command(
        method: Callable[[_Request], Awaitable[Any]],
        *known: str,
        slow: bool = False,
        audited: PerCall = False,
    ) -> Command:
        async def handle(call: Call) -> Any:
            if unknown := call.params.keys() - known:  # a misspelt `path` must not empty the whole trash
                raise errors.InvalidArgument(f"unknown parameter {unknown.pop()!r:.40}").because(
                    Reason.UNKNOWN_FIELD
                )
            await tree.gate.enter()
            await tree.volume.delegations.ask_all()
            result = await method(_Request(tree, call))
            await tree.gate.sync()
            return result

        return Command(handle, slow=slow, audited=audited)

    return {
        "quota.set": command(_Request.set_quota, "path", "bytes", "inodes", slow=True, audited=True),
        "quota.remove": command(_Request.remove_quota, "path", slow=True, audited=True),
        "quota.list": command(_Request.list_quotas, slow=True),
        "trash.keep": command(_Request.keep, "retention_ms", audited=when_given("retention_ms")),
        "trash.expire_early": command(_Request.expire_early, "on", audited=when_given("on")),
        "trash.exempt": command(_Request.exempt, "path", "remove", audited=when_given("path")),
        "trash.list": command(_Request.list_items, "path", "since_ms", slow=True),
        "trash.restore": command(
            _Request.restore, "path", "to", "id", "since_ms", "names", "dry_run", slow=True, audited=True
        ),
        "trash.empty": command(_Request.empty, "path", "older_ms", slow=True, audited=True),
        "locks.timeout": command(_Request.lock_timeout, "timeout_ms"),
    }
