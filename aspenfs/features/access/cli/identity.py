"""`aspen identity`: lists, links and disables entities, and revokes all that somebody holds."""

import shlex
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

import click

from aspenfs import errors
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import EXIT_CODES_HELP, Failure, local_time, print_json
from aspenfs.console.properties import Property, declare
from aspenfs.console.table import is_for_person
from aspenfs.features.access.cli import sign_out
from aspenfs.features.access.cli.answers import ResolvedName
from aspenfs.features.access.cli.exposure.command import exposed
from aspenfs.features.access.cli.requests import ask, follow, resolve
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.identity import end_dates
from aspenfs.features.access.core.identity.labels import alias_labels
from aspenfs.features.access.core.identity.names import is_generated
lazy from aspenfs.features.access.cli import vault_routes

_TOKENS_SHOWN_MAX: Final = 20


@declare(Property.NODE_FIRST, Property.BY_LOGIN)
@click.group(
    epilog="\nTry:\n  aspen identity link ann unix:ann userpass:ann     one person, two ways in\n  aspen "
    "identity group developers --add ann         @developers in the forge\n  aspen identity group ops "
    "--alias oidc:operations  members by a claim\n  aspen identity disable ann                        "
    "disables her until `enable`\n  aspen identity until ann 2030-01-31               disables her "
    "after that day\n  aspen identity revoke ann                         revokes all her credentials "
    "permanently\n  aspen identity exposed ann                        what to rotate after she has "
    "left\n\nWHO is an entity's name or id, a login as METHOD:NAME, where METHOD is the path below "
    f"auth/, or any other name\nthat `aspen access` or `aspen audit` prints.\n\n{EXIT_CODES_HELP}"
)
def identity() -> None:
    """The people and machines behind logins, and their groups."""


identity.add_command(sign_out.command)
identity.add_command(exposed)


def _alias(settings: GlobalOptions, given: str) -> tuple[str, str]:
    """Returns the mount accessor and the name of METHOD:NAME. Raises Failure if there is no such method."""
    method, _, name = given.partition(":")
    methods = ask(settings, "read", "sys/auth")["data"]
    if not name or f"{method}/" not in methods:
        known = ", ".join(path.rstrip("/") for path in methods)
        raise Failure(
            f"invalid alias {given!r}: expected METHOD:NAME", advice=f"the enabled auth methods are {known}"
        )
    return methods[f"{method}/"]["accessor"], name


def _lookup(settings: GlobalOptions, kind: str, **wanted: str) -> Mapping[str, Any]:
    return ask(settings, "update", f"identity/lookup/{kind}", wanted)["data"] or {}


def _by_alias(settings: GlobalOptions, given: str) -> Mapping[str, Any]:
    accessor, name = _alias(settings, given)
    return _lookup(settings, "entity", alias_mount_accessor=accessor, alias_name=name)


def _find(settings: GlobalOptions, who: str) -> Mapping[str, Any]:
    entity = _lookup(settings, "entity", name=who) or _lookup(settings, "entity", id=who)
    return entity or (_by_alias(settings, who) if ":" in who else {})


def find_entity(
    settings: GlobalOptions, who: str, *, creates: bool = False, to_grant: bool = False
) -> Mapping[str, Any]:
    """Returns the entity of WHO. With `creates`, somebody who has none yet gets one."""
    advice = "`aspen identity list` shows the identities; `aspen identity link NAME METHOD:NAME` creates one"
    try:
        known = resolve(settings, who, to_grant=to_grant)
    except Failure as failure:
        if failure.name != "NotFound":
            raise
        raise Failure(failure.message, advice=advice) from None  # scripts know it as Refused
    creates_for_role = creates and who.startswith("approle:")
    if known is None or (creates_for_role and not known["id"]):
        if creates_for_role:
            with suppress(Failure):  # a write creates the entity of a role, under that name
                ask(settings, "update", f"identity/entity/name/{who}", {"disabled": True})
        if entity := _find(settings, who):
            return entity
    if known is None:
        raise Failure(f"there is no identity {who!r}", advice=advice)
    if known["is_deleted"]:
        raise Failure(f"{who} was deleted", advice="use `aspen audit search` to find its audit records")
    if known["id"]:
        return _lookup(settings, "entity", id=known["id"])
    if not creates:
        raise Failure(f"{known['name']} has no identity yet", advice=advice)
    return _create_entity(settings, who, known)


