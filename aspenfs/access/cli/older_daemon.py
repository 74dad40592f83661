"""Does in several requests what a daemon of release 0.3.0 or older cannot do in one transaction.

The commands need this between the installation of a package and the restart. Each function returns what a
newer daemon would answer, and raises Failure.
"""

import os
import stat
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from aspenfs.access.cli.requests import ask
from aspenfs.access.core.guard import KeyDirectories, guarded_prefix, shown_path, still_closed, still_open
from aspenfs.access.core.identity.names import check_mergeable
from aspenfs.access.core.policies import rules
from aspenfs.access.core.request import JSON
from aspenfs.console.options import GlobalOptions
from aspenfs.console.output import Failure, failures
from aspenfs.host.local_user import Ownership
from aspenfs.vfs.values.paths import levels

_USERS = "auth/unix/users/"
_POLICIES = "sys/policies/acl/"


def change_grants(settings: GlobalOptions, name: str, data: JSON) -> list[JSON]:
    """Applies `allow` or `disallow`. No rule changes its hosts, so no step grants more than the whole."""
    # Imported late: they load the engine, which the portable `aspen` lacks.
    from aspenfs.access.core.logins.user_grants import GrantDraft, rule_fields
    from aspenfs.access.core.logins.users import UnixUser
    from aspenfs.access.core.policies.policy_store import first_grant

    def read(path: str, operation: str = "read", *, is_needed: bool = True) -> Mapping[str, Any]:
        try:
            return dict(ask(settings, operation, path)["data"])
        except Failure as failure:
            if failure.name != "NotFound" and (is_needed or failure.name != "AccessDenied"):
                raise
            return {}

    def text_of(policy: str) -> str:
        return str(read(_POLICIES + policy).get("policy", ""))

    # Release 0.3.0 needed no right to list the rules, or to read those of other users.
    names = {name, *read(_USERS, "list", is_needed="disallow" in data).get("keys", ())}
    stored_rules = (read(_USERS + rule_name, is_needed=first_grant(rule_name) == name) for rule_name in names)
    users = [UnixUser(**stored) for stored in stored_rules if stored]
    with failures():
        draft = GrantDraft(
            name,
            data,
            users,
            lambda grant_name: bool(read(_POLICIES + grant_name) or read(_USERS + grant_name)),
        )
        draft.texts |= {grant.name: text_of(grant.name) for grant in draft.grants()}
        draft.plan(rule for policy in draft.denying() for rule in rules.read(text_of(policy)))
    for grant, user in draft.changed.items():
        text = draft.texts[grant]
        ask(settings, "update" if text else "delete", _POLICIES + grant, {"policy": text} if text else {})
        ask(settings, "update" if user else "delete", _USERS + grant, rule_fields(user) if user else {})
    return list(draft.described())


def guard(settings: GlobalOptions, given: bytes, opens: bool) -> JSON:
    """Closes or opens a directory of kv/ through the mount."""

    def place(prefix: bytes) -> Path:
        return Path(mountpoint, "kv", *(os.fsdecode(level.name) for level in levels(prefix)))

    def ownership(prefix: bytes) -> Ownership | None:
        with suppress(FileNotFoundError, NotADirectoryError):
            if stat.S_ISDIR((status := place(prefix).lstat()).st_mode):
                return Ownership(stat.S_IMODE(status.st_mode), status.st_uid, status.st_gid)
        return None

    with failures(), settings.client() as client:
        mountpoint = client.call("status").result["mountpoint"]
        keys = KeyDirectories(
            settings.directory.control_socket.stat().st_uid,
            ownership,
            lambda key: os.path.lexists(place(key + b"/")),
            any(Path(mountpoint).glob(".snapshots/*")),
        )
        prefix = guarded_prefix(keys, given)
        warnings = list((still_closed if opens else still_open)(keys, prefix))
        directory = os.open(place(b""), os.O_DIRECTORY)
        try:
            for level in levels(prefix):  # by descriptors, since a user's link could lead out of the mount
                with suppress(FileExistsError):
                    os.mkdir(level.name, 0o755, dir_fd=directory)
                above, directory = (
                    directory,
                    os.open(level.name, os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=directory),
                )
                os.close(above)
            if not opens:
                os.chown(directory, keys.uid, -1)
            os.chmod(directory, 0o755 if opens else 0o700)
        finally:
            os.close(directory)
    return {"path": shown_path(prefix), "warnings": warnings}


def link(settings: GlobalOptions, name: str, aliases: Sequence[str]) -> str:
    """Gives the aliases ACCESSOR:NAME to the entity `name`, and returns its id."""

    def holder_of(accessor: str, alias: str) -> Mapping[str, Any]:
        return _write(settings, "lookup/entity", alias_mount_accessor=accessor, alias_name=alias)

    entity = _write(settings, "lookup/entity", name=name)
    wanted = [alias.split(":", 1) for alias in aliases]
    for accessor, alias in wanted:
        if (holder := holder_of(accessor, alias)) and holder["id"] != entity.get("id"):
            with failures():
                check_mergeable(
                    alias, holder["id"], holder["name"], bool(holder["policies"] or holder["metadata"])
                )
    id_: str = (entity or _write(settings, "entity", name=name))["id"]
    for accessor, alias in wanted:
        if not (holder := holder_of(accessor, alias)):
            _write(settings, "entity-alias", canonical_id=id_, mount_accessor=accessor, name=alias)
        elif holder["id"] != id_:
            _write(settings, "entity/merge", to_entity_id=id_, from_entity_ids=[holder["id"]])
    return id_


def edit_group(
    settings: GlobalOptions,
    name: str,
    add_ids: Sequence[str],
    remove_ids: Sequence[str],
    alias: str | None,
    policies: str | None,
) -> str:
    """Changes or creates the group `name`, and returns its id."""
    known = _write(settings, "lookup/group", name=name)
    if remove_ids and not add_ids and not known:
        raise Failure(f"there is no group {name!r}, so nobody was removed")
    changes: dict[str, Any] = {} if policies is None else {"policies": policies}
    if add_ids or remove_ids:
        members = {*known.get("member_entity_ids", ()), *add_ids} - {*remove_ids}
        changes |= {"type": "internal", "member_entity_ids": sorted(members)}
    elif alias:
        changes["type"] = "external"
    id_: str = (_write(settings, "group", name=name, **changes) or known)["id"]
    if alias:
        accessor, claimed = alias.split(":", 1)
        former = known.get("alias", {}).get("id", "")
        _write(settings, "group-alias", canonical_id=id_, mount_accessor=accessor, name=claimed, id=former)
    return id_


def _write(settings: GlobalOptions, path: str, **data: Any) -> Mapping[str, Any]:
    return ask(settings, "update", f"identity/{path}", data)["data"] or {}
