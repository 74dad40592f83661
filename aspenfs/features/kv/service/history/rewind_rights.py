"""Decides whether a local user may carry out a plan of `rewind_plan.py`.

The user must have been able to read each changed name at all times since, so that a rollback shows them no
value that they could not have copied. And they must be able to make each change by hand, so that it gives
nobody a file or a right that they could not give. Nothing is narrowed: a name comes back exactly, or the
whole rollback is refused. The owner of a file counts as having all rights to it, which chmod(2) would give.

Unlike `tree/rights.py`, this takes the past of folders from the history, so it is the same after a restart.
"""

import os
import shlex
import stat
from collections.abc import Collection, Iterable, Sequence
from typing import Final

from aspenfs import errors
from aspenfs.features.access.core.decision import Decision
from aspenfs.features.access.core.policies import copy_names
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.kv.service.history.rewind_plan import Reset, RewindPlan, folders_above
from aspenfs.features.kv.service.history.timeline import Step, Timeline, is_folder, is_in, name_of
from aspenfs.features.kv.tree.attributes import CREATOR, MAKER, directory_ownership, file_ownership
from aspenfs.features.kv.tree.rights import KeyRights, UserAccess, directories_of
from aspenfs.host.local_user import LocalUser, Ownership
from aspenfs.state_machine.history.endings import ELSEWHERE
from aspenfs.state_machine.history.history import lasting
from aspenfs.state_machine.keys import FOLDERS, KEYS
from aspenfs.state_machine.types import NO_ATTRIBUTES, Record, prefix_end
from aspenfs.vfs.values.paths import levels

_HIDDEN: Final = "a name that is hidden from you has changed in it"
_UNREADABLE: Final = "you could not read it at all times since"
_WITHDRAWN: Final = "its value was moved to a place where you cannot read it"
_NOT_BY_HAND: Final = "you could not make that change by hand"
_RENAMES_MAX: Final = 64  # through which a value is followed
_PAGE_ROWS: Final = 16  # of a folder that are read at once


def require_path(rights: KeyRights, user: LocalUser, name: bytes) -> None:
    """Raises AccessDenied unless the user may use the path of a rollback now. This reads no history."""
    access = UserAccess(rights, user)
    access.by_policy(name, SecretsOperation.READ).require()
    if rights.view.is_read_only:
        raise access.denied("roll back", name)
    if not access.may_find(name.removesuffix(b"/")):
        raise errors.AccessDenied(f"{access.denied('roll back', name)}{_remedy(rights, user, name)}")
    if not rights.view.shows_owners:
        raise errors.AccessDenied("--before needs root on a mount with uid=, gid= or umask=")


def _remedy(rights: KeyRights, user: LocalUser, name: bytes) -> str:
    """Returns the end of a message that names the chmod, if the path's first closed folder is the user's."""
    for prefix in directories_of(name.removesuffix(b"/") + b"/"):
        ownership = rights.ownership(rights.space.marker(prefix))
        if not rights.view.allows(user, os.X_OK, ownership):
            if ownership.uid != user.uid or not rights.view.shows_owners:
                return ""
            path = os.fsdecode(b"/".join([b"kv", *(level.name for level in levels(prefix))]))
            return (
                f": your own folder is closed to you. In the mount, run `chmod u+x {shlex.quote(path)}` first"
            )
    return ""


