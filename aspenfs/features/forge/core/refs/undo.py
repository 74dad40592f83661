"""Undoes one change of a branch or tag, under the rules of a force push with a lease."""

import re
from collections.abc import Sequence
from typing import Final

from aspenfs import errors
from aspenfs.features.forge.core.formats import SHORT_ID, ObjectFormat
from aspenfs.features.forge.core.names import HEADS, TAGS, printable_ref
from aspenfs.features.forge.core.ports import Principal, RefChange
from aspenfs.features.forge.core.refs import reflog
from aspenfs.features.forge.core.refs.update import change_refs
from aspenfs.features.forge.core.repository import Repository

_ID_START: Final = re.compile(SHORT_ID)


async def undo_change(repository: Repository, change: RefChange, who: Principal, now_ns: int) -> bytes | None:
    """Moves a ref from `change.new` back to `change.old`, which may be short ids. Returns its new value.

    Raises NotFound if the ref never had that commit, Stale if it has moved on, and like `change_refs`.
    """
    name, old, new = change
    if not name.startswith((HEADS, TAGS)):
        raise errors.InvalidArgument(f"{printable_ref(name)} is neither a branch nor a tag")
    if old == new or not all(_ID_START.fullmatch(digits) for digits in (old, new) if digits is not None):
        raise errors.InvalidArgument("specify two different commit ids, each with at least 7 digits")
    entries = await reflog.read(repository, [name], reflog.CHANGES_KEPT)
    old = _full_id(old, entries, repository.object_format)
    new = _full_id(new, entries, repository.object_format)
    if all(entry.change.old != old for entry in entries):
        raise errors.NotFound(f"the reflog of {printable_ref(name)} has no such change")
    result = await change_refs(repository, [RefChange(name, new, old)], who, now_ns)
    await repository.store.committed(result.revision)
    return old


def _full_id(
    given: bytes | None, entries: Sequence[reflog.ReflogEntry], object_format: ObjectFormat
) -> bytes | None:
    """Completes a short id from the values that the ref has had."""
    if given is None or object_format.is_id(given):
        return given
    values = {value for entry in entries for value in (entry.change.old, entry.change.new)}
    candidates = [value for value in values if value and value.startswith(given)]
    if not candidates:
        raise errors.NotFound(
            f"the ref was never at {given.decode()}: `aspen forge reflog` lists its commits"
        )
    if len(candidates) > 1:
        raise errors.InvalidArgument(f"several commits begin with {given.decode()}: give more digits")
    return candidates[0]
