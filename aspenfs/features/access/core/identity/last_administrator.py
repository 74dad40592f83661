"""Keeps the last administrator from giving up that role, after which no login could manage people.

Only a change by their own login is refused. Root can make it, and disabling or an end date is no demotion.
"""

from collections.abc import Awaitable, Callable

from aspenfs import errors
from aspenfs.features.access.core.identity.built_in import ADMINISTRATORS
from aspenfs.features.access.core.identity.names import ENTITY, GROUP
from aspenfs.features.access.core.identity.rows import IdentityEdit, IdentityRows, IdentitySubject
from aspenfs.features.access.core.request import CallerIdentity

_Get = Callable[[str, str], Awaitable[IdentitySubject | None]]  # by kind and id


async def check_remains(rows: IdentityRows, draft: IdentityEdit, caller: CallerIdentity) -> None:
    """Raises InvalidArgument if `draft` demotes the caller, and leaves no administrator who is enabled."""
    caller_id = caller.person.id
    if not caller_id or "root" in caller.policies:
        return
    is_demoted = await _has_role(rows.get, caller_id) and not await _has_role(draft.get, caller_id)
    if not is_demoted:
        return
    for id_ in rows.index.below(ENTITY):
        if not rows.index.is_disabled(id_) and await _has_role(draft.get, id_):
            return
    raise errors.InvalidArgument(
        "nothing was changed, since you are the last administrator: make another one with "
        "`aspen account admin NAME` first, or do this as root on a member"
    )


async def _has_role(get: _Get, entity_id: str) -> bool:
    """Whether an entity has the administrators' policy, itself or through groups."""
    unvisited = [(ENTITY, entity_id)]
    seen = set[str]()
    while unvisited:
        holder = await get(*unvisited.pop())
        if holder is None or holder.id in seen:
            continue
        if ADMINISTRATORS in holder.policies:
            return True
        seen.add(holder.id)
        unvisited += [(GROUP, id_) for id_ in holder.groups]
    return False
