"""Undoes one change of a branch or tag, under the rules of a force push with a lease."""

from aspenfs import errors
from aspenfs.features.forge.core.names import HEADS, OBJECT_ID, TAGS, printable_ref
from aspenfs.features.forge.core.ports import Principal, RefChange
from aspenfs.features.forge.core.refs import reflog
from aspenfs.features.forge.core.refs.update import change_refs
from aspenfs.features.forge.core.repository import Repository


async def undo_change(repository: Repository, change: RefChange, who: Principal, now_ns: int) -> None:
    """Moves a ref from `change.new` back to `change.old`.

    Raises NotFound if the ref never had that commit, Stale if it has moved on, and like `change_refs`.
    """
    name, old, new = change
    if not name.startswith((HEADS, TAGS)):
        raise errors.InvalidArgument(f"{printable_ref(name)} is neither a branch nor a tag")
    if old == new or not all(OBJECT_ID.fullmatch(one) for one in (old, new) if one is not None):
        raise errors.InvalidArgument("name two different commits, each with all 40 digits")
    entries = await reflog.read(repository, [name], reflog.CHANGES_KEPT)
    if all(entry.change.old != old for entry in entries):
        raise errors.NotFound(f"the reflog of {printable_ref(name)} has no such change")
    result = await change_refs(repository, [RefChange(name, new, old)], who, now_ns)
    await repository.store.committed(result.revision)