def _create_entity(settings: GlobalOptions, who: str, known: ResolvedName) -> Mapping[str, Any]:
    """Creates the entity of somebody who has none, by their login or else by their name."""
    if known["alias"]:
        accessor, _, name = known["alias"].partition(":")
        new_alias = ask(
            settings, "update", "identity/entity-alias", {"mount_accessor": accessor, "name": name}
        )
        return _lookup(settings, "entity", id=new_alias["data"]["canonical_id"])
    if known["namesake"]:
        ask(settings, "update", "identity/entity", {"name": known["namesake"], "disabled": True})
        return _lookup(settings, "entity", name=known["namesake"])
    raise Failure(f"{who} is a token or a client, not an identity", advice="use `aspen identity revoke`")


def shown_name(entity: Mapping[str, Any]) -> str:
    """Returns an entity's name, or a login in place of a generated one."""
    logins = [label for label in alias_labels(entity) if ":" in label]
    return _printable(logins[0] if logins and is_generated(entity["name"]) else entity["name"])


def _emails(entity: Mapping[str, Any]) -> list[str]:
    """Returns the addresses that providers have claimed for an entity."""
    return [
        f"<{email['email']}>" if email["verified"] else f"<{email['email']}> (unverified)"
        for email in entity.get("provider_emails", ())
    ]


def typed_end_date(ctx: click.Context, param: click.Parameter, text: str | None) -> str:
    """Converts a parameter to the field `until`, which is empty for `never`."""
    if text is None or text == "never":
        return ""
    try:
        return end_dates.from_typed(text, time.time_ns())
    except errors.InvalidArgument as error:
        raise click.BadParameter(str(error)) from None


def shown_end_date(until: str) -> str:
    return local_time(fields.time_ns({"until": until}, "until"), zone=True)


def _printable(text: str) -> str:
    """Returns a text that a login may have chosen in a form that is safe for a terminal."""
    return text if text.isprintable() else ascii(text)


@declare(Property.NODE_FIRST)  # also as `aspen account list`
@identity.command("list")
@json_option
@click.pass_obj
def list_(settings: GlobalOptions, as_json: bool) -> None:
    """List all people and machines, with their logins."""
    try:
        info = ask(settings, "list", "identity/entity/id")["data"]["key_info"]
    except Failure as failure:
        if failure.name != "NotFound":
            raise
        info = {}
    entities = sorted(
        ({"id": id_, **entity} for id_, entity in info.items()), key=lambda entity: entity["name"]
    )
    if as_json:
        print_json(entities)
        return
    width = max((len(entity["name"]) for entity in entities), default=0)
    for entity in entities:
        state = "disabled" if entity["disabled"] else "enabled"
        logins = " ".join([*alias_labels(entity), *_emails(entity)])
        if "until" in entity:
            logins += f" (until {shown_end_date(entity['until'])})"
        click.echo(f"{entity['name']:<{width}}  {state:<8}  {_printable(logins)}".rstrip())


@identity.command()
@click.argument("who")
@json_option
@click.pass_obj
def show(settings: GlobalOptions, who: str, as_json: bool) -> None:
    """Show the aliases, groups and policies of WHO."""
    entity = find_entity(settings, who)
    groups = [_lookup(settings, "group", id=id_) for id_ in entity["group_ids"]]
    group_names = sorted(group["name"] for group in groups)
    if as_json:
        print_json({**entity, "groups": group_names})
        return
    policies = {policy for holder in (entity, *groups) for policy in holder["policies"]}
    lines = {
        "name": [entity["name"]],
        "id": [entity["id"]],
        "state": ["disabled" if entity["disabled"] else "enabled"],
        "aliases": alias_labels(entity),
        "groups": group_names,
        "policies": sorted(policies),
        "metadata": [f"{key}={value}" for key, value in (entity["metadata"] or {}).items()],
    }
    if "until" in entity:
        lines["until"] = [shown_end_date(entity["until"])]
    if emails := _emails(entity):
        lines["email"] = emails
    for label, values in lines.items():
        click.echo(f"{label:<8}  {_printable(', '.join(values)) or '-'}")


