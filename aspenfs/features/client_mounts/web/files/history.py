"""Reads the history of a share's files through its `.snapshots`, and records the present before a change.

A week has 10,000 moments. So a search goes back from one change of a path to the one before by bisection, and
ends a page after a bounded amount of work. Here a moment is the second in its name.
"""

from collections.abc import AsyncIterator
from contextlib import suppress
from datetime import UTC, datetime
from itertools import pairwise
from typing import Final, NamedTuple

import trio

from aspenfs import errors
from aspenfs.features.client_mounts.web.files.mount import Entry, Names, ShareMount

ROWS: Final = 50  # versions or deleted names on one page
SECONDS_MAX: Final = 253_402_300_799  # the last one of the year 9999
_STEPS_MAX: Final = 4_000  # a page ends after about this many lookups, and offers to search further
_NAMES_AT_ONCE: Final = 2_000
_NAMES_A_STEP: Final = 20  # listing that many names takes as long as one lookup
_RECORD_S: Final = 60.0  # the cluster grants one extra moment each ten seconds
_RETRY_S: Final = 0.5


class NoUndo(errors.Conflict):
    """A change was not made, because the history could not take it back."""


def changed_meanwhile() -> errors.Conflict:
    return errors.Conflict("this file was changed meanwhile, so nothing was done: review it")


class Former(NamedTuple):
    """What a name was at a moment, which is the last one that has it so."""

    name: bytes
    moment: int
    entry: Entry


class Position(NamedTuple):
    """Where a search goes on: at the moment at or before this second, and in a folder after this name."""

    second: int
    after: bytes = b""


class _State(NamedTuple):
    """A path at one moment. `way` has the `Entry.version` of each name on it, as far as those exist."""

    moment: int
    entry: Entry | None
    way: list[tuple[int, int, int]]

    def is_same_throughout(self, other: _State) -> bool:
        """Whether the path has certainly not changed between the two moments."""
        if len(self.way) != len(other.way):
            return False
        are_same = [mine == theirs for mine, theirs in zip(self.way, other.way, strict=True)]
        # A folder that was moved away and back has changed, and so has the one above it.
        has_stayed = all(above or folder for above, folder in pairwise(are_same))
        # While the path is absent, only the nearest folder above it shows that it may have come and gone.
        return has_stayed and all(are_same[-1:])


def _name_of(moment: int) -> bytes:
    return f"~{datetime.fromtimestamp(moment, UTC):%Y-%m-%dT%H%M%SZ}".encode()


