"""`aspen account admin` and `update-policy`: the commands for the groups of `core/identity/built_in.py`."""

import shlex
from collections.abc import Mapping
from typing import Any

import click

from aspenfs import errors
from aspenfs.access.cli.identity import find_entity, shown_name
from aspenfs.access.cli.requests import ask
from aspenfs.access.core.identity import built_in
from aspenfs.access.core.identity.built_in import ADMINISTRATORS, EVERYBODY
from aspenfs.access.core.policies import rules
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import EXIT_CODES_HELP, Failure, escape_bytes, print_json
from aspenfs.console.properties import Property, declare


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
@click.option("--remove", is_flag=True, help="Take the role away.")
@json_option
@click.pass_obj
def admin(settings: GlobalOptions, name: str | None, remove: bool, as_json: bool) -> None:
    """Make the person NAME an administrator. Without NAME, list the administrators.

    An administrator may do everything on the pages and by a login that no policy denies them, and is an admin
    of every repository. The role is the membership in the group `aspen-admins`, and applies at once.
    The list also has whoever gets the policy of that name otherwise, such as through a provider's group.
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
    """Returns the administrators' group, if there is one. Raises Failure if it has only their name."""
    group = _lookup(settings, "group", name=ADMINISTRATORS)
    if group and ADMINISTRATORS not in group["policies"]:
        raise Failure(
            f"the group {ADMINISTRATORS} lacks the policy of that name, so it makes no administrators",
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
                f"your policy {ADMINISTRATORS} has no additive rule, so it makes no administrators",
                advice="move its holders to a copy with another name, delete it, and try again",
            )
        click.echo(f"aspen: the policy {ADMINISTRATORS} was edited, and stays as it is", err=True)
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
    others = [_lookup(settings, "group", id=id_) for id_ in person["group_ids"] if id_ != group.get("id")]
    if group:
        ask(settings, "update", "identity/group/edit", {"name": ADMINISTRATORS, "remove_ids": [person["id"]]})
    subgroups = group.get("member_group_ids") or ()
    for holder in (person, *others):
        if ADMINISTRATORS in holder["policies"] or holder["id"] in subgroups:
            raise Failure(
                f"{name} is still an administrator, since {holder['name']} has the policy {ADMINISTRATORS}",
                advice=f"`aspen access show {shlex.quote(name)}` lists their groups and policies",
            )


def _print_members(settings: GlobalOptions, as_json: bool) -> None:
    """Prints the people who have the administrators' policy, and each other group that gives it as @NAME."""
    own_group = _checked_group(settings)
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
    people = {
        person["id"]: person for person in _every(settings, "entity") if ADMINISTRATORS in person["policies"]
    }
    for group in giving.values():
        for id_ in group.get("member_entity_ids") or ():
            people[id_] = _lookup(settings, "entity", id=id_)
    other_groups = [group for group in giving.values() if group["name"] != own_group.get("name")]
    names = sorted([*map(shown_name, people.values()), *(f"@{group['name']}" for group in other_groups)])
    if as_json:
        print_json(names)
        return
    for name in names:
        click.echo(escape_bytes(name.encode()))


def _every(settings: GlobalOptions, kind: str) -> list[Mapping[str, Any]]:
    """Returns all entities or groups, as far as the caller may list them."""
    try:
        ids = ask(settings, "list", f"identity/{kind}/id")["data"]["keys"]
    except Failure as failure:
        if failure.name == errors.AccessDenied.__name__:
            click.echo(f"aspen: there may be more, since you may not list identity/{kind}/id", err=True)
        elif failure.name != errors.NotFound.__name__:
            raise
        return []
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
