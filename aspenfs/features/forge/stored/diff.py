"""Compares forge/ between two revisions. It reads no objects, so repacking is no change."""

from collections.abc import AsyncIterator, Collection
from typing import NamedTuple

from aspenfs.features.forge.core import policy_file, rows
from aspenfs.features.forge.core.names import PATCHES
from aspenfs.features.forge.core.policy import PIJUL, RepositorySettings, read_settings
from aspenfs.features.forge.core.tracker.issue_store import read_item
from aspenfs.features.forge.pijul.records import read_channel
from aspenfs.features.forge.pijul.tree import CHANNELS
from aspenfs.features.forge.stored.subjects import (
    DESCRIPTION,
    ITEM_FOLDERS,
    POLICY,
    ids_by_name,
    is_within,
    path_of,
    subject_of,
)
from aspenfs.features.forge.tree.browse.issues import item_name
from aspenfs.stored.actions import ADDED, MODIFIED, REMOVED, RENAMED
from aspenfs.stored.job import Diff, PagedRows, paired, rows_below


class _Side(NamedTuple):
    """A repository at one of the two revisions."""

    name: bytes
    id: bytes
    settings: RepositorySettings


async def diff(job: Diff) -> None:
    """Reports the repositories that were removed, renamed, changed or added.

    Each old repository is paired with the new one of its id, or else with a restored copy of the same name.
    An old one without a partner was removed, and a new one without a partner was added.
    """
    report = job.report
    before = await ids_by_name(job.old, report)
    after = await ids_by_name(job.new, report)
    unpaired = {identity: name for name, identity in after.items()}
    touched = {key[3 : 3 + rows.ID_BYTES] for key in job.changed if key.startswith(rows.KEYSPACE)}
    for name, old_id in before.items():
        await report.pause()
        new_id = old_id if old_id in unpaired else after.get(name, b"")
        old = _side(job.old, name, old_id)
        new = _side(job.new, unpaired.get(new_id, b""), new_id)
        if old and new and _is_same_repository(old, new, before.values()):
            del unpaired[new_id]
            await _report_pair(job, old, new, is_touched=old_id in touched)
        elif subject_of(name, job.names) is not None:
            await report.note(REMOVED, path_of(name))
    for name in unpaired.values():
        if subject_of(name, job.names) is not None:
            await report.note(ADDED, path_of(name))
        await report.pause()


def _side(source: PagedRows, name: bytes, identity: bytes) -> _Side | None:
    settings = _settings(source, identity)
    return _Side(name, identity, settings) if settings else None


def _is_same_repository(old: _Side, new: _Side, old_ids: Collection[bytes]) -> bool:
    """Whether `new` is `old` or a restored copy of it, which has a new id and the same time of creation."""
    if new.id == old.id:
        return True
    return old.settings.created_ns == new.settings.created_ns and new.id not in old_ids


async def _report_pair(job: Diff, old: _Side, new: _Side, *, is_touched: bool) -> None:
    """Reports the rename and the changes of a repository, if the job asks for either of its names."""
    wanted = [part for name in (new.name, old.name) if (part := subject_of(name, job.names)) is not None]
    if not wanted:
        return
    if new.name != old.name:
        await job.report.note(RENAMED, path_of(new.name), old_path=path_of(old.name))
    is_copy = new.id != old.id
    may_differ = is_copy or is_touched or new.settings.kind == PIJUL or _has_first_counts(job, new.id)
    if may_differ:
        async for action, subject, shown in _changes(job, old.id, new.id, old.settings, new.settings):
            if is_within(subject, wanted[0]):
                await job.report.note(action, path_of(old.name if action == REMOVED else new.name, shown))


def _settings(source: PagedRows, identity: bytes) -> RepositorySettings | None:
    row = source.get(rows.SETTINGS + identity)
    return None if row is None else read_settings(row.value)


def _has_first_counts(job: Diff, identity: bytes) -> bool:
    """Whether a repository has got its first ref or issue. Later ones replace a row of counts."""
    keys = rows.CHANGES + identity, rows.COUNTS + identity
    return any(job.old.get(key) is None and job.new.get(key) is not None for key in keys)


async def _changes(
    job: Diff, old_id: bytes, new_id: bytes, old: RepositorySettings, new: RepositorySettings
) -> AsyncIterator[tuple[str, bytes, bytes]]:
    """Yields the changes of one repository: each action, its subject, and the subject as it is shown."""
    if policy_file.render(old) != policy_file.render(new):
        yield MODIFIED, POLICY, POLICY
    if old.description != new.description:
        yield MODIFIED, DESCRIPTION, DESCRIPTION
    for kind in (rows.REF, rows.CHANNEL, rows.ACTIVITY):
        both = rows_below(job.old, kind + old_id, job.report), rows_below(job.new, kind + new_id, job.report)
        async for key, before, after in paired(*both):
            if before is not None and after is not None and before.value == after.value:
                continue
            if before is None:
                action = ADDED
            elif after is None:
                action = REMOVED
            else:
                action = MODIFIED
            if kind == rows.REF:
                if not key.startswith(PATCHES):
                    yield action, key, key
            elif kind == rows.CHANNEL:
                is_same = before and after and read_channel(before.value).log == read_channel(after.value).log
                if not is_same:
                    yield action, b"%b/%b" % (CHANNELS, key), b"%b/%b/" % (CHANNELS, key)
            elif row := job.new.get(rows.ITEM + new_id + key) or job.old.get(rows.ITEM + old_id + key):
                item = read_item(row.value)
                folder = ITEM_FOLDERS[item.kind]
                yield action, b"%b/%d" % (folder, item.number), b"%b/%b/" % (folder, item_name(item))