class RewindRights:
    """Judges the plans of one user's rollback, which all have the same `timeline`."""

    def __init__(self, rights: KeyRights, user: LocalUser, timeline: Timeline) -> None:
        self._rights = rights
        self._space = rights.space
        self._store = rights.space.store
        self._user = user
        self._timeline = timeline
        self._verdicts: dict[bytes, bool] = {}  # caches `_was_always_open` by row, for one plan

    async def require_past_of(self, kept: Iterable[bytes]) -> None:
        """Raises AccessDenied unless the user could reach the path and the `kept` names at all times since.

        Otherwise the error for a name that has never existed would tell which names a closed folder had.
        """
        path = self._timeline.name.removesuffix(b"/")
        folders = folders_above(KEYS + path)
        for name in kept:
            key = name.removesuffix(b"/")
            folders |= folders_above(KEYS + key) - {FOLDERS + key + b"/"}
        for folder in folders:
            if not await self._has_always_allowed(os.X_OK, folder):
                raise errors.AccessDenied(
                    "this rollback needs root: a folder on the path was closed to you during that period"
                )

    async def with_readable_past(self, steps: Iterable[Step]) -> list[Step]:
        """Leaves out the steps that have replaced a value which the user could not read.

        The search for a burst compares those values, so its result could confirm a guess.
        """
        readable_steps = []
        for step in steps:
            await self._timeline.pace()
            state = self._timeline.before(step.row, step.revision)
            if state is None or self._may(os.R_OK, self._ownership(step.row, state)):
                readable_steps.append(step)
        return readable_steps

    async def refusals(self, plan: RewindPlan) -> dict[bytes, str]:
        """Returns why rows need root, and removes the plan's remarks on rows that the user may not read.

        Raises AccessDenied if a policy denies a change.
        """
        self._verdicts.clear()
        refusals = {}
        for row in sorted(plan.changed_rows | plan.resets.keys() | plan.objections.keys()):
            await self._timeline.pace()
            # Whether the plan resets a key depends on its old value, and a writer could try guesses at that.
            is_involved = row in plan.resets or row in plan.objections or self._is_write_only(row)
            if not is_involved:
                if row in plan.staying and not await self._was_always_readable(row):
                    del plan.staying[row]
            elif not await self._was_always_listed(row):
                refusals[KEYS + self._timeline.name] = _HIDDEN
            elif not await self._was_always_open(row):
                refusals[row] = _UNREADABLE
            elif row in plan.resets and (reason := await self._refusal_of(plan.resets[row], plan)):
                refusals[row] = reason
        return refusals

    async def still_hold(self, plan: RewindPlan, batch: Sequence[Reset], written: Collection[int]) -> bool:
        """Whether the verdicts on a batch hold now. Its transaction compares only the batch's own rows.

        `written` has the revisions of the rollback's earlier transactions.
        """
        for reset in batch:
            if _deletes_folder(reset) and not await self._is_emptied(reset.row, plan):
                return False
        await self._timeline.catch_up()
        # No folder above the batch may have changed since the plan, other than by this rollback.
        folders = {folder for reset in batch for folder in folders_above(reset.row)}
        for folder in folders:
            for step in reversed(self._timeline.steps_of(folder)):
                if step.revision <= plan.revision:
                    break
                if step.revision not in written:
                    return False
        return True

    async def _refusal_of(self, reset: Reset, plan: RewindPlan) -> str:
        """Returns why the user may not make a reset, or "". Raises AccessDenied if a policy denies it."""
        restores_value = reset.then is not None and not is_folder(reset.row)
        if restores_value and not await self._is_readable_where_it_went(reset.row, reset.revision - 1):
            return _WITHDRAWN
        if reset.deletes_name:
            operation = SecretsOperation.DELETE
        else:
            operation = SecretsOperation.UPDATE if self._exists(reset) else SecretsOperation.CREATE
        self._by_policy(name_of(reset.row), operation).require()
        return "" if await self._is_possible_by_hand(reset, plan) else _NOT_BY_HAND

    # --- rights to one state of a row ---

    def _ownership(self, row: bytes, state: Record | None) -> Ownership:
        """Returns the mode and owner of a row's state. A folder without a marker is the daemon's user's."""
        ownership = directory_ownership if is_folder(row) else file_ownership
        return ownership(state.attributes if state else NO_ATTRIBUTES, self._space.uid, self._space.gid)

    def _may(self, wanted: int, ownership: Ownership) -> bool:
        return ownership.uid == self._user.uid or self._user.may(wanted, *ownership)

    def _by_policy(self, name: bytes, operation: SecretsOperation) -> Decision:
        return UserAccess(self._rights, self._user).by_policy(name, operation)

    def _is_write_only(self, row: bytes) -> bool:
        record = None if is_folder(row) else self._space.head(row)
        if record is None:
            return False
        ownership = self._ownership(row, record)
        return self._may(os.W_OK, ownership) and not self._may(os.R_OK, ownership)

    # --- reading ---

    async def _was_always_readable(self, row: bytes) -> bool:
        return await self._was_always_listed(row) and await self._was_always_open(row)

    async def _was_always_listed(self, row: bytes) -> bool:
        """Whether the user could find a name at all times since, and no policy hides it."""
        is_inside = is_in(self._timeline.name, row)
        if is_inside and not self._by_policy(name_of(row), SecretsOperation.READ).is_allowed:
            return False
        for folder in folders_above(row) - {row}:
            if not await self._was_always_open(folder):
                return False
        return True

    async def _was_always_open(self, row: bytes) -> bool:
        """Whether the user could always read a key, list a folder, or pass a folder above the path."""
        if row not in self._verdicts:
            if not is_folder(row):
                wanted = os.R_OK
            elif is_in(self._timeline.name, row):
                wanted = os.R_OK | os.X_OK
            else:
                wanted = os.X_OK
            self._verdicts[row] = await self._has_always_allowed(wanted, row)
        return self._verdicts[row]

    async def _has_always_allowed(self, wanted: int, row: bytes) -> bool:
        """Whether each state of a row in the timeline, and its present one, gives the user these rights."""
        timeline = self._timeline
        for step in timeline.steps_of(row):  # that list also gets the steps that are made meanwhile
            await timeline.pace()
            state = timeline.before(row, step.revision)
            if state is not None and not self._may(wanted, self._ownership(row, state)):
                return False
        state = self._store.get(row)
        return state is None or self._may(wanted, self._ownership(row, state))

    async def _is_readable_where_it_went(self, row: bytes, revision: int) -> bool:
        """Follows the file that a key had at a revision through its renames.

        Moving a value to a closed place withdraws it. Closing a key also withdraws its deleted backups.
        """
        for _ in range(_RENAMES_MAX):
            await self._timeline.pace()
            departure = self._store.departure(row, revision)
            if departure is None:
                return True
            _, ending = departure
            target = ending.moved_to or self._original_of(row)
            if not target:
                return True
            if target == ELSEWHERE:
                return False
            if not is_in(self._timeline.name, target):
                # The timeline lacks that place, so the rule of watches applies.
                return UserAccess(self._rights, self._user).may_read_destination(name_of(row), revision)
            if not await self._was_always_readable(target):
                return False
            row = target
            revision = ending.revision
        return False

    def _original_of(self, row: bytes) -> bytes:
        """Returns the key of which this one is named as an editor's copy, or nothing."""
        originals = [path.encode("latin-1") for path in copy_names.originals(row.decode("latin-1"))]
        return max(originals, key=lambda original: self._space.head(original) is not None, default=b"")

    # --- writing ---

    def _exists(self, reset: Reset) -> bool:
        return self._space.is_stored(name_of(reset.row)) if is_folder(reset.row) else reset.now is not None

    async def _is_possible_by_hand(self, reset: Reset, plan: RewindPlan) -> bool:
        if reset.deletes_name:
            is_empty = not is_folder(reset.row) or await self._is_emptied(reset.row, plan)
            return is_empty and self._may_remove(reset, plan)
        if not self._exists(reset):
            return self._may_create(reset, plan)
        if self._may_change_in_place(reset):
            return True
        return not is_folder(reset.row) and self._may_remove(reset, plan) and self._may_create(reset, plan)

    def _may_change_in_place(self, reset: Reset) -> bool:
        """Whether write(2), chmod(2), chgrp(1) and setxattr(2) are enough."""
        row, _, present_row, former_row, _ = reset
        if present_row is None or former_row is None:
            return False
        present = self._ownership(row, present_row)
        former = self._ownership(row, former_row)
        if stat.S_ISLNK(present.mode) or stat.S_ISLNK(former.mode):
            return False
        if not is_folder(row) and lasting(present_row) == lasting(former_row):
            return self._may(os.W_OK, present)
        is_own = present.uid == former.uid == self._user.uid and _makers(present_row) == _makers(former_row)
        # chmod(2) drops the set-group-ID bit for a user outside the group.
        adds_setgid = former.mode & ~present.mode & stat.S_ISGID
        keeps_group = former.gid == present.gid and not adds_setgid
        return is_own and (former.gid in self._user.groups or keeps_group)

    def _may_remove(self, reset: Reset, plan: RewindPlan) -> bool:
        own_folder = _folder_named_like(reset.row)
        is_in_own_folder = not is_folder(reset.row) and self._space.is_stored(name_of(own_folder))
        parent = self._parent(own_folder if is_in_own_folder else _folder_of(reset.row), plan)
        present = self._ownership(reset.row, reset.now)
        passes_sticky_bit = self._user.passes_sticky_bit(parent.mode, parent.uid, present.uid)
        return passes_sticky_bit and self._may(os.W_OK | os.X_OK, parent)

    def _may_create(self, reset: Reset, plan: RewindPlan) -> bool:
        """Whether the user could create a name in its folder, with the owner and group that it had."""
        row, _, _, former_row, _ = reset
        folder = _folder_of(row)
        if is_folder(row):
            namesake = KEYS + name_of(row).removesuffix(b"/")
            if self._space.head(namesake) is not None and namesake not in plan.resets:
                return False  # that key would lie inside the folder, whose owner could then remove it
        elif self._remains(_folder_named_like(row), plan):
            folder = _folder_named_like(row)
        if not self._remains(folder, plan):
            return False  # it would come back without a marker, and so as the daemon's user's
        parent = self._parent(folder, plan)
        former = self._ownership(row, former_row)
        inherits_group = parent.mode & stat.S_ISGID and parent.gid == former.gid
        is_own = former_row is not None and former.uid == self._user.uid and not any(_makers(former_row))
        has_group = former.gid in self._user.groups or bool(inherits_group)
        return is_own and has_group and self._may(os.W_OK | os.X_OK, parent)

    def _parent(self, folder: bytes, plan: RewindPlan) -> Ownership:
        """Returns a folder's rights now, or those with which it comes back. That reset is judged too."""
        marker = self._store.get(folder)
        if marker is None and folder in plan.resets:
            marker = plan.resets[folder].then
        return self._ownership(folder, marker)

    def _remains(self, folder: bytes, plan: RewindPlan) -> bool:
        """Whether a folder exists after the rollback."""
        if folder in plan.resets:
            return not plan.resets[folder].deletes_name
        return self._space.is_stored(name_of(folder))

    async def _is_emptied(self, folder: bytes, plan: RewindPlan) -> bool:
        """Whether the plan leaves nothing in a folder. Without its marker, the rest would be open to all."""
        for keyspace in (KEYS, FOLDERS):
            start = keyspace + name_of(folder)
            end = prefix_end(start)
            while page := self._store.range(start, end, limit=_PAGE_ROWS, keys_only=True):
                if not all(row in plan.resets and plan.resets[row].deletes_name for row, _ in page):
                    return False
                last_row, _ = page[-1]
                start = last_row + b"\0"
                await self._timeline.pace()
        return True


def _deletes_folder(reset: Reset) -> bool:
    return reset.deletes_name and is_folder(reset.row)


def _makers(record: Record) -> tuple[str, ...]:
    """Returns the attributes that give rights to the user of a client, or of secrets/keys/."""
    return tuple(str(record.attributes.get(name, "")) for name in (MAKER, CREATOR))


def _folder_named_like(row: bytes) -> bytes:
    """Returns the folder with a key's name. If both exist, the key lies inside that folder."""
    return FOLDERS + name_of(row) + b"/"


def _folder_of(row: bytes) -> bytes:
    """Returns the folder in which a key or a folder lies."""
    return max(folders_above(row) - {row, _folder_named_like(row)}, key=len, default=FOLDERS)
