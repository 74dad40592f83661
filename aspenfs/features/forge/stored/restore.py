"""Restores a path of forge/: repositories that are missing as copies, and refs by the usual update.

- Refs are restored by `change_refs`. Before that, git packs the objects that they lack, and the pack is
  stored as that of a push is, which makes it safe beside a collection. Taking the snapshot's packs instead
  would bring back objects that were dropped on purpose, and could not be done in one transaction.
- A whole repository is a copy of its rows under a new id, since hosts keep state by id. It keeps its time of
  creation, by which later diffs and restores recognise it. Until the last transaction it has no name and
  counts as deleted, so its rows cause no events. Each transaction compares its settings and puts the time
  into them; after five minutes without one, the forge's maintenance changes the settings and removes the
  rows. The copy is private, like an import: its policy is restored only by its own path.

A *subject* is a path within a repository, such as `refs/heads/main` or `policy.toml`; it is empty for the
whole repository.
"""

import os
import shlex
from collections.abc import Awaitable, Callable, Collection, Mapping
from functools import partial
from os.path import basename, dirname
from pathlib import Path
from typing import Final

import trio

from aspenfs import errors
from aspenfs.features.forge.core import policy_file
from aspenfs.features.forge.core.branch_protection import rules_of
from aspenfs.features.forge.core.formats import OBJECT_ID
from aspenfs.features.forge.core.names import PATCHES, SUFFIX, TAGS, check_ref, check_repository
from aspenfs.features.forge.core.policy import GIT, PIJUL, ROLES
from aspenfs.features.forge.core.ports import ROOT_USER, RefChange
from aspenfs.features.forge.core.refs.ancestry import is_ancestor
from aspenfs.features.forge.core.refs.connectivity import check_complete
from aspenfs.features.forge.core.refs.update import change_refs
from aspenfs.features.forge.core.repositories import Forge
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.pijul.channels import PijulRepository
from aspenfs.features.forge.pijul.records import Channel
from aspenfs.features.forge.pijul.tree import CHANNELS
from aspenfs.features.forge.service import lfs
from aspenfs.features.forge.service.git.pack_cache import while_room_lasts
from aspenfs.features.forge.service.git.scratch import ScratchRepository
from aspenfs.features.forge.service.host import GitHost
from aspenfs.features.forge.stored.reader import KIND, old_forge
from aspenfs.features.forge.stored.repository_copy import RepositoryCopy, keeps_chunks
from aspenfs.features.forge.stored.subjects import (
    DESCRIPTION,
    HEAD,
    POLICY,
    REFS,
    ids_by_name,
    is_within,
    path_of,
    subject_of,
)
from aspenfs.stored.actions import DELETED, DIFFERS, OVERWRITTEN, RESTORED, SKIPPED, UNCHANGED
from aspenfs.stored.job import PresentRows, Restore, shown

_REFUSALS: Final = errors.NotPermitted, errors.AlreadyExists, errors.InvalidArgument, errors.Stale
_BEAT_S: Final = 0.25
_WAY_OUT: Final = (
    "restore it under another name with --to, or first lift its rule with `aspen forge set --unprotect`"
)


