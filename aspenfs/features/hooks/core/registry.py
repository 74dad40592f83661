"""Reads the hooks of a cluster, and carries out an operator's changes to them.

Each change is one transaction, and is committed when its method returns. A change that the running hook must
obey rewrites the owner row, which stops the handler and fences its result (`delivery.py`).
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final, NamedTuple

import msgpack

from aspenfs import errors
from aspenfs.features.events.core.envelope import StreamPosition
from aspenfs.features.events.core.stream import FOLLOWERS, GUESTS, EventStream
from aspenfs.features.hooks.core import declaration, rows
from aspenfs.features.hooks.core.renames import HookFilter, Repositories
from aspenfs.features.hooks.core.rows import DEAD, DECLARATION, HISTORY, OWNER, PROGRESS, HookProgress
from aspenfs.state_machine.retry import Retry
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import (
    Operation,
    Record,
    absent,
    delete,
    delete_range,
    prefix_end,
    put,
    update,
)

# An attribute of a declaration's row. Hooks from release 0.6.0 and before lack it, and keep all their events.
_SKIPS_EDITOR_FILES: Final = "skips_editor_files"


class HookStart(NamedTuple):
    """Where and how a new hook begins. Without a `position`, that is the next event."""

    position: StreamPosition | None = None
    progress: HookProgress = HookProgress()


class HookRegistry:
    """The hooks of a cluster, as stored in its rows.

    Methods that take a hook's name raise NotFound if there is no such hook. Reads are local: call
    `store.barrier` first.
    """

    def __init__(self, store: Store, stream: EventStream, repositories: Repositories | None = None) -> None:
        self._repositories = repositories
        self.store = store
        self.stream = stream

    def names(self) -> list[str]:
        declared = self.store.range(DECLARATION, prefix_end(DECLARATION), keys_only=True)
        return [key.removeprefix(DECLARATION).decode() for key, _ in declared]

    def row(self, kind: bytes, name: str) -> Record:
        record = self.store.get(rows.key(kind, name))
        if record is None:
            raise errors.NotFound(f"unknown hook {name!r}: see `aspen hook list`")
        return record

    def text(self, name: str) -> str:
        return self.row(DECLARATION, name).value.decode()

    def hook(self, name: str) -> declaration.HookDeclaration:
        """Returns a hook's parsed declaration. Raises InvalidArgument if only a newer release can read it."""
        row = self.row(DECLARATION, name)
        return declaration.parse(row.value.decode(), editor_files=_SKIPS_EDITOR_FILES not in row.attributes)

    def filter(self, name: str) -> HookFilter:
        """Returns the filter of a hook's events. Raises like `hook`."""
        declared_ns = int(self.row(DECLARATION, name).attributes.get("mtime", 0))
        return HookFilter(self.hook(name), self._repositories, declared_ns)

    def filter_of(self, text: str, now_ns: int) -> HookFilter:
        """Returns the filter that a new hook with this declaration would have."""
        return HookFilter(declaration.parse(text), self._repositories, now_ns)

    def paused_by_restore(self) -> list[str]:
        return [name for name in self.names() if self.progress(name).is_restored]

    def progress(self, name: str) -> HookProgress:
        if record := self.store.get(rows.key(PROGRESS, name)):
            return HookProgress.decode(record.value)
        self.row(DECLARATION, name)  # raises NotFound
        return HookProgress()  # a repair has dropped the row, and `restore` will rebuild it

    def entries(self, kind: bytes, name: str) -> Iterator[dict[str, Any]]:
        """Returns a hook's history or its dead letters, according to `kind`, oldest first."""
        self.row(DECLARATION, name)
        return (msgpack.unpackb(record.value) for _, record in self.store.scan(*rows.span(kind, name)))

    def dead_letters(self, name: str) -> Iterator[dict[str, Any]]:
        """Returns a hook's dead letters. One is `overtaken` if a newer event has been delivered."""
        # The history covers the deliveries of release 0.9.0, which does not keep `delivered_revision`.
        delivered = [entry["revision"] for entry in self.entries(HISTORY, name) if not entry["error"]]
        newest = max([self.progress(name).delivered_revision, *delivered])
        return (letter | {"overtaken": letter["revision"] < newest} for letter in self.entries(DEAD, name))

    def due_letter(self, name: str) -> dict[str, Any] | None:
        """Returns the oldest dead letter that was redriven and awaits delivery, or None."""
        end = rows.numbered(DEAD, name, self.progress(name).redrive_to + 1)
        letters = self.store.range(rows.numbered(DEAD, name, 0), end, limit=1)
        return msgpack.unpackb(letters[0][1].value) if letters else None

    async def declare(self, name: str, text: str, now_ns: int, start: HookStart | None = None) -> bool:
        """Creates a hook or replaces its declaration. Returns whether the hook is new.

        A new hook begins at `start`, by default with the next event; an existing one keeps its cursor. Raises
        InvalidArgument, TooLarge or NoSpace.
        """
        key = rows.key(DECLARATION, declaration.check_name(name))
        declaration.parse(text)  # refuses an invalid one
        await self.store.barrier()
        if self.store.get(key) is None:
            self._check_room()
            written = put(key, text.encode(), attributes={"mtime": now_ns, _SKIPS_EDITOR_FILES: 1})
            position, progress = start or HookStart()
            first = [written, put(rows.key(PROGRESS, name), progress.encode())]
            if await self.stream.register(rows.follower(name), position, [absent(key)], first):
                return True
        if self.text(name) != text:
            written = update(key, text.encode(), 0, {"mtime": now_ns})
            await self._change(name, lambda progress: replace(progress, failing=""), [written])
        return False

    async def append(self, name: str, added: str, now_ns: int) -> None:
        """Adds to a hook's newest declaration, which another writer may change. Raises like `declare`."""
        await self.store.barrier()
        retry = Retry(f"the hook {name} keeps changing: try again", error=errors.Busy)
        while retry.attempt():
            with suppress(errors.Stale):
                return await self._append_once(name, added, now_ns)

    async def _append_once(self, name: str, added: str, now_ns: int) -> None:
        former = self.text(name)
        text = former + added
        declaration.parse(text)  # refuses an invalid one

        def change(progress: HookProgress) -> HookProgress:
            # Each new declaration rewrites the progress too, so the transaction's condition covers this one.
            if self.text(name) != former:
                raise errors.Stale(f"the hook {name} has changed")
            return replace(progress, failing="")

        written = update(rows.key(DECLARATION, name), text.encode(), 0, {"mtime": now_ns})
        await self._change(name, change, [written])

    async def check_start(self, name: str, text: str) -> None:
        """Raises the error of `declare` for an unfinished text, if nothing that follows could prevent it."""
        declaration.check_start(text)
        if self.store.get(rows.key(DECLARATION, name)) is None:
            self._check_room()

    def _check_room(self) -> None:
        if len(self.names()) >= rows.HOOKS_MAX:
            raise errors.NoSpace(f"a cluster cannot have more than {rows.HOOKS_MAX} hooks: remove one")

    async def restore(self, name: str) -> bool:
        """Rebuilds a hook's progress row or cursor if `aspen check --repair` has dropped it.

        Returns whether one was missing.
        """
        key = rows.key(PROGRESS, name)
        follower = rows.follower(name)
        progress = self.store.get(key)
        cursor = self.stream.cursor(follower)
        if progress is not None and cursor is not None:
            return False
        declared = self.row(DECLARATION, name)
        dead = list(self.entries(DEAD, name))
        first = {"number": 0, "revision": declared.create_revision}
        last = max([first, *dead, *self.entries(HISTORY, name)], key=lambda entry: entry["number"])
        still_declared = rows.unchanged(rows.key(DECLARATION, name), declared)
        if cursor is None:
            still_lost = absent(rows.key(FOLLOWERS, follower))
            await self.stream.register(
                follower, StreamPosition(last["revision"]), [still_lost, still_declared]
            )
        if progress is None:
            # Attempts are numbered on from the last one, or new dead letters would replace old ones.
            rebuilt = HookProgress(delivered=last["number"] - len(dead), failed=len(dead), dead=len(dead))
            await self.store.txn([absent(key), still_declared], [put(key, rebuilt.encode())])
        return True

    async def remove(self, name: str, *also: Operation) -> None:
        await self.store.barrier()
        self.row(DECLARATION, name)
        gone = [delete(rows.key(kind, name)) for kind in (DECLARATION, PROGRESS, OWNER)]
        # The cursor goes in the same transaction, so a declared hook always has one.
        gone.append(delete(rows.key(FOLLOWERS, rows.follower(name))))
        gone += [delete_range(*rows.span(kind, name)) for kind in (HISTORY, DEAD)]
        await self.store.txn([], [*gone, *also])
        await self.store.committed(self.store.revision)

    async def remove_if_idle(self, name: str) -> HookStart:
        """Removes a hook, and returns the start with which a successor misses no event.

        Raises Busy if events or dead letters wait.
        """
        newest = await self.store.barrier()
        events = self.filter(name)
        progress = self.progress(name)
        position = self.stream.cursor(rows.follower(name)) or StreamPosition(newest + 1)
        has_waiting = bool(progress.dead)
        while position.revision <= newest and not has_waiting:
            page = await self.stream.read(position, events.selection, gaps=True)
            has_waiting = any(map(events.wants, page.events))
            if page.following == position:
                break
            position = page.following
        if has_waiting:
            raise errors.Busy(
                f"events or dead letters wait for the hook {name}: replace its file with cp, "
                f"or drop them by `aspen hook remove {name}`"
            )
        # The journal would stop with its last follower. It waits for the successor as it does for a guest.
        await self.remove(name, put(GUESTS, b""))
        return HookStart(position, HookProgress(paused=progress.paused, is_restored=progress.is_restored))

    async def pause(self, name: str, paused: bool) -> None:
        await self._change(
            name, lambda progress: replace(progress, paused=paused, is_refused=False, is_restored=False)
        )

    async def replay(self, name: str, revision: int) -> None:
        """Moves a hook's cursor back or ahead to `revision`. Raises Compacted or FutureRevision if that is
        out of range.
        """
        newest = await self.store.barrier()
        if revision > newest + 1:
            raise errors.FutureRevision(f"revision {revision} is in the future: the newest is {newest}")
        selection = declaration.parse(self.text(name)).selection
        await self.stream.read(StreamPosition(revision), selection, gaps=False)  # raises Compacted
        await self._change(
            name,
            lambda progress: replace(progress, replays=progress.replays + 1, failing=""),
            cursor=StreamPosition(revision),
        )

    async def redrive(self, name: str) -> int:
        """Schedules all of a hook's dead letters for another delivery. Returns their number."""
        before = await self._change(
            name, lambda progress: replace(progress, redrive_to=progress.attempts), stops=False
        )
        return before.dead

    async def discard(self, name: str) -> int:
        """Deletes all of a hook's dead letters. Returns their number."""
        await self.store.barrier()
        stops = self.due_letter(name) is not None  # else the running handler has nothing to do with them

        def emptied(progress: HookProgress) -> HookProgress:
            return replace(progress, dead=0, failing="" if stops else progress.failing)

        before = await self._change(name, emptied, [delete_range(*rows.span(DEAD, name))], stops=stops)
        return before.dead

    async def _change(
        self,
        name: str,
        change: Callable[[HookProgress], HookProgress],
        more: Sequence[Operation] = (),
        *,
        cursor: StreamPosition | None = None,
        stops: bool = True,
    ) -> HookProgress:
        """Commits `change` to a hook's progress, together with `more`. Returns the progress before the
        change.

        With `stops` it also rewrites the owner row, which stops the running handler.
        """
        await self.store.barrier()
        progress_key = rows.key(PROGRESS, name)
        owner_key = rows.key(OWNER, name)
        retry = Retry(f"the hook {name} keeps changing: try again", error=errors.Busy)
        while retry.attempt():
            before = self.progress(name)
            owner = self.store.get(owner_key)
            same = [rows.unchanged(owner_key, owner), rows.unchanged(progress_key, self.row(PROGRESS, name))]
            stop = [put(owner_key, owner.value)] if owner else []
            writes = [put(progress_key, change(before).encode()), *more, *(stop if stops else ())]
            if cursor is None:
                done = (await self.store.txn(same, writes)).succeeded
            else:
                done = await self.stream.acknowledge(rows.follower(name), cursor, same, writes)
            if done:
                await self.store.committed(self.store.revision)
                return before
            # The running handler was faster. It is stopped, or with a backlog it could win every round.
            await self.store.txn(same[:1], stop)
