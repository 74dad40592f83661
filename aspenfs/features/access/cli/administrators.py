"""`aspen account admin` and `update-policy`: the commands for the groups of `core/identity/built_in.py`."""

import shlex
from collections.abc import Mapping
from typing import Any

import click

from aspenfs import errors
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import EXIT_CODES_HELP, Failure, escape_text, print_json
from aspenfs.console.properties import Property, declare
from aspenfs.features.access.cli.identity import find_entity, shown_name
from aspenfs.features.access.cli.requests import ask, resolve
from aspenfs.features.access.core.identity import built_in
from aspenfs.features.access.core.identity.built_in import ADMINISTRATORS, EVERYBODY
from aspenfs.features.access.core.identity.role_folders import ROLES
from aspenfs.features.access.core.logins.names import match
from aspenfs.features.access.core.policies import rules
from aspenfs.monitoring.act_ids import one_act


@declare(Property.NODE_FIRST)
@click.command(
    epilog=f"""\b
Examples:
  aspen account admin ann
  aspen account admin ann --remove

\b
With --json: {{"name", "admin"}}, or without NAME a list of names.

{EXIT_CODES_HELP}"""
)
@click.argument("name", required=False)
@click.option("--remove", is_flag=True, help="Remove the administrator role from NAME.")
@json_option
@click.pass_obj
@one_act()
def admin(settings: GlobalOptions, name: str | None, remove: bool, as_json: bool) -> None:
    """Make the person NAME an administrator. Without NAME, list the administrators.

    An administrator may do everything on the pages and by a login that no policy denies them, and is an admin
    of every repository. The role is the membership in the group `aspen-admins`, and applies at once.
    The list also has whoever gets the policy of that name otherwise, such as through a provider's group,
    and the path of each role or Unix rule that gives it.
    """
    if name is None:
        if remove:
            raise click.UsageError("--remove needs a NAME")
        _print_members(settings, as_json)
        return
    if remove:
        _unmake(settings, name)
    else:
        _make(settings, name)
    if as_json:
        print_json({"name": name, "admin": not remove})
    elif remove:
        click.echo(f"{name} is no administrator. Tokens and rights that they have given out stay valid.")
    else:
        click.echo(f"{name} is an administrator")


def _checked_group(settings: GlobalOptions) -> Mapping[str, Any]:
    """Returns the administrators' group, or {}. Raises Failure if a group of that name lacks their policy."""
    group = _lookup(settings, "group", name=ADMINISTRATORS)
    if group and ADMINISTRATORS not in group["policies"]:
        raise Failure(
            f"the group {ADMINISTRATORS} does not have the policy {ADMINISTRATORS}, so its members are not "
            "administrators",
            advice=f"check its members, and run `aspen identity group {ADMINISTRATORS} "
            f"--policies {ADMINISTRATORS}` and then `aspen account admin NAME`",
        )
    return group


def create_group(settings: GlobalOptions) -> None:
    """Creates the administrators' policy and group, as far as they are missing. Raises Failure."""
    group = _checked_group(settings)
    path = f"sys/policies/acl/{ADMINISTRATORS}"
    if ADMINISTRATORS not in ask(settings, "list", "sys/policies/acl")["data"]["keys"]:
        ask(settings, "update", path, {"policy": built_in.ADMINISTRATORS_POLICY})
    elif (text := ask(settings, "read", path)["data"]["policy"]) != built_in.ADMINISTRATORS_POLICY:
        if not built_in.makes_administrators(rules.read(text)):
            raise Failure(
                f"your policy {ADMINISTRATORS} has no additive rule, so its holders are not administrators",
                advice="move its holders to a copy with another name, delete it, and try again",
            )
        click.echo(f"aspen: the policy {ADMINISTRATORS} was edited, so it is left unchanged", err=True)
    if not group:
        ask(settings, "update", "identity/group/edit", {"name": ADMINISTRATORS, "policies": ADMINISTRATORS})


def _make(settings: GlobalOptions, name: str) -> None:
    person = find_entity(settings, name, to_grant=True)
    create_group(settings)
    ask(settings, "update", "identity/group/edit", {"name": ADMINISTRATORS, "add_ids": [person["id"]]})