@declare(Property.DESTRUCTIVE)
@identity.command()
@click.argument("who")
@click.pass_obj
def disable(settings: GlobalOptions, who: str) -> None:
    """Disable WHO at once, on every host. Its tokens and keys work again after `enable`.

    After a theft, use `aspen identity revoke`.
    """
    entity = find_entity(settings, who, creates=True)
    ask(settings, "update", f"identity/entity/id/{entity['id']}", {"disabled": True})
    click.echo(f"{shown_name(entity)} is disabled")


@identity.command()
@click.argument("who")
@click.pass_obj
def enable(settings: GlobalOptions, who: str) -> None:
    """Let WHO in again, also with the tokens that have not expired meanwhile."""
    entity = find_entity(settings, who, to_grant=True)
    ask(settings, "update", f"identity/entity/id/{entity['id']}", {"disabled": False})
    click.echo(f"{shown_name(entity)} is enabled")
    known = resolve(settings, entity["id"], with_tokens=True) if entity["disabled"] else None
    if known and (tokens := known["tokens"]):
        shown = ", ".join(tokens[:_TOKENS_SHOWN_MAX])
        if len(tokens) > _TOKENS_SHOWN_MAX:
            shown += ", ..."
        click.echo(
            "aspen: these tokens are valid again, unless you run `aspen identity revoke`: "
            f"{_printable(shown)}",
            err=True,
        )


@identity.command("until", epilog='With --json: {"name", "until", "disabled"}.')
@click.argument("who")
@click.argument("until", metavar="WHEN", callback=typed_end_date)
@json_option
@click.pass_obj
def set_end_date(settings: GlobalOptions, who: str, until: str, as_json: bool) -> None:
    """Give WHO an end date, at which it is disabled with its tokens and client mounts.

    WHEN is a last day such as 2030-01-31, a time such as '2030-01-31 17:00', a duration such as 2w, or never.
    """
    path = f"identity/entity/id/{find_entity(settings, who, to_grant=True)['id']}"
    ask(settings, "update", path, {"until": until})
    entity = ask(settings, "read", path)["data"]
    name = shown_name(entity)
    if as_json:
        print_json({"name": entity["name"], "until": until or None, "disabled": entity["disabled"]})
    elif until:
        click.echo(f"the access of {name} ends on {shown_end_date(until)}")
    else:
        click.echo(f"{name} has no end date")
    if entity["disabled"]:
        click.echo(f"aspen: {name} stays disabled until `aspen identity enable {shlex.quote(who)}`", err=True)


@declare(Property.DESTRUCTIVE)
@identity.command(
    epilog='\nWith --json: {"name", "ended", "spared", "left", "failed"}; the last four are lists of '
    "texts.\nThe exit code is 1 if something could not be revoked. The command can be repeated.\n"
)
@click.argument("who")
@click.option("-n", "--dry-run", is_flag=True, help="Show what would be revoked, and change nothing.")
@click.option(
    "--spare-machines",
    is_flag=True,
    help="Keep the credentials that WHO created for machines. Do not use it after a theft.",
)
@json_option
@click.pass_obj
def revoke(settings: GlobalOptions, who: str, dry_run: bool, spare_machines: bool, as_json: bool) -> None:
    """Revoke all credentials of WHO permanently: password, tokens, sessions, SSH keys and client mounts.

    The secret IDs and certificates that WHO has created for machines are revoked too, with their logins.
    Their approvals of unmerged patches are withdrawn. Groups and policies stay, so WHO can go on with a new
    password. It lists what it has revoked, and what it cannot revoke.
    """
    ended: list[str] = []

    def note(credential: str | None) -> None:
        if credential is not None:
            ended.append(credential)
            if not as_json:
                click.echo(f"{'would end' if dry_run else 'ended'}: {_printable(credential)}")

    method = "identity.preview" if dry_run else "identity.revoke"
    if spare_machines:
        method += "-own"
    answer = follow(settings, method, note, name=who)
    for text in answer.pop("notes"):
        click.echo(f"aspen: {_printable(text)}", err=True)
    if as_json:
        print_json({**answer, "ended": ended})
    else:
        lines = [] if ended else [f"{who} holds nothing that can be ended"]
        lines += [f"spared: {text}" for text in answer.get("spared", ())]
        lines += [f"not ended: {text}" for text in answer["left"]]
        click.echo("\n".join(map(_printable, lines)))
    if answer["failed"]:
        raise Failure(
            f"cannot revoke everything: {'; '.join(answer['failed'])}",
            advice="fix the cause, and run the command again",
        )


