"""The methods with which people other than root create and manage repositories (docs/reference/access.md).

Each change needs `sudo` beside its capability on forge/NAME, so a policy that was written for clones and
pushes allows none. Except for a new repository, the caller must also be among its admins.
"""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

import trio

from aspenfs import errors
from aspenfs.control.command import when_given
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.audit.acts import administering, by_process
from aspenfs.features.access.core.request import JSON, SecretsOperation
from aspenfs.features.forge.core import policy_file, scopes
from aspenfs.features.forge.core.names import check_repository
from aspenfs.features.forge.core.policy import ROLES, RULE_EDITS, change_settings
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.core.validation import check_line
from aspenfs.features.forge.service.guest_shares import GuestShares
from aspenfs.features.forge.service.requester import Requester, SelfServiceMethod, audited_methods
from aspenfs.features.forge.service.rpc import (
    describe_change,
    describe_for_admin,
    describe_repository,
    describe_roles,
)

_SETTINGS: Final = " ".join((*ROLES, "rules description branch fsck keep_unreachable_s object_format"))


def _name(given: JSON, field: str = "name") -> str:
    return check_repository(check_line(field, given.get(field, "")))


async def _permit(requester: Requester, operation: SecretsOperation, name: str) -> None:
    await requester.permit(operation, f"{scopes.PATH}/{name}", sudo=True)


def _check_stays_admin(requester: Requester, repository: Repository, wanted: JSON) -> None:
    """Checks that the caller is an admin, and stays one after the change `wanted`.

    Raises InvalidArgument if the change would lock its own author out, as a misspelt name does.
    """
    repository.settings.check_admin(requester.who, "change it")
    if not change_settings(repository.settings, wanted, repository.former_names).may_administer(
        requester.who
    ):
        raise errors.InvalidArgument("admins: you cannot remove yourself; ask another admin")


async def _described(requester: Requester, repository: Repository) -> Mapping[str, Any]:
    store = requester.service.forge.store
    await store.committed(store.revision)
    return await describe_for_admin(requester.service, repository)


async def _create(requester: Requester, given: JSON) -> Mapping[str, Any]:
    name = _name(given)
    settings = {field: given[field] for field in given if field != "name"}
    await _permit(requester, SecretsOperation.CREATE, name)
    if not requester.who.is_named:
        raise errors.NotPermitted("this token has no owner, so the repository would have no admin: log in")
    return await _described(requester, await requester.service.forge.create(name, requester.who, **settings))


async def _list(requester: Requester, given: JSON) -> list[Mapping[str, Any]]:
    forge = requester.service.forge
    listed = []
    for name in await forge.all_names(check_line("folder", given.get("folder", ""), empty=True)):
        with suppress(errors.NotFound, errors.Stale):  # deleted or renamed meanwhile
            if requester.may_read(repository := forge.find(name)):
                listed.append(describe_repository(requester.service, repository))
        await trio.lowlevel.checkpoint()
    return listed


async def _show(requester: Requester, given: JSON) -> Mapping[str, Any]:
    repository = requester.find(_name(given))
    if repository.settings.may_administer(requester.who):
        return await describe_for_admin(requester.service, repository)
    return describe_repository(requester.service, repository)


async def _set(requester: Requester, given: JSON) -> Mapping[str, Any]:
    name = _name(given)
    repository = requester.find_to_change(_name(given))
    await _permit(requester, SecretsOperation.UPDATE, name)
    settings = {field: given[field] for field in given if field != "name"}
    _check_stays_admin(requester, repository, {field: given[field] for field in ROLES if field in given})
    await requester.service.forge.change(name, requester.who, **settings)
    await repository.store.committed(repository.store.revision)
    return await describe_change(requester.service, repository, given)


async def add_to_role(requester: Requester, name: str, role: str, person: str) -> None:
    """Adds a person to one role, and records that as `forge.set`.

    Raises Stale if the policy changes meanwhile, so that nobody who was just removed gets a role back.
    """
    await _permit(requester, SecretsOperation.UPDATE, name)
    settings = requester.find_to_change(name).settings
    wanted = {role: list(dict.fromkeys([*getattr(settings, role), person]))}
    text = policy_file.render(change_settings(settings, wanted))
    subject = by_process(requester.who.subject, requester.credentials.pid)
    with administering(subject, "forge.set", {"name": name, **wanted}):
        await requester.service.forge.set_policy(name, requester.who, text, policy_file.render(settings))


async def _policy(requester: Requester, given: JSON) -> Mapping[str, Any]:
    name = _name(given)
    repository = requester.find_to_change(name) if "text" in given else requester.find(name)
    remarks = {}
    if "text" in given:
        await _permit(requester, SecretsOperation.UPDATE, name)
        text = fields.text(given, "text")
        expected = fields.text(given, "expected", "") or None
        _check_stays_admin(requester, repository, policy_file.parse(text))
        await requester.service.forge.set_policy(name, requester.who, text, expected)
        remarks = await describe_roles(requester.service, repository.settings)
    return policy_file.described(repository.settings) | remarks


async def _rename(requester: Requester, given: JSON) -> Mapping[str, Any]:
    name = _name(given)
    new_name = _name(given, "new_name")
    forge = requester.service.forge
    repository = requester.find_to_change(name)
    await _permit(requester, SecretsOperation.DELETE, name)
    await _permit(requester, SecretsOperation.CREATE, new_name)
    await forge.rename(name, new_name, requester.who)
    await forge.store.committed(forge.store.revision)
    return await GuestShares(requester.service.secrets).described(repository.settings)


async def _delete(requester: Requester, given: JSON) -> None:
    name = _name(given)
    forge = requester.service.forge
    requester.find_to_change(name)  # raises NotFound unless the caller may read it
    await _permit(requester, SecretsOperation.DELETE, name)
    await forge.delete(name, requester.who)
    await forge.store.committed(forge.store.revision)


METHODS: Final = audited_methods(
    {
        "forge.create": SelfServiceMethod(_create, f"name kind {_SETTINGS}", audited=True),
        "forge.list": SelfServiceMethod(_list, "folder", slow=True),
        "forge.show": SelfServiceMethod(_show, "name", slow=True),
        "forge.set": SelfServiceMethod(_set, f"name {_SETTINGS} {' '.join(RULE_EDITS)}", audited=True),
        "forge.policy": SelfServiceMethod(_policy, "name text expected", audited=when_given("text")),
        "forge.rename": SelfServiceMethod(_rename, "name new_name", slow=True, audited=True),
        "forge.delete": SelfServiceMethod(_delete, "name", slow=True, audited=True),
    }
)
