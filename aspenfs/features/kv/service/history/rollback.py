"""Rolls a key or a folder back: chooses the value of each key, and has `rewrite.py` write it.

Each key is one transaction, which fails if the key has changed since its value was chosen. In this
file, `values` are a key's values with the newest first, and `last` is that newest one. It has an `ending` if
the key is deleted. A `Former` is the chosen value, None if the key did not exist then, or a text that says
why the value is no longer kept.

Each public method of `KeyRollback` serves one form of the command:

    run            no option, --to or --revision
    undo           --undo FIRST-LAST
    undelete_all   --deleted
    to             the button on a key's page

All of them write by `_put_back`, which checks that the caller may read the value, and then `_write`.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from itertools import takewhile
from typing import Final

import trio

from aspenfs import errors
from aspenfs.features.kv.service.history import former_values
from aspenfs.features.kv.service.history.changes import Readable
from aspenfs.features.kv.service.history.former_values import Former
from aspenfs.features.kv.service.history.rewrite import SOME_MOUNT, Rewriter
from aspenfs.features.kv.tree.attributes import is_symlink
from aspenfs.features.kv.tree.rights import UserAccess
from aspenfs.features.kv.tree.tree import KVTree
from aspenfs.host.local_user import LocalUser
from aspenfs.limits import KEY_BYTES_MAX
from aspenfs.state_machine.history.attribution import Writer, time_of_write, writer_in
from aspenfs.state_machine.history.past_values import PastValue
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.store import REVISION, Store
from aspenfs.state_machine.types import Record, prefix_end
from aspenfs.stored import rollback
from aspenfs.stored.actions import DELETED, RESTORED, SKIPPED, UNCHANGED
from aspenfs.stored.rollback import FAILED, NOT_KEPT, Deleted, Discarded, Outcome, Span
from aspenfs.stored.undo_commands import delete_key, key_command

UNREADABLE: Final = "you may not read that value"
_NO_TIME: Final = "the time of its deletion is unknown"
_LEASED: Final = "it belongs to a lease, and a rollback would outlast that"
_HIDDEN_VALUES_MAX: Final = 1_000  # of one key, that are judged in the search for its writers: some 50 ms
# These errors fail only one key, and the rollback of a folder goes on.
_OF_ONE_KEY: Final = errors.AccessDenied, errors.Conflict, errors.NotADirectory, errors.TxnTooLarge

Report = Callable[[Outcome], Awaitable[None]]
# Encloses each write, and may refuse it. It gets the key, its value or None to delete, and whether it exists.
Gate = Callable[[bytes, bytes | None, bool], AbstractAsyncContextManager[None]]


def all_values(key: bytes, values: list[PastValue]) -> list[PastValue]:
    """Lets all values pass. It is the `Readable` for a caller whose rights are checked elsewhere."""
    return values


def no_gate(key: bytes, value: bytes | None, exists: bool) -> AbstractAsyncContextManager[None]:
    """Lets all writes pass. It is the `Gate` for a caller whose rights are checked elsewhere."""
    return nullcontext()


def value_at(store: Store, key: bytes, revision: int) -> Former:
    """Returns the value that a rollback to a revision would choose. Raises FutureRevision."""
    former = former_values.at_revision(store, key, _known_values(store, key), revision)
    return former_values.ERASED if isinstance(former, PastValue) and former.is_erased else former


def _known_values(store: Store, key: bytes) -> list[PastValue]:
    """Returns all that a key is known to have held, including what it was created with."""
    values = store.past_values(KEYS + key, whole=True, with_erased=True)
    return [known for value in values for known in (value, value.start) if known]


class KeyRollback:
    """One rollback of the key or folder `name`, to the former value, the time `to_ns` or `revision`.

    It has the rights of `user`, or root's for None, and reports no key that the user could not find,
    except those that they have deleted.
    `readable` and `gate` narrow those rights to a token's. They have no defaults, so that a caller cannot
    forget them and so give a token the rights of root.
    """

    def __init__(
        self,
        tree: KVTree,
        name: bytes,
        user: LocalUser | None,
        *,
        readable: Readable,
        gate: Gate,
        to_ns: int | None = None,
        is_dry_run: bool = False,
        revision: int | None = None,
        mountpoint: Callable[[], bytes] = lambda: SOME_MOUNT,
    ) -> None:
        if not 0 < len(name) <= KEY_BYTES_MAX:
            raise errors.InvalidArgument(
                f"the name of the key or folder must be 1 to {KEY_BYTES_MAX} bytes long"
            )
        self._store = tree.space.store
        self._rights = tree.directory_rights
        self._name = name
        self._folder = name.removesuffix(b"/") + b"/"
        self._user = user
        self._readable = readable
        self._gate = gate
        self._to_ns = to_ns
        self._revision = revision
        self._has_target = to_ns is not None or revision is not None
        self._rewriter = Rewriter(tree.directory_rights, user, is_dry_run=is_dry_run, mountpoint=mountpoint)

    async def run(self, report: Report) -> None:
        """Performs the rollback, and reports each key when it is done.

        Raises NotFound, AccessDenied, InvalidArgument, or an error of the store. What was reported until then
        stays.
        """
        await self._store.barrier(REVISION)
        if self._is_one_key():
            outcome = await self._roll_key_back(self._name)
            await report(outcome or Outcome(self._name, SKIPPED, "it did not exist at that time"))
        elif self._has_target:
            async for key, last in self._keys():
                if last.ending and rollback.is_scratch(key):
                    continue  # an editor's deleted file stays deleted
                if outcome := await self._roll_key_back(key):
                    await report(outcome)
        else:
            await self._undo_last_removal(report)

    async def undo(self, change: Span, report: Report) -> None:
        """Undoes what a span of revisions has done to the key, or its deletions in the folder.

        It writes nothing if one of those keys has another value by now, so it discards no later change.
        Raises like `run`.
        """
        if not 0 < change.first <= change.last:
            raise errors.InvalidArgument("the first revision must be at least 1, and not after the last")
        await self._store.barrier(REVISION)
        if self._is_one_key():
            return await report(await self._undo_key(self._name, change))
        removed = [key async for key, _ in self._keys() if self._removed_value(key, change)]
        has_later_change = False
        for key in removed:
            await trio.lowlevel.checkpoint()
            if self._differs_from(key, change.last):
                has_later_change = True
                await report(Outcome(key, FAILED, rollback.CHANGED_LATER))
        if has_later_change:
            return None
        for key in removed:
            await trio.lowlevel.checkpoint()
            values = self._values(key)
            value = self._removed_value(key, change)
            if value is None or self._differs_from(key, change.last):
                await report(Outcome(key, FAILED, rollback.CHANGED_MEANWHILE))
            elif values[0].ending:  # otherwise it was created again within the change, as by an editor
                await report(await self._put_back(key, values, value))

    async def undelete_all(self, report: Report) -> None:
        """Restores each deleted key of the folder, except renamed ones and editors'. Raises like `run`."""
        await self._store.barrier(REVISION)
        async for key, last in self._keys():
            is_editors = rollback.is_scratch(key) or rollback.is_probe(key)
            if last.ending and not last.ending.moved_to and not is_editors:
                await report(await self._undelete_key(key, last.ended))

    async def to(self, revision: int, seen: int) -> Outcome:
        """Writes the key's value of `revision`, if the key still has the revision `seen`; 0 means absent."""
        key = self._name
        values = self._values(key)
        value = next((past for past in values if past.record.mod_revision == revision), None)
        present = self._store.get(KEYS + key)
        if value is None or seen != (present.mod_revision if present else 0):
            return Outcome(key, FAILED, rollback.CHANGED_MEANWHILE)
        return await self._put_back_and_list_writers(key, values, value)

    def _is_one_key(self) -> bool:
        """Whether the name is taken as a key: it has no final slash, and the user can find such a key."""
        return self._name != self._folder and self._last_value(self._name) is not None

    def _values(self, key: bytes) -> list[PastValue]:
        return _known_values(self._store, key)

    def _last_values(self, key: bytes) -> list[PastValue]:
        return self._store.past_values(KEYS + key, with_erased=True)

    def _last_value(self, key: bytes) -> PastValue | None:
        """Returns a key's present or last value, if the user may read that."""
        values = self._last_values(key)
        return values[0] if values and self._may_read(key, values[0], values[0]) else None

    def _removed_by_user(self, key: bytes) -> PastValue | None:
        """Returns a key's last value if the user has deleted it, even one that they may not read.

        `rm -r` needs no right to read. The user knows that name, and must learn that it does not return.
        """
        last = next(iter(self._last_values(key)), None)
        if self._user is None or last is None or last.ending is None or last.ending.moved_to:
            return None
        remover = writer_in(last.ending.by)
        is_own = remover is not None and remover.uid == self._user.uid and not remover.client
        return last if is_own else None

    def _may_read(self, key: bytes, last: PastValue, value: PastValue) -> bool:
        """Whether the caller may read `value` of a key whose present or last value is `last`."""
        if not self._readable(key, [value]):
            return False
        if self._user is None:
            return True
        is_named = key == self._name
        listed_range = None if is_named else (self._folder, prefix_end(self._folder))
        judge = UserAccess(self._rights, self._user, listed_range)
        return value in judge.readable_values(key, [last, value], is_named=is_named)

    async def _keys(self) -> AsyncIterator[tuple[bytes, PastValue]]:
        """Yields the present and former keys of the folder with their last values, except leased ones.

        Raises NotFound if there is none.
        """
        is_found = False
        start = KEYS + self._folder
        end = prefix_end(start)
        while True:
            await trio.lowlevel.checkpoint()
            row = self._first_row(start, end)
            if row is None:
                break
            start = row + b"\0"
            key = row[len(KEYS) :]
            last = self._last_value(key) or self._removed_by_user(key)
            if last and not last.record.lease:
                is_found = True
                yield key, last
        if not is_found:
            raise errors.NotFound(
                f"{_text(self._name)}: no such key or folder, or its history has no value that you may read"
            )

    def _first_row(self, start: bytes, end: bytes) -> bytes | None:
        """Returns the first key of the store in a range that exists or has a history."""
        with_history = self._store.first_with_history(start, end)
        if with_history == start:
            return with_history
        present = self._store.range(start, with_history or end, limit=1, keys_only=True)
        return present[0][0] if present else with_history  # the key of the first row

    def _ended_ns(self, value: PastValue) -> int:
        return value.ending.time_ns if value.ending else 0

    async def _undo_last_removal(self, report: Report) -> None:
        """Undoes the last `rm -r` of the folder. Raises if the folder still has a key."""
        deleted = []
        async for key, last in self._keys():
            if last.ending is None:
                raise rollback.not_removed(_text(self._folder))
            deleted.append(
                Deleted(
                    deleted=last.ended,
                    written=last.record.mod_revision,
                    time_ns=self._ended_ns(last),
                    name=key,
                )
            )
        removed = rollback.last_removal(deleted)
        for deletion in deleted:
            await trio.lowlevel.checkpoint()
            if outcome := await self._undo_removal_of_key(deletion, is_last=deletion.name in removed):
                await report(outcome)

    async def _undo_removal_of_key(self, deletion: Deleted, *, is_last: bool) -> Outcome | None:
        """Restores one deleted key if it `is_last`, that is, went with the last removal of its folder."""
        key = deletion.name
        values = self._last_values(key)
        ending = values[0].ending if values else None
        if ending is None or ending.revision != deletion.deleted:
            return Outcome(key, FAILED, rollback.CHANGED_MEANWHILE)
        if ending.moved_to:
            why = self._describe_move(ending.moved_to[len(KEYS) :], values[0])
            return Outcome(key, SKIPPED, why) if is_last else None
        if rollback.is_scratch(key):
            return None
        if not is_last:
            return rollback.deleted_earlier(key, key_command("--deleted", self._folder))
        return await self._put_back_and_list_writers(key, values, values[0])

    def _describe_move(self, target: bytes, value: PastValue) -> str:
        if not target:
            return "mv has taken it to another tree"
        return f"it was renamed to {_text(target)}" if self._readable(target, [value]) else "it was renamed"

    def _removed_value(self, key: bytes, change: Span) -> PastValue | None:
        """Returns the value that a change has deleted, unless that was a temporary file or an editor's."""
        if rollback.is_scratch(key):
            return None
        for value in self._values(key):
            is_older = value.record.create_revision < change.first
            if is_older and value.ending and value.ending.is_deletion and change.covers(value.ended):
                return value
        return None

    async def _undelete_key(self, key: bytes, deleted: int) -> Outcome:
        values = self._last_values(key)
        if not values or values[0].ended != deleted:
            return Outcome(key, FAILED, rollback.CHANGED_MEANWHILE)
        return await self._put_back_and_list_writers(key, values, values[0])

    def _differs_from(self, key: bytes, revision: int) -> bool:
        """Whether a key may have another value than at that revision. An undone change does not count."""
        values = self._values(key)
        if not values:
            return True
        last = values[0]
        if _last_change(last) <= revision:
            return False
        former = former_values.at_revision(self._store, key, values, revision)
        if last.ending:
            return former is not None
        # The answer must not confirm a guess at a value that the user may not read.
        if not isinstance(former, PastValue) or not self._may_read(key, last, former):
            return True
        return not _has_same_content(former.record, last.record)

    async def _undo_key(self, key: bytes, change: Span) -> Outcome:
        values = self._values(key)
        last = values[0]
        if self._differs_from(key, change.last):
            return Outcome(key, FAILED, rollback.CHANGED_LATER)
        if _last_change(last) < change.first:
            return Outcome(key, FAILED, rollback.NO_SUCH_CHANGE)
        former = former_values.at_revision(self._store, key, values, change.first - 1)
        if former is not None:
            return await self._put_back(key, values, former)
        # The change has created the key, so its undo is a deletion.
        if last.ending:
            return Outcome(key, UNCHANGED)
        if last.record.lease:
            return Outcome(key, FAILED, _LEASED)
        try:
            async with self._gate(key, None, True):
                revision = await self._rewriter.delete(key, last.record)
        except _OF_ONE_KEY as error:
            return Outcome(key, FAILED, str(error))
        return Outcome(key, DELETED, "it did not exist before that change", written=revision)

    async def _roll_key_back(self, key: bytes) -> Outcome | None:
        """Rolls one key back. Returns None if it neither exists nor existed at the target."""
        values = self._values(key) if self._has_target else self._last_values(key)
        last = values[0]
        exists = not last.ending
        former = self._former(key, values)
        if former is None:
            return Outcome(key, SKIPPED, rollback.CREATED_LATER) if exists else None
        # A second rollback after `rm` would write the same bytes again, so it says how to go further back.
        is_repeated = not self._has_target and exists and last.has_returned
        if is_repeated and isinstance(former, PastValue) and self._may_read(key, last, former):
            advice = f"to go further back, give --revision {former.record.mod_revision}"
            return Outcome(key, FAILED, f"its deletion is undone already; {advice}")
        return await self._put_back_and_list_writers(key, values, former)

    def _former(self, key: bytes, values: list[PastValue]) -> Former:
        """Chooses the value to go back to: by revision, by time, or else the newest one that has ended."""
        if self._revision is not None:
            return former_values.at_revision(self._store, key, values, self._revision)
        if self._to_ns is not None:
            return former_values.at_time(values, self._to_ns, self._ended_ns)
        return next((value for value in values if value.ending), rollback.NO_FORMER)

    async def _put_back_and_list_writers(
        self, key: bytes, values: list[PastValue], former: PastValue | str
    ) -> Outcome:
        """Like `_put_back`, and names the other writers whose later changes that replaces."""
        outcome = await self._put_back(key, values, former)
        if isinstance(former, str) or outcome.action != RESTORED:
            return outcome
        return outcome._replace(discarded=self._discarded(key, values, former.record))

    async def _put_back(self, key: bytes, values: list[PastValue], former: PastValue | str) -> Outcome:
        """Writes a former value if the user may read it. A text in its place says why it is not kept."""
        if isinstance(former, str):
            return Outcome(key, NOT_KEPT, former)
        last = values[0]
        if not self._may_read(key, last, former):
            return Outcome(key, FAILED, UNREADABLE)
        if former.is_erased:
            return Outcome(key, NOT_KEPT, former_values.ERASED)
        # A value's `start` is what the key was created with, before its writer had finished.
        is_first_step = any(former is value.start for value in values)
        if former.record.value and is_first_step:
            return Outcome(key, NOT_KEPT, former_values.UNFINISHED)
        return await self._write(key, former, None if last.ending else last.record)

    def _discarded(self, key: bytes, values: list[PastValue], restored: Record) -> list[Discarded]:
        """Returns each other writer's last change after a value, of those that the caller may see."""
        last = values[0]
        commands: dict[Writer | None, str] = {}  # the command that brings back each writer's change
        if last.ending:
            commands[writer_in(last.ending.by)] = delete_key(key)
        hidden_count = 0
        for value in takewhile(lambda value: value.record.mod_revision > restored.mod_revision, values):
            writer = writer_in(value.stamp(KEYS + key))
            if writer in commands or _has_same_content(value.record, restored):
                continue
            if self._may_read(key, last, value):
                commands[writer] = key_command(f"--revision {value.record.mod_revision}", key)
                continue
            hidden_count += 1
            if hidden_count == _HIDDEN_VALUES_MAX:
                break
        caller = self._store.current_writer()
        return [
            Discarded(writer=writer.label, command=command)
            for writer, command in commands.items()
            if writer and writer != caller
        ]

    async def _write(self, key: bytes, value: PastValue, present: Record | None) -> Outcome:
        """Writes a former value over the record `present`, which is None for a deleted key."""
        record = value.record
        is_in_folder = key != self._name
        if present is not None and _has_same_content(present, record):
            return Outcome(key, UNCHANGED)
        if (present or record).lease:
            return Outcome(key, FAILED, _LEASED)
        try:
            async with self._gate(key, record.value, present is not None):
                revision, notes, reopen = await self._rewriter.write(key, value, present)
        except _OF_ONE_KEY as error:
            finish = key_command(f"--revision {record.mod_revision}", key)
            if isinstance(error, errors.AccessDenied):
                finish = f"sudo {finish}" if self._user else ""  # sudo does not help against a policy
            return Outcome(key, FAILED, str(error), finish=finish if is_in_folder else "")
        was_chosen_by_time = self._to_ns is not None or is_in_folder  # a pause ends a folder's removal
        if was_chosen_by_time and not self._ended_ns(value):
            notes.append(_NO_TIME)
        written_ns = time_of_write(value.stamp(KEYS + key), value.since_ns)
        return Outcome(
            key,
            RESTORED,
            "; ".join(notes),
            source=record.mod_revision,
            source_ns=written_ns,
            written=revision,
            reopen=reopen,
        )


def _has_same_content(one: Record, other: Record) -> bool:
    return one.value == other.value and is_symlink(one) == is_symlink(other)


def _last_change(last: PastValue) -> int:
    """Returns the revision that has last changed a key with this present or last value."""
    return last.ended or last.record.mod_revision


def _text(key: bytes) -> str:
    return key.decode(errors="backslashreplace")