class RepositoriesRestore:
    """One restore. It acts as root, whom the rules of refs bind too."""

    def __init__(self, job: Restore, forge: Forge, host: GitHost) -> None:
        self._job = job
        self._report = job.report
        self._forge = forge
        self._host = host
        self._old = old_forge(forge, job.snapshot)
        self._who = ROOT_USER._replace(host=forge.host())

    async def run(self) -> None:
        job = self._job
        old_ids = await ids_by_name(job.old, self._report)
        live_ids = await ids_by_name(PresentRows(self._forge.store), self._report)
        subjects = {name: part for name in old_ids if (part := subject_of(name, job.names)) is not None}
        if job.names and not subjects:
            raise self._job.not_found(KIND)
        if any(subjects.values()):  # the path lies within one repository
            [(name, subject)] = subjects.items()
            await self._restore_part(self._old.by_id(old_ids[name]), subject, live_ids)
        else:
            await self._restore_all({name: old_ids[name] for name in subjects}, live_ids)
        await self._forge.store.committed()

    async def _change(
        self, action: str, path: bytes, change: Callable[[], Awaitable[object]], advice: str = ""
    ) -> bool:
        """Makes a change, unless this is a dry run, and reports it. Returns False if it was refused."""
        try:
            if not self._job.is_dry_run:
                await change()
        except _REFUSALS as error:
            self._job.old.check()
            is_rule = advice and isinstance(error, errors.NotPermitted)
            await self._report.note(SKIPPED, path, reason=f"{error}; {advice}" if is_rule else str(error))
            return False
        await self._report.note(action, path)
        return True

    async def _reporting(self, work: Callable[[], Awaitable[object]]) -> None:
        """Runs long work that reports nothing, and keeps the client from timing out."""

        async def beat() -> None:
            while True:
                await trio.sleep(_BEAT_S)
                await self._report.pause()

        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(beat)
                await work()
                nursery.cancel_scope.cancel()
        except ExceptionGroup as group:
            raise group.exceptions[0] from None

    # --- whole repositories ---

    async def _restore_all(self, sources: Mapping[bytes, bytes], live_ids: dict[bytes, bytes]) -> None:
        job = self._job
        forge = self._forge
        # The restored path and its destination, as names of repositories or folders. Each repository keeps
        # its place below them: with `team` and `old`, team/app becomes old/app.
        top, to = (b"/".join(names).removesuffix(SUFFIX.encode()) for names in (job.names, job.to))
        targets = {}
        for name, identity in sources.items():
            target = b"/".join(filter(None, (to, name.removeprefix(top).lstrip(b"/"))))
            targets[check_repository(os.fsdecode(target)).encode()] = identity
        if job.deletes and top not in sources:  # the path is a folder, and not one repository
            await self._rename_back(to, targets, live_ids)
        for name, identity in targets.items():
            old = self._old.by_id(identity)
            path = path_of(name)
            if name not in live_ids:
                if reason := forge.obstacle(name.decode()):
                    await self._report.note(SKIPPED, path, reason=f"{reason}: choose another name with --to")
                else:
                    await self._restore_missing(old, name)
            elif (live := forge.by_id(live_ids[name])).settings.created_ns != old.settings.created_ns:
                reason = "another repository has this name now: rename or delete that repository, or use --to"
                await self._report.note(SKIPPED, path, reason=reason)
            else:
                await self._restore_existing(old, live)

    async def _restore_existing(self, old: Repository, live: Repository) -> None:
        if live.settings.kind == PIJUL:
            await self._restore_channels(old, CHANNELS, live, CHANNELS)
        else:
            for subject in (REFS, HEAD):  # HEAD last, since a new branch may become the default one
                await self._restore_refs(old, subject, live, subject)
        await self._restore_setting(old, live, DESCRIPTION, self._job.overwrites)
        await self._restore_setting(old, live, POLICY, overwrites=False)

    async def _restore_missing(self, old: Repository, name: bytes) -> None:
        copy = RepositoryCopy(self._job, self._forge, old)
        is_back = await self._change(RESTORED, path_of(name), partial(copy.run, name.decode()))
        had_roles = any(getattr(old.settings, role) for role in ROLES)
        if is_back and had_roles and not self._job.is_dry_run:
            self._report.warnings.append(self._note_on_private(old.settings.name, name.decode()))

    def _note_on_private(self, former_name: str, name: str) -> str:
        """Returns a note with the command that gives a restored repository the roles that it had."""
        source = f"forge/{former_name}/{policy_file.FILE_NAME}"
        target = f"forge/{name}/{policy_file.FILE_NAME}"
        command = ["aspen", "snapshot", "restore", self._job.snapshot.name, source, "--overwrite"]
        if target != source:
            command += ["--to", target]
        return f"{name} is private now; `{shlex.join(command)}` gives it the roles of the snapshot"

    async def _rename_back(
        self, folder: bytes, targets: Mapping[bytes, bytes], live_ids: dict[bytes, bytes]
    ) -> None:
        """Gives the renamed repositories of a folder their names back.

        Others that the snapshot lacks stay: deleting a repository cannot be undone, so it needs the
        confirmation of its own command.
        """
        forge = self._forge
        former_names = {identity: name for name, identity in targets.items()}
        inside = [name for name in live_ids if name != folder and is_within(name, folder)]
        for name in inside:
            if name in targets:
                continue
            former = former_names.get(live_ids[name])
            if former is None:
                reason = f"a restore cannot delete a repository; use `aspen forge delete {name.decode()}`"
                await self._report.note(SKIPPED, path_of(name), reason=reason)
                continue
            rename = partial(forge.rename, name.decode(), former.decode(), self._who)
            if await self._change(RESTORED, path_of(former), rename):
                live_ids[former] = live_ids[name]

    # --- parts of a repository that exists ---

    async def _restore_part(self, old: Repository, subject: bytes, live_ids: Mapping[bytes, bytes]) -> None:
        """Restores one subject of a repository: refs, channels, HEAD, the policy or the description.

        The destination must lie in a repository that exists now, and be a subject of the same kind.
        """
        job = self._job
        source = shown(KIND, self._job.names)
        top = shown(KIND, [old.settings.name.encode()])
        is_ref = is_within(subject, REFS)
        is_channel = is_within(subject, CHANNELS)
        if subject not in (POLICY, DESCRIPTION):
            old.settings.check_kind(PIJUL if is_channel else GIT)
        if not is_ref and not is_channel and subject not in (HEAD, POLICY, DESCRIPTION):
            raise errors.InvalidArgument(
                f"issues and patches are never rolled back: read {source} in .snapshots, or restore {top} "
                f"with --to {top}-old"
            )
        if is_ref and subject.count(b"/") > 1 and not _refs_within(old, subject):
            raise self._job.not_found(KIND, " as a ref: restore a whole branch, or copy its files with cp")
        targets = [(name, part) for name in live_ids if (part := subject_of(name, job.to)) is not None]
        if not targets:
            raise errors.NotFound(
                f"{shown(KIND, job.to)} is not in an existing repository: restore {top} as a whole, "
                "or name a path in another repository with --to"
            )
        live_name, to = targets[0]
        live = self._forge.by_id(live_ids[live_name])
        is_other_ref = is_ref and is_within(to, REFS)
        is_other_channel = is_channel and dirname(to) == dirname(subject) == CHANNELS
        if not (to == subject or is_other_ref or is_other_channel):
            raise errors.InvalidArgument(
                f"{source} cannot be restored as {shown(KIND, job.to)}: name a target of the same kind"
            )
        if subject in (POLICY, DESCRIPTION):
            await self._restore_setting(old, live, subject, job.overwrites)
        elif is_channel:
            await self._restore_channels(old, subject, live, to)
        else:
            live.settings.check_kind(GIT)
            await self._restore_refs(old, subject, live, to)

    async def _restore_channels(self, old: Repository, subject: bytes, live: Repository, to: bytes) -> None:
        """Restores one channel of Pijul, or all. Each gets a new id, so that clients list it anew."""
        job = self._job
        source = PijulRepository(old)
        target = PijulRepository(live)
        # `titles` has the channel of the snapshot that each live one is restored from.
        if subject == CHANNELS:
            live_titles = target.channel_names() if job.deletes else []
            titles = {title: title for title in (*live_titles, *source.channel_names())}
        else:
            titles = {os.fsdecode(basename(to)): os.fsdecode(basename(subject))}
            if source.find_channel(*titles.values()) is None:
                raise self._job.not_found(KIND)

        async def store(title: str, channel: Channel | None, is_new: bool) -> None:
            if channel:
                target.check_set(title, self._who, is_new=is_new)  # its readers would keep the changes
                async for name, change in source.walk(channel.log):
                    if target.find_change(name) is None:
                        await target.adopt(name, change, keeps_chunks(job))
                    await self._report.pause()
                channel = channel._replace(id=self._forge.new_channel_id())
            await target.set_channel(title, channel, self._who, is_new=is_new)

        for title, former in titles.items():
            wanted = source.find_channel(former)
            present = target.find_channel(title)
            path = path_of(live.settings.name.encode(), b"%b/%b/" % (CHANNELS, os.fsencode(title)))
            if wanted and present and wanted.log == present.log:
                await self._report.note(UNCHANGED, path)
            elif wanted and present and not job.overwrites:
                await self._report.note(SKIPPED, path, reason=DIFFERS)
            else:
                action = _action(is_wanted=wanted is not None, is_present=bool(present))
                await self._change(action, path, partial(store, title, wanted, present is None))

    async def _restore_setting(
        self, old: Repository, live: Repository, subject: bytes, overwrites: bool
    ) -> None:
        forge = self._forge
        name = live.settings.name
        settings = (old.settings, live.settings)
        path = path_of(name.encode(), subject)
        change: Callable[[], Awaitable[object]]
        if subject == POLICY:
            wanted, present = map(policy_file.render, settings)
            change = partial(forge.restore_policy, name, self._who, old.settings, present)
        else:
            wanted, present = (side.description for side in settings)
            change = partial(forge.change, name, self._who, description=wanted)
        if wanted == present:
            await self._report.note(UNCHANGED, path)
        elif overwrites:
            await self._change(OVERWRITTEN, path, change)
        else:
            advice = ", and is restored only by this path, with --overwrite" if subject == POLICY else ""
            await self._report.note(SKIPPED, path, reason=DIFFERS + advice)

    async def _restore_refs(self, old: Repository, subject: bytes, live: Repository, to: bytes) -> None:
        """Restores a ref or a folder of refs. Deletions come first, since they may free a name.

        It first decides about each ref, then brings back the objects that the new values need, and then
        changes the refs one by one. A restore of all of refs/ leaves out those of patches.
        """
        job = self._job
        path = partial(path_of, live.settings.name.encode())
        wanted = {
            to + name.removeprefix(subject): value for name, value in _refs_within(old, subject).items()
        }
        surplus = [name for name in _refs_within(live, to) if name not in wanted] if job.deletes else []
        changes = []
        for name in (*surplus, *wanted):
            change = RefChange(name, live.refs.get(name), wanted.get(name))
            if to == REFS and name.startswith(PATCHES):
                await self._report.pause()
            elif change.old == change.new:
                await self._report.note(UNCHANGED, path(name))
            elif change.old and change.new and not job.overwrites:
                await self._report.note(SKIPPED, path(name), reason=DIFFERS)
            elif await _is_protected(old, live, change):
                await self._report.note(SKIPPED, path(name), reason=f"it is protected: {_WAY_OUT}")
            else:
                changes.append(change._replace(name=check_ref(name)))
                await self._report.pause()
        if not job.is_dry_run:
            values = {change.new for change in changes if change.new and OBJECT_ID.fullmatch(change.new)}
            await self._reporting(partial(self._bring_objects, old, live, values))
        for change in changes:
            action = _action(is_wanted=change.new is not None, is_present=bool(change.old))
            update = partial(change_refs, live, [change], self._who, self._forge.clock.time_ns())
            await self._change(action, path(change.name), update, _WAY_OUT)

    async def _bring_objects(self, old: Repository, live: Repository, values: Collection[bytes]) -> None:
        """Stores the objects that `values` lead to and `live` lacks, as one pack and as a push does.

        The snapshot's own packs would also bring back other objects, which may have been dropped on purpose.
        """
        host = self._host
        began_ns = self._forge.clock.time_ns()
        missing = list[bytes]()
        for value in values:
            try:
                await check_complete(live, [value])
            except errors.InvalidArgument:
                missing.append(value + b"\n")
            await live.chunks.yield_to_loop()
        if not missing:
            return
        async with host.git.of(old) as source, host.git.receiving(live, old.object_format) as path:
            (path / "objects/info").mkdir()
            (path / "objects/info/alternates").write_bytes(bytes(source.absolute() / "objects"))
            both = ScratchRepository(path)  # it has the live refs, and the objects of both repositories
            packs = list[Path]()
            # For git, `^ID` excludes what that ref reaches, so the pack has only what the live refs lack.
            tips = b"".join(missing) + await both.git("for-each-ref", "--format=^%(objectname)")

            async def pack() -> None:
                packs.extend(await both.pack("--revs", stdin=tips))

            await while_room_lasts(path, pack)
            if old.lfs.oids(limit=1):  # before their pointers, so that an interrupted restore brings them too
                for pointer in await lfs.find_pointers(path, tips.split()):
                    if (content := old.lfs.open(pointer)) and not await live.lfs.rely_on(pointer.oid):
                        await lfs.receive(live, pointer, lfs.in_order(content.read), self._forge.clock)
                        self._report.bytes += pointer.size
            for pack_path in packs:
                await host.take_pack(live, pack_path, began_ns, old.object_format)
                self._report.bytes += pack_path.stat().st_size


def _action(*, is_wanted: bool, is_present: bool) -> str:
    if not is_wanted:
        return DELETED
    return OVERWRITTEN if is_present else RESTORED


def _refs_within(repository: Repository, subject: bytes) -> dict[bytes, bytes]:
    refs = repository.refs
    return {name: refs.known[name] for name in refs.below(subject) if is_within(name, subject)}


async def _is_protected(old: Repository, live: Repository, change: RefChange) -> bool:
    """Whether a change would take history from a protected ref.

    `change_refs` finds that too, but only after the objects are back, and not in a dry run.
    """
    name, present, wanted = change
    if present is None or not any(rule.keeps_history for rule in rules_of(live, live.settings, name)):
        return False
    if wanted is None or name.startswith(TAGS):
        return True
    if not all(map(OBJECT_ID.fullmatch, (present, wanted))):
        return False
    try:
        return not await is_ancestor(old, present, wanted)
    except errors.NotFound, errors.InvalidArgument:  # the present commit came after the snapshot
        return True
