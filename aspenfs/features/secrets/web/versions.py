"""The page of a secret's versions: names the fields that each has changed, and rolls back."""

from typing import Any

import trio
from starlette.responses import Response

from aspenfs import errors
from aspenfs.features.access.core.request import JSON, SecretsOperation
from aspenfs.features.secrets.core.kv.field_changes import FieldChanges
from aspenfs.features.secrets.core.kv.rollback import SecretRollback
from aspenfs.features.secrets.core.kv.rows import SecretValue
from aspenfs.features.secrets.web.places import SecretPlace, state_of
from aspenfs.features.site.api import Visit, WebPage, number, redirect
from aspenfs.stored.actions import RESTORED, UNCHANGED
from aspenfs.stored.rollback import Outcome


async def answer(visit: Visit, place: SecretPlace) -> WebPage | Response:
    if not visit.is_post:
        return await _page(visit, place)
    try:
        return redirect(f"{place.address}?done={await _roll_back(visit, place)}")
    except errors.AspenError as error:
        return (await _page(visit, place)).refused(error)


def result_of(outcome: Outcome) -> str:
    """Returns what a rollback has done, as the templates name it. Raises Conflict if it has failed."""
    if outcome.action not in (RESTORED, UNCHANGED):
        raise errors.Conflict(f"the rollback failed: {outcome.note}")
    return "restored" if outcome.action == RESTORED else "same"


async def _roll_back(visit: Visit, place: SecretPlace) -> str:
    async def request(operation: SecretsOperation, path: str, data: JSON) -> Any:
        return (await place.authorizer.request(operation, path, data)).data

    place.authorizer.require(SecretsOperation.UPDATE, place.path(place.name))
    visit.shown.require_unchanged("this secret", version=state_of(await place.versions.read(place.name)))
    return result_of(await SecretRollback(request, place.mount, place.name).to(number(visit.form, "action")))


async def _page(visit: Visit, place: SecretPlace) -> WebPage:
    try:
        metadata = await place.request(SecretsOperation.READ, "metadata")
    except errors.NotFound:
        metadata = {"versions": {}, "current_version": 0}
    page = visit.paged(sorted(map(int, metadata["versions"]), reverse=True))
    rows = []
    for version in page["rows"]:
        if (stored := await place.versions.read(place.name, version)) is None:
            continue
        older = (
            await place.versions.read(place.name, version - 1)
            if version > 1 and await place.may_read_version(version - 1)
            else None
        )
        before = older.value if older else None
        changes = None
        if stored.value and await place.may_read_version(version) and (before or version == 1):
            changes = await trio.to_thread.run_sync(_changes, before, stored.value)
        state = "destroyed" if stored.version.destroyed else "" if stored.value else "deleted"
        writer, deleter = (
            act and act.writer.label for act in (stored.version.created_by, stored.version.deleted_by)
        )
        rows.append((version, stored.version.created_ns / 1e9, state, changes, writer, deleter))
    values = {
        "rows": rows,
        "newest": metadata["current_version"],
        "newest_state": state_of(await place.versions.read(place.name)),
        "may_write": place.may(SecretsOperation.UPDATE),
    }
    return WebPage("secret_versions.html", place.heading(visit) | page | values)


def _changes(older: SecretValue | None, newer: SecretValue) -> dict[str, list[str]]:
    """Returns the names of fields by the kind of their change."""
    before: JSON = older.fields() if older else {}
    changes = FieldChanges.between(before, newer.fields())
    return {
        "added": [name for name in changes.written if name not in before],
        "changed": [name for name in changes.written if name in before],
        "removed": sorted(changes.removed),
    }
