"""The methods `snapshot.*` and `pruning.*` of the control socket (docs/dev/design/control-socket.md).

snapshot.create
    params  name: optional
    result  {name, revision, time_ns, period}
snapshot.list
    params  space: whether to count it
    items   {entries, done, bytes} during long work, as in the following
    result  {snapshots: as above, with own_bytes; total_bytes}
snapshot.delete
    params  names, or all
    result  {deleted: names}
snapshot.diff
    params  name; optional: later, path
    items   entries of {action, path, old_path}
    result  {from, to}
snapshot.restore
    params  name, path; optional: to, overwrite, delete, dry_run, verbose
    items   entries of {action, path, reason}
    result  {snapshot, counts, bytes}, and warnings if there are any
snapshot.schedule
    params  schedule: as the command takes it, nil = unchanged
    result  {periods, no_longer_expiring, pruning_paused}
pruning.pause
    result  {paused: whether it was running}
pruning.resume
    result  {resumed: whether it was paused}
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

from aspenfs import errors
from aspenfs.control.command import Call, Command, PerCall, when_given
from aspenfs.errors import Reason
from aspenfs.features.files import api as files
from aspenfs.features.resources import Resources
from aspenfs.features.snapshots.core import schedule, space
from aspenfs.features.snapshots.service.parts import supported
from aspenfs.features.snapshots.tree.tree import SnapshotsTree
from aspenfs.state_machine.history.as_of import Snapshot
from aspenfs.state_machine.keys import PRUNING_PAUSED_KEY
from aspenfs.state_machine.types import absent, delete, exists, put
from aspenfs.stored.actions import OF_RESTORES, SKIPPED, UNCHANGED
from aspenfs.stored.job import Diff, PresentRows, Report, Restore, shown

_RESTORE_FLAGS: Final = "overwrite", "delete", "dry_run", "verbose"
_NO_SECRETS: Final = (
    "snapshots do not include secrets: `aspen secrets get --version` reads an earlier version of one"
)


def param[T](call: Call, name: str, kind: type[T], *, is_optional: bool = True) -> T | None:
    value = call.params.get(name)
    if (value is None and is_optional) or type(value) is kind:
        return value
    raise errors.InvalidArgument(f"{name!r} must be of type {kind.__name__}")


def _described(snapshot: Snapshot) -> dict[str, Any]:
    revision, name, time_ns, period, _ = snapshot
    return {"name": name, "revision": revision, "time_ns": time_ns, "period": period or None}


class SnapshotControl:
    def __init__(self, resources: Resources, tree: SnapshotsTree) -> None:
        self._resources = resources
        self._store = resources.store
        self._tree = tree
        self._catalog = tree.catalog
        self._supported = supported(resources)
        self._is_restoring = False

    def commands(self) -> dict[str, Command]:
        def command(
            method: Callable[[Call], Awaitable[Any]],
            *known: str,
            slow: bool = False,
            audited: PerCall = False,
        ) -> Command:
            async def handle(call: Call) -> Any:
                if unknown := call.params.keys() - known:
                    raise errors.InvalidArgument(f"unknown parameter {unknown.pop()!r:.40}").because(
                        Reason.UNKNOWN_FIELD
                    )
                result = await method(call)
                await self._tree.mount.wait_invalidated(self._tree.root)
                return result

            return Command(handle, slow=slow, audited=audited)

        return {
            "snapshot.create": command(self._create, "name", audited=True),
            "snapshot.list": command(self._list, "space", slow=True),
            "snapshot.delete": command(self._delete, "names", "all", slow=True, audited=True),
            "snapshot.diff": command(self._diff, "name", "later", "path", slow=True),
            "snapshot.restore": command(
                self._restore, "name", "path", "to", *_RESTORE_FLAGS, slow=True, audited=True
            ),
            "snapshot.schedule": command(self._schedule, "schedule", audited=when_given("schedule")),
            "pruning.pause": command(self._pause_pruning, audited=True),
            "pruning.resume": command(self._resume_pruning, audited=True),
        }

    def _find(self, call: Call, name: str = "name") -> Snapshot:
        return self._catalog.find(param(call, name, str, is_optional=False) or "")

    def _path(self, call: Call, name: str) -> tuple[bytes, Sequence[bytes]]:
        """Returns the tree of a path, and the names below it."""
        path = param(call, name, bytes, is_optional=False) or b""
        tree, *names = path.split(b"/")
        if tree == b"secrets":
            raise errors.InvalidArgument(_NO_SECRETS)
        if tree not in self._supported or b"\0" in path or {b"", b".", b".."} & set(names):
            raise errors.InvalidArgument(
                f"{shown(tree, names)!r:.200} is not a path in files/, kv/ or forge/"
            )
        return tree, names

    async def _create(self, call: Call) -> Any:
        return _described(await self._catalog.create(param(call, "name", str)))

    async def _list(self, call: Call) -> Any:
        await self._tree.catch_up()
        snapshots = self._catalog.all()
        if not param(call, "space", bool):
            return {"snapshots": list(map(_described, snapshots))}
        await files.wait_reaped(self._resources)
        used = await self._measure(snapshots, Report(call))
        entries = [
            {**_described(snapshot), "own_bytes": used.own[snapshot.revision]} for snapshot in snapshots
        ]
        return {"snapshots": entries, "total_bytes": used.total}

    def _measure(self, snapshots: Sequence[Snapshot], report: Report) -> Awaitable[space.Space]:
        return space.measure(
            self._resources.chunks, [snapshot.revision for snapshot in snapshots], report.pause
        )

    async def _delete(self, call: Call) -> Any:
        await self._store.barrier()
        names = param(call, "names", list) or ()
        report = Report(call)
        if not all(type(name) is str and not name.startswith("@") for name in names):
            raise errors.InvalidArgument("name the snapshots to delete: @TIME could select the wrong one")
        chosen = self._catalog.all() if param(call, "all", bool) else map(self._catalog.find, names)
        snapshots = sorted(set(chosen))
        for snapshot in snapshots:
            await self._catalog.delete(snapshot)
            await report.pause()
        while await self._catalog.drop_some():
            await report.pause()
        await self._store.committed()
        return {"deleted": [snapshot.name for snapshot in snapshots]}

    async def _diff(self, call: Call) -> Any:
        await self._catalog.settle()
        store = self._store
        report = Report(call)
        earlier = self._find(call)
        later = None if call.params.get("later") is None else self._find(call, "later")
        if later is not None and later.revision < earlier.revision:
            raise errors.InvalidArgument(f"{later.name} is older than {earlier.name}: name it first")
        paths: list[tuple[bytes, Sequence[bytes]]]
        if call.params.get("path") is None:
            paths = [(tree, ()) for tree in self._supported]
        else:
            paths = [self._path(call, "path")]
        changed = set[bytes]()  # the keys of the earlier snapshot's rows that were replaced or deleted since
        last = store.revision if later is None else later.revision
        async for _, entries in space.kept_between(store, earlier.revision, last, report.pause):
            changed.update(entry.key for entry in entries if entry.birth <= earlier.revision)
        old = earlier.reader(store)
        new = PresentRows(store) if later is None else later.reader(store)
        for tree, names in paths:
            await self._supported[tree].diff(Diff(earlier, later, old, new, changed, names, report))
        old.check()  # raises if the snapshot was deleted meanwhile, which may have left `changed` incomplete
        await report.flush()
        return {"from": earlier.name, "to": later and later.name}

    async def _restore(self, call: Call) -> Any:
        tree, names = self._path(call, "path")
        overwrites, deletes, is_dry_run, is_verbose = (
            bool(param(call, name, bool)) for name in _RESTORE_FLAGS
        )
        to_tree, to = (tree, names) if call.params.get("to") is None else self._path(call, "to")
        if to_tree != tree:
            raise errors.CrossTree(
                f"a path in {tree.decode()}/ can only be restored within that tree: "
                "use cp to copy it elsewhere"
            )
        if self._is_restoring:
            raise errors.Busy("another restore is running on this node: wait for it to finish")
        # `quiet` has the actions that are only counted, without naming their paths.
        if is_verbose or is_dry_run:
            quiet = [UNCHANGED]
        else:
            quiet = [action for action in OF_RESTORES if action != SKIPPED]
        report = Report(call, quiet)
        try:
            self._is_restoring = True
            await self._catalog.settle()
            snapshot = self._find(call)
            await self._supported[tree].restore(
                Restore(
                    snapshot, snapshot.reader(self._store), names, to, overwrites, deletes, is_dry_run, report
                )
            )
        finally:
            self._is_restoring = False
        await report.flush()
        counts = {action: report.counts[action] for action in OF_RESTORES}
        result = {"snapshot": snapshot.name, "counts": counts, "bytes": report.bytes}
        return result | ({"warnings": report.warnings} if report.warnings else {})

    async def _schedule(self, call: Call) -> Any:
        await self._store.barrier()
        if (text := param(call, "schedule", str)) is not None:
            await schedule.change(self._catalog, schedule.parse(text))
            await schedule.run(self._catalog)
        timetable = schedule.read(self._store)
        snapshots = self._catalog.all()
        periods = [
            {
                "period": period,
                "keep": count,
                "snapshots": sum(snapshot.period == period for snapshot in snapshots),
                "next_ns": timetable.due_s(period) * 10**9,
            }
            for period, count in timetable.keep.items()
        ]
        unscheduled = [
            snapshot.name
            for snapshot in snapshots
            if snapshot.period and snapshot.period not in timetable.keep
        ]
        is_paused = self._store.get(PRUNING_PAUSED_KEY) is not None
        return {"periods": periods, "no_longer_expiring": unscheduled, "pruning_paused": is_paused}

    async def _pause_pruning(self, call: Call) -> Any:
        result = await self._store.txn([absent(PRUNING_PAUSED_KEY)], [put(PRUNING_PAUSED_KEY, b"root")])
        await self._store.committed()
        return {"paused": result.succeeded}

    async def _resume_pruning(self, call: Call) -> Any:
        result = await self._store.txn([exists(PRUNING_PAUSED_KEY)], [delete(PRUNING_PAUSED_KEY)])
        await self._store.committed()
        return {"resumed": result.succeeded}
