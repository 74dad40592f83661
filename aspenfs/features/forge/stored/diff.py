"""Compares forge/ between two revisions. It reads no objects, so repacking is no change."""

from collections.abc import AsyncIterator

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


async def diff(job: Diff) -> None:
    report = job.report
    before, after = await ids_by_name(job.old, report), await ids_by_name(job.new, report)
    names_after = {identity: name for name, identity in after.items()}
    touched = {key[3 : 3 + rows.ID_BYTES] for key in job.changed if key.startswith(rows.KEYSPACE)}
    for name, old_id in before.items():
        await report.pause()
        new_id, old = old_id if old_id in names_after else after.get(name, b""), _settings(job.old, old_id)
        new = _settings(job.new, new_id)
        is_copy = new_id != old_id  # which a restore has made, if it has the same time of creation
        if (
            not old
            or not new
            or (is_copy and (old.created_ns != new.created_ns or new_id in before.values()))
        ):
            if subject_of(name, job.names) is not None:
                await report.note(REMOVED, path_of(name))
            continue
        new_name = names_after.pop(new_id)
        wanted = [one for either in (new_name, name) if (one := subject_of(either, job.names)) is not None]
        if wanted and new_name != name:
            await report.note(RENAMED, path_of(new_name), old_path=path_of(name))
        if wanted and (is_copy or old_id in touched or new.kind == PIJUL or _has_first_counts(job, new_id)):
            async for action, subject, shown in _changes(job, old_id, new_id, old, new):
                if is_within(subject, wanted[0]):
                    await report.note(action, path_of(name if action == REMOVED else new_name, shown))
    for name in names_after.values():
        if subject_of(name, job.names) is not None:
            await report.note(ADDED, path_of(name))
        await report.pause()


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
        async for key, one, other in paired(*both):
            if one is not None and other is not None and one.value == other.value:
                continue
            action = ADDED if one is None else REMOVED if other is None else MODIFIED
            if kind == rows.REF:
                if not key.startswith(PATCHES):
                    yield action, key, key
            elif kind == rows.CHANNEL:
                if (
                    one is None
                    or other is None
                    or read_channel(one.value).log != read_channel(other.value).log
                ):
                    yield action, b"%b/%b" % (CHANNELS, key), b"%b/%b/" % (CHANNELS, key)
            elif row := job.new.get(rows.ITEM + new_id + key) or job.old.get(rows.ITEM + old_id + key):
                item = read_item(row.value)
                folder = ITEM_FOLDERS[item.kind]
                yield action, b"%b/%d" % (folder, item.number), b"%b/%b/" % (folder, item_name(item))