def _unmake(settings: GlobalOptions, name: str) -> None:
    """Ends the membership. Raises Failure if the person keeps the role in another way."""
    person = find_entity(settings, name)
    # All is read first, since a person who gives up their own role can read nothing afterwards.
    group = _lookup(settings, "group", name=ADMINISTRATORS)
    other_ids = [id_ for id_ in person["group_ids"] if id_ != group.get("id")]
    other_groups = [_lookup(settings, "group", id=id_) for id_ in other_ids]
    roles = _roles_of(person) & _giving_roles(settings)
    unix_rules = _giving_unix_rules(settings)
    known = resolve(settings, person["id"]) if unix_rules else None
    linked_uid = known["uid"] if known and known["is_linked"] else None
    if group:
        ask(settings, "update", "identity/group/edit", {"name": ADMINISTRATORS, "remove_ids": [person["id"]]})
    subgroups = group.get("member_group_ids") or ()
    for holder in (person, *other_groups):
        if ADMINISTRATORS in holder["policies"] or holder["id"] in subgroups:
            raise Failure(
                f"{name} is still an administrator, since {holder['name']} has the policy {ADMINISTRATORS}",
                advice=f"`aspen access show {shlex.quote(name)}` lists their groups and policies",
            )
    if roles:
        raise Failure(
            f"{name} is still an administrator, since {min(roles)} gives the policy {ADMINISTRATORS}",
            advice="remove the policy from that role's token_policies, and sign them out",
        )
    for path, uid in unix_rules.items():
        if uid is not None and uid == linked_uid:
            raise Failure(
                f"{name} is still an administrator, since {path} gives the policy {ADMINISTRATORS}",
                advice="remove the policy from that rule",
            )


def _giving_groups(settings: GlobalOptions, own_group: Mapping[str, Any]) -> dict[str, Mapping[str, Any]]:
    """Returns, by id, the groups whose members have the administrators' policy."""
    groups = _every(settings, "group")
    giving = {
        group["id"]: group for group in (own_group, *groups) if ADMINISTRATORS in group.get("policies", ())
    }
    waiting = list(giving.values())
    while waiting:  # a group inside another gets its policies
        for id_ in waiting.pop().get("member_group_ids") or ():
            if id_ not in giving:
                giving[id_] = _lookup(settings, "group", id=id_)
                waiting.append(giving[id_])
    return giving


def _print_members(settings: GlobalOptions, as_json: bool) -> None:
    """Prints the people who have the administrators' policy, and each other group that gives it as @NAME."""
    own_group = _checked_group(settings)
    giving = _giving_groups(settings, own_group)
    roles = _giving_roles(settings)
    people = {
        person["id"]: person
        for person in _every(settings, "entity")
        if ADMINISTRATORS in person["policies"] or _roles_of(person) & roles
    }
    for group in giving.values():
        for id_ in group.get("member_entity_ids") or ():
            people[id_] = _lookup(settings, "entity", id=id_)
    other_groups = [group for group in giving.values() if group["name"] != own_group.get("name")]
    names = sorted([*map(shown_name, people.values()), *(f"@{group['name']}" for group in other_groups)])
    # A userpass user is one person, who is listed already. A role is listed too, since others can use it.
    named_users = {path for person in people.values() for path in _roles_of(person) if "/users/" in path}
    names += sorted({*(roles - named_users), *_giving_token_roles(settings), *_giving_unix_rules(settings)})
    if as_json:
        print_json(names)
        return
    for name in names:
        click.echo(escape_text(name))


def _giving_roles(settings: GlobalOptions) -> set[str]:
    """Returns the paths of the users and roles whose logins get the policy, if the caller may read them."""
    paths = set()
    for mount, method in _visible(settings, "read", "sys/auth").items():
        if method["type"] not in ROLES:
            continue
        folder, _ = ROLES[method["type"]]
        for path, role in _read_folder(settings, f"auth/{mount}{folder}").items():
            if ADMINISTRATORS in (role.get("token_policies") or ()):
                paths.add(path)
    return paths


