"""Maps the paths of forge/ to what diff and restore work on.

A *subject* is a part of one repository: a ref or a folder of refs by its full name, HEAD, `POLICY`,
`DESCRIPTION`, `issues` and `patches` with or without `/NUMBER`, or Pijul's `channels` with or without
`/NAME`. The empty subject is the whole repository.
"""

from collections.abc import Sequence
from typing import Final

from aspenfs import errors
from aspenfs.features.forge.core import rows
from aspenfs.features.forge.core.names import SUFFIX
from aspenfs.features.forge.pijul.tree import CHANNELS
from aspenfs.features.forge.stored.reader import KIND
from aspenfs.stored.job import PagedRows, Report, rows_below, shown

HEAD = b"HEAD"
REFS = b"refs"
POLICY = b"policy.toml"
DESCRIPTION = b"description"
ITEM_FOLDERS: Final = {"issue": b"issues", "patch": b"patches"}
REF_FOLDERS: Final = {b"branches": b"refs/heads", b"tags": b"refs/tags"}
_SUFFIX: Final = SUFFIX.encode()


async def ids_by_name(source: PagedRows, report: Report) -> dict[bytes, bytes]:
    return {name: row.value async for name, row in rows_below(source, rows.NAME, report)}


def is_within(path: bytes, folder: bytes) -> bool:
    return not folder or (path + b"/").startswith(folder + b"/")


def subject_of(repository: bytes, names: Sequence[bytes]) -> bytes | None:
    """Returns the subject that a path names in a repository, or None if the path is outside of it.

    For team/app, the path team/app/branches/main gives refs/heads/main, and team gives the empty subject.
    Raises InvalidArgument for a path in the repository that is no subject.
    """
    count = repository.count(b"/") + 1
    top = b"/".join(names[:count])
    rest = list(names[count:])
    if not rest:
        return b"" if is_within(repository, top) or top == repository + _SUFFIX else None
    if top == repository + _SUFFIX:
        if rest[0] == REFS or rest in ([HEAD], [DESCRIPTION]):
            return b"/".join(rest)
    elif top != repository:
        return None
    elif rest[0] in REF_FOLDERS:
        return b"/".join((REF_FOLDERS[rest[0]], *rest[1:]))
    elif rest[0] in ITEM_FOLDERS.values():
        return b"/".join((rest[0], *(name.partition(b"-")[0] for name in rest[1:2])))
    elif rest[0] == CHANNELS:
        return b"/".join(rest[:2])
    elif rest in ([HEAD], [POLICY]):
        return rest[0]
    raise errors.InvalidArgument(
        f"{shown(KIND, names)} is not a repository, a ref or a policy: name one such as "
        f"{shown(KIND, [repository])}/branches/main, or copy files from .snapshots with cp"
    )


def path_of(repository: bytes, subject: bytes = b"") -> bytes:
    """Returns the path of a subject in the mount. That of a repository ends with a slash."""
    for folder, prefix in REF_FOLDERS.items():
        if is_within(subject, prefix):
            subject = folder + subject.removeprefix(prefix)
    is_bare = is_within(subject, REFS) or subject == DESCRIPTION
    return b"/".join((KIND, repository + _SUFFIX * is_bare, subject))