@identity.command()
@click.argument("name")
@click.argument("aliases", nargs=-1, required=True, metavar="METHOD:NAME...")
@click.option("-n", "--dry-run", is_flag=True, help="Show the rights that would move, and change nothing.")
@click.pass_obj
def link(settings: GlobalOptions, name: str, aliases: tuple[str, ...], dry_run: bool = False) -> None:
    """Link each login METHOD:NAME to the entity NAME, which is created if necessary.

    If such a login has had an entity with a generated name, that is merged into NAME, with its tokens.
    In a terminal, it first prints the rights that move.

    A link to unix:ACCOUNT records the uid that this member has for it. Repeat the command to record a
    changed uid, and this member's gids for the account's groups.
    """
    entity = _find(settings, name)
    for alias in aliases:
        _check_free(settings, entity, alias, _by_alias(settings, alias))
    wanted = [":".join(_alias(settings, alias)) for alias in aliases]
    if dry_run:
        for alias in aliases:
            print_link_preview(settings, entity.get("name", name), alias)
        return
    if entity and is_for_person():
        with suppress(Failure):  # a policy may allow the link, but not its preview
            for alias in aliases:
                print_link_preview(settings, entity["name"], alias, err=True)
    id_ = _edit(settings, "entity", name=entity.get("name", name), aliases=wanted)
    click.echo(f"{name} is {_printable(', '.join(alias_labels(find_entity(settings, id_))))}")


def print_link_preview(
    settings: GlobalOptions, name: str, login: str, groups: Sequence[str] = (), *, err: bool = False
) -> None:
    """Prints the rights that a link moves. `groups` are those that a new person will join."""
    preview = follow(settings, "identity.preview-link", None, name=name, login=login, groups=list(groups))
    for sentence in preview["moves"]:
        click.echo(f"with the link, {_printable(sentence)}", err=err)


@identity.command()
@click.argument("who")
@click.pass_obj
def inherit(settings: GlobalOptions, who: str) -> None:
    """Let WHO, or @GROUP, inherit the paths of a former owner of its name.

    A policy can build a path from a name, as in secret/data/{{identity.entity.name}}/*. If the name has
    belonged to somebody else before, such a path grants nothing until you run this command. WHO then has
    access to everything that the former owner has left there.
    """
    kind = "group" if who.startswith("@") else "entity"
    if kind == "group":
        subject = _lookup(settings, kind, name=who[1:])
    else:
        subject = find_entity(settings, who, to_grant=True)
    if not subject:
        raise Failure(f"there is no group {who[1:]!r}")
    _edit(settings, kind, name=subject["name"], inherit=True)
    click.echo(f"{subject['name']} has the paths that policies build from its names")


def _edit(settings: GlobalOptions, kind: str, **changes: Any) -> str:
    """Changes or creates an entity or a group in one transaction, and returns its id."""
    try:
        return str(ask(settings, "update", f"identity/{kind}/edit", changes)["data"]["id"])
    except Failure as failure:
        # A policy may allow only the routes that Vault has too.
        if failure.name != "AccessDenied" or "inherit" in changes:
            raise
    if kind == "entity":
        return vault_routes.link(settings, **changes)
    return vault_routes.edit_group(settings, **changes)