def _giving_token_roles(settings: GlobalOptions) -> set[str]:
    """Returns the paths of the token roles by which a caller who lacks the policy can get it."""
    paths = set()
    for path, role in _read_folder(settings, "auth/token/roles").items():
        has_allowed = role.get("allowed_policies") or role.get("allowed_policies_glob")
        has_disallowed = role.get("disallowed_policies") or role.get("disallowed_policies_glob")
        # A role that only disallows some policies gives all others. One without a list gives the caller's.
        is_allowed = _lists_policy(role, "allowed_policies") if has_allowed else has_disallowed
        if is_allowed and not _lists_policy(role, "disallowed_policies"):
            paths.add(path)
    return paths


def _lists_policy(role: Mapping[str, Any], field: str) -> bool:
    """Whether a token role names the administrators' policy in `field`, or in that field's globs."""
    return match(ADMINISTRATORS, role.get(field) or (), role.get(f"{field}_glob") or ())


def _giving_unix_rules(settings: GlobalOptions) -> dict[str, int | None]:
    """Maps the path of each rule of auth/unix that gives the policy to its uid, or to None for a gid."""
    unix_rules = _read_folder(settings, "auth/unix/users")
    return {
        path: rule.get("uid")
        for path, rule in unix_rules.items()
        if ADMINISTRATORS in rule.get("policies", ())
    }


def _read_folder(settings: GlobalOptions, folder: str) -> dict[str, Mapping[str, Any]]:
    """Returns the data of each name in a folder by its path, as far as the caller may read it."""
    paths = [f"{folder}/{name}" for name in _visible(settings, "list", folder).get("keys", ())]
    return {path: _visible(settings, "read", path) for path in paths}


def _roles_of(person: Mapping[str, Any]) -> set[str]:
    """Returns the paths of the users and roles by which a person logs in."""
    paths = set()
    for alias in person["aliases"] or ():
        if alias["mount_type"] in ROLES:
            folder, key = ROLES[alias["mount_type"]]
            name = (alias["metadata"] or {}).get(key, alias["name"])
            paths.add(f"{alias['mount_path']}{folder}/{name}")
    return paths


def _visible(settings: GlobalOptions, operation: str, path: str) -> Mapping[str, Any]:
    """Returns the data at a path, or nothing if it is missing or closed to the caller."""
    try:
        return ask(settings, operation, path)["data"] or {}
    except Failure as failure:
        if failure.name == errors.AccessDenied.__name__:
            click.echo(f"aspen: the list may be incomplete, since you may not {operation} {path}", err=True)
        elif failure.name != errors.NotFound.__name__:
            raise
        return {}


def _every(settings: GlobalOptions, kind: str) -> list[Mapping[str, Any]]:
    """Returns all entities or groups, as far as the caller may list them."""
    ids = _visible(settings, "list", f"identity/{kind}/id").get("keys", ())
    return [subject for id_ in ids if (subject := _lookup(settings, kind, id=id_))]


def _lookup(settings: GlobalOptions, kind: str, **wanted: str) -> Mapping[str, Any]:
    return ask(settings, "update", f"identity/lookup/{kind}", wanted)["data"] or {}


@declare(Property.NODE_FIRST)
@click.command("update-policy", epilog=EXIT_CODES_HELP)
@click.pass_obj
def update_policy(settings: GlobalOptions) -> None:
    """Let the admins of each repository change its settings, as in a new cluster.

    It replaces the policy `people` that an earlier release has written, unless you have edited it.
    """
    path = f"sys/policies/acl/{EVERYBODY}"
    text = ask(settings, "read", path, missing=f"there is no policy {EVERYBODY}")["data"]["policy"]
    if text == built_in.FORMER_EVERYBODY_POLICY:
        ask(settings, "update", path, {"policy": built_in.EVERYBODY_POLICY})
    elif text != built_in.EVERYBODY_POLICY:
        raise Failure(
            f"the policy {EVERYBODY} was edited, so nothing was changed",
            advice=f"add sudo to its rule for forge/*, with `aspen secrets policy put {EVERYBODY} FILE`",
        )
    click.echo("the admins of a repository can change its settings")
