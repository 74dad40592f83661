"""Turns the reflogs of repositories into the changes of branches and tags that `aspen changes` lists."""

from contextlib import suppress
from typing import Final

import trio

from aspenfs import errors
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.forge.core.ports import NO_UID, Principal
from aspenfs.features.forge.core.refs import reflog
from aspenfs.features.forge.core.refs.ancestry import is_ancestor
from aspenfs.features.forge.core.repositories import Forge
from aspenfs.features.forge.core.repository import Repository
from aspenfs.state_machine.history.attribution import Writer, storable
from aspenfs.stored.changes import BRANCH, CREATED, DELETED, Change, Findings
from aspenfs.stored.undo_commands import undo_branch

_HEADS: Final = b"refs/heads/"
_TAGS: Final = b"refs/tags/"
_ID_CHARS: Final = 8
_COMPARED_COMMITS_MAX: Final = 1_000  # for one push, since a list may have hundreds


async def find_branches(forge: Forge, who: Principal, found: Findings) -> None:
    """Adds the changes of the repositories that `who` may read."""
    query = found.query
    for name in await forge.all_names():
        is_inside = (query.name + b"/").startswith((f"{name}/".encode(), f"{name}.git/".encode()))
        if is_inside or query.has_name(name.encode()):
            with suppress(errors.NotFound, errors.Stale):  # it was deleted meanwhile
                repository = forge.find(name)
                if repository.settings.decide(who, SecretsOperation.READ).is_allowed:
                    await _find_in(repository, found)
            await trio.lowlevel.checkpoint()


async def _find_in(repository: Repository, found: Findings) -> None:
    for page in reflog.pages(repository):
        newest_ns = max(entry.time_ns for entry in page)
        if newest_ns < found.query.since_ns or found.is_enough(newest_ns):
            return
        for entry in page:
            if entry.change.name.startswith((_HEADS, _TAGS)):
                change = _change(repository.settings.name, entry)
                if _may_be_listed(change, found):
                    change = change._replace(is_forced=await _was_forced(repository, entry))
                found.add([change])
        await trio.lowlevel.checkpoint()


def _may_be_listed(change: Change, found: Findings) -> bool:
    query = found.query
    return query.since_ns <= change.time_ns <= query.until_ns and query.has_writer(change.writer)


async def _was_forced(repository: Repository, entry: reflog.ReflogEntry) -> bool | None:
    """Whether git would need --force for a push. The reflog does not record that, so the commits decide.

    Returns None for a creation or deletion, and if the commits are gone or too far apart.
    """
    ref, old, new = entry.change
    if not old or not new or old.startswith(b"ref:") or new.startswith(b"ref:"):
        return None
    if ref.startswith(_TAGS):
        return old != new
    try:
        return not await is_ancestor(repository, old, new, _COMPARED_COMMITS_MAX)
    except errors.AspenError:  # a missing or damaged commit must not cost the list of changes
        return None


def _change(repository: str, entry: reflog.ReflogEntry) -> Change:
    ref, old, new = entry.change
    ids = [value for value in (old, new) if value]
    is_symbolic = any(value.startswith(b"ref:") for value in ids)
    shown = ref.removeprefix(_HEADS) if ref.startswith(_HEADS) else b"tag " + ref.removeprefix(_TAGS)
    detail = shown + b" " + b"..".join(value if is_symbolic else value[:_ID_CHARS] for value in ids)
    user = storable(entry.user)
    writer = Writer(person=user) if entry.uid == NO_UID else Writer(entry.uid, account=user)
    if not new:
        action = DELETED
    elif old:
        action = "pushed"
    else:
        action = CREATED
    return Change(
        BRANCH,
        repository.encode(),
        action,
        entry.time_ns,
        writer._replace(host=storable(entry.host)),
        detail=detail.decode(errors="backslashreplace"),
        undo="" if is_symbolic else undo_branch(repository, ref, old, new),
    )