def _check_free(
    settings: GlobalOptions, entity: Mapping[str, Any], given: str, holder: Mapping[str, Any]
) -> None:
    """Raises Failure if `entity` has another alias in the method of the login `given`.

    `holder` is the entity that has this login now, if any. It only warns if userpass has no such user.
    """
    accessor, name = _alias(settings, given)
    method = given.partition(":")[0]
    gets_login = entity and entity["id"] != holder.get("id")
    for alias in entity["aliases"] if gets_login else ():
        if alias["mount_accessor"] == accessor:
            other = _printable(f"{method}:{alias['name']}")
            advice = f"`aspen identity unlink {shlex.quote(other)}` removes that alias"
            raise Failure(
                f"{entity['name']} already has the alias {other}, and can have only one per method",
                advice=advice,
            )
    if accessor.startswith("userpass_"):
        _warn_if_missing(settings, f"auth/{method}/users/{name}", f"auth/{method} has no user {name} yet")


def _warn_if_missing(settings: GlobalOptions, path: str, warning: str) -> None:
    try:
        ask(settings, "read", path)
    except Failure as failure:
        if failure.name == "NotFound":
            click.echo(f"aspen: warning: {_printable(warning)}", err=True)


@declare(Property.DESTRUCTIVE)
@identity.command()
@click.argument("alias", metavar="METHOD:NAME")
@click.pass_obj
def unlink(settings: GlobalOptions, alias: str) -> None:
    """Unlink the login METHOD:NAME from its entity. Its next login creates a new one.

    Its existing tokens stay with the entity.
    """
    if not (entity := _by_alias(settings, alias)):
        raise Failure(
            f"no identity has the alias {_printable(alias)}", advice="`aspen identity list` shows the aliases"
        )
    accessor = _alias(settings, alias)[0]
    [id_] = (linked["id"] for linked in entity["aliases"] if linked["mount_accessor"] == accessor)
    ask(settings, "delete", f"identity/entity-alias/id/{id_}")
    click.echo(f"{entity['name']} is no longer {_printable(alias)}")


@identity.command()
@click.argument("name")
@click.option("--add", multiple=True, metavar="WHO", help="Add this entity to the group.")
@click.option("--remove", multiple=True, metavar="WHO", help="Remove this entity from the group.")
@click.option(
    "--alias",
    metavar="METHOD:NAME",
    help="Sync the group's members from this external group of an auth method.",
)
@click.option("--policies", metavar="NAME,...", help="Replace the group's policies.")
@json_option
@click.pass_obj
def group(
    settings: GlobalOptions,
    name: str,
    add: tuple[str, ...],
    remove: tuple[str, ...],
    alias: str | None,
    policies: str | None,
    as_json: bool,
) -> None:
    """Show the group NAME, or create or change it."""
    # One request makes all changes. The group is then read and shown, whether or not it was changed.
    if alias and (add or remove):
        raise click.UsageError("--alias cannot be combined with --add or --remove")
    if add or remove or alias or policies is not None:  # an empty --policies is a change too
        added = [find_entity(settings, who, to_grant=True)["id"] for who in add]
        removed = [find_entity(settings, who)["id"] for who in remove]
        claim = alias and ":".join(_alias(settings, alias))
        _edit(settings, "group", name=name, add_ids=added, remove_ids=removed, alias=claim, policies=policies)
    if not (known := _lookup(settings, "group", name=name)):
        raise Failure(f"there is no group {name!r}", advice="create it with --add, --alias or --policies")
    _print_group(settings, known, as_json)
    if policies:
        for policy in known["policies"]:
            _warn_if_missing(settings, f"sys/policies/acl/{policy}", f"there is no policy {policy} yet")


def _print_group(settings: GlobalOptions, shown: Mapping[str, Any], as_json: bool) -> None:
    members = [_lookup(settings, "entity", id=id_) for id_ in shown["member_entity_ids"]]
    source = alias_labels({"aliases": [shown["alias"]] if shown["alias"] else []})
    if as_json:
        print_json({**shown, "members": sorted(member["name"] for member in members)})
        return
    names = sorted(map(shown_name, members))
    for label, values in {"members": names, "alias": source, "policies": shown["policies"]}.items():
        click.echo(f"{label:<8}  {_printable(', '.join(values)) or '-'}")