class PathHistory:
    """The history of one path. Its methods raise NotSupported while the history of files is off."""

    def __init__(self, mount: ShareMount, names: Names) -> None:
        self._mount = mount
        self._names = names
        self._states: dict[int, _State] = {}  # by moment, each one that this request has examined
        self._steps = 0

    # --- closed folders ---

    # What a folder had while it was closed to the share counts as absent, as for `aspen files history`.
    # Root's `cp -a` closes each folder that it fills, and that must not hide the other moments.

    async def _child(self, folder: Entry | None, name: bytes) -> Entry | None:
        with suppress(errors.AccessDenied):
            return await self._mount.child(folder, name)
        return None

    async def _names_after(self, folder: Entry, after: bytes) -> list[bytes]:
        with suppress(errors.AccessDenied):
            names = await self._mount.names(folder, after, _NAMES_AT_ONCE)
            if names:  # a folder of mode 644 lists its names, but is closed too
                await self._mount.child(folder, names[0])
            return names
        return []

    # --- moments ---

    async def _follow(self, link: bytes) -> int | None:
        """Returns the moment that a name in .snapshots stands for, or None if the share has none such."""
        self._steps += 1
        if (entry := await self._mount.child(await self._mount.snapshots(), link)) is None:
            return None
        name = await self._mount.call("readlink", entry.reference) if entry.is_link else link
        return int(datetime.fromisoformat(name.decode().removeprefix("~")).timestamp())

    async def _state_at(self, second: int) -> _State | None:
        """Returns the path at the latest moment at or before a second."""
        await trio.lowlevel.checkpoint()
        moment = await self._follow(_name_of(second))
        return None if moment is None else await self._state(moment)

    async def _state(self, moment: int) -> _State:
        if moment not in self._states:
            entry: Entry | None = await self._mount.snapshots()
            way = list[Entry]()
            for name in (_name_of(moment), *self._mount.export.paths[0].path.split(b"/"), *self._names):
                self._steps += 1
                if (entry := await self._child(entry, name)) is None:
                    break
                way.append(entry)
            self._states[moment] = _State(moment, entry, [step.version for step in way[1:]])
        return self._states[moment]

    async def _before_change(self, state: _State) -> _State | None:
        """Returns the latest earlier state that may differ from this one."""
        oldest = await self._follow(b"~oldest")
        if oldest is None or oldest >= state.moment:
            return None
        different = await self._state(oldest)
        if different.is_same_throughout(state):
            return None
        low_s = oldest  # up to this second, `different` is the latest moment
        high_s = state.moment
        while high_s - low_s > 1:
            middle_s = (low_s + high_s) // 2
            middle = await self._state_at(middle_s)
            if middle is not None and middle.is_same_throughout(state):
                high_s = middle.moment
            else:
                low_s = middle_s
                different = middle or different  # a cut of the history has left a gap
        return different

    async def _first_state(self, start: Position | None) -> _State | None:
        if start is not None:
            return await self._state_at(start.second)
        newest = await self._follow(b"~latest")
        return None if newest is None else await self._state(newest)

    # --- searching ---

    async def at(self, moment: int) -> Entry:
        """Returns the file that the path had at a moment. Raises NotFound."""
        entry = (await self._state(min(moment, SECONDS_MAX))).entry
        if entry is None or not entry.is_file:
            raise errors.NotFound("the history does not have this version, or no longer")
        return entry

    async def versions(
        self, present: Entry | None, start: Position | None
    ) -> tuple[list[Former], Position | None]:
        """Returns a page of the other files that have had this path, the newest first, and where to go on."""
        versions = list[Former]()
        state = await self._first_state(start)
        later = await self._entry_after(state.moment, present) if state else None
        while state is not None:
            if len(versions) == ROWS or self._steps > _STEPS_MAX:
                return versions, Position(state.moment)
            known = [entry.version for entry in (later, present) if entry]
            if state.entry is not None and state.entry.is_file and state.entry.version not in known:
                versions.append(Former(self._names[-1], state.moment, state.entry))
            later = state.entry
            state = await self._before_change(state)
        return versions, None

    async def deleted(
        self, present: Entry | None, start: Position | None
    ) -> tuple[list[Former], Position | None]:
        """Returns a page of the names that this folder has lost, the last first, and where to go on."""
        lost_by_name = dict[bytes, Former]()
        state = await self._first_state(start)
        after = start.after if start else b""
        later = await self._entry_after(state.moment, present) if state else None
        while state is not None:
            async for name, entry in self._lost(state.entry, later, present, after):
                if len(lost_by_name) == ROWS or self._steps > _STEPS_MAX:
                    return list(lost_by_name.values()), Position(state.moment, after)
                if entry is not None and (entry.is_file or entry.is_folder):
                    lost_by_name.setdefault(name, Former(name, state.moment, entry))
                after = name
            later = state.entry
            after = b""
            state = await self._before_change(state)
            if state is not None and self._steps > _STEPS_MAX:
                return list(lost_by_name.values()), Position(state.moment)
        return list(lost_by_name.values()), None

    async def _entry_after(self, moment: int, present: Entry | None) -> Entry | None:
        """Returns what the path has at the moment that follows this one, or else what it has now."""
        history = self._mount.member.snapshots.history
        stored = history.at(moment)
        following = stored and history.first_after(stored.revision)
        next_moment = await self._follow(following.name.encode()) if following else None
        return present if next_moment is None else (await self._state(next_moment)).entry

    async def _lost(
        self, folder: Entry | None, later: Entry | None, present: Entry | None, after: bytes
    ) -> AsyncIterator[tuple[bytes, Entry | None]]:
        """Yields the names after `after` that `folder` has, and that it has neither `later` nor now.

        After each part of a large folder it yields the last name without an entry, at which a page can end.
        """
        if folder is None or not folder.is_folder or (later and later.version == folder.version):
            return
        while names := await self._names_after(folder, after):
            lost = names
            if later is not None and later.is_folder:
                remaining = await self._names_after(later, after)
                if len(remaining) == _NAMES_AT_ONCE:  # it says nothing about the names behind its last
                    names = [name for name in names if name <= remaining[-1]]
                lost = sorted(set(names).difference(remaining))
                after = names[-1] if names else remaining[-1]
            else:
                after = names[-1]
            for name in lost:
                self._steps += 1
                if await self._mount.child(present, name) is None:
                    yield name, await self._mount.child(folder, name)
            self._steps += len(names) // _NAMES_A_STEP
            yield after, None

    # --- recording ---

    async def record(self, file: Entry) -> None:
        """Makes sure that the history has this state of the file, and spares it as for a rollback's undo.

        Raises NoUndo if the history cannot have it, or the visitor could not read it there.
        """
        if not file.is_file:
            raise NoUndo("these pages bring back only regular files")
        try:
            version = await self._recorded(file)
            if version is None:
                raise changed_meanwhile()
            await self._mount.call("release", await self._mount.open(version))
        except errors.NotSupported:
            raise NoUndo("the history of files is off") from None
        except errors.NoSpace:
            raise NoUndo("the disk is too full for the history of files") from None
        except errors.AccessDenied:
            raise NoUndo("you could not read the earlier versions of this file") from None

    async def _recorded(self, file: Entry) -> Entry | None:
        """Returns the file in a moment that has its state, or None if it has changed meanwhile."""
        newest = await self._first_state(None)
        if newest is not None and newest.entry is not None and newest.entry.version == file.version:
            # Any moment comes after this name, so the newest one is spared, and none is waited for.
            known = b"~"
        else:
            known = _name_of(newest.moment) if newest else b"~"
        with trio.move_on_after(_RECORD_S):
            while True:
                with suppress(errors.WouldBlock):
                    moment = await self._follow(b"~next" + known)
                    entry = None if moment is None else (await self._state(moment)).entry
                    return entry if entry is not None and entry.version == file.version else None
                await trio.sleep(_RETRY_S)
        raise errors.Busy("nothing was done, since the history cannot record the present state: try again")
