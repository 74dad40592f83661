"""`aspen access`: who may use a resource, what somebody holds, and why one action is allowed or refused."""

import os
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import click

from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import EXIT_CODES_HELP, EXIT_REFUSED, escape_text, print_json
from aspenfs.console.properties import Property, declare
from aspenfs.console.table import print_table
from aspenfs.features.access.cli.requests import report
from aspenfs.features.access.core.identity.labels import people_labels
from aspenfs.features.access.core.policies.folders import extent
from aspenfs.host.mount_table import aspen_mounts

_ACTIONS: Final = ("read", "write", "list", "delete", "destroy", "propose", "admin")


@declare(Property.BY_LOGIN)
@click.group(
    epilog=f"""\b
Try:
  aspen access who secret/app/db
  aspen access show ann
  aspen access check ann write forge/app

\b
PATH is a secret or another path of Vault's API, kv/KEY, forge/NAME, topics/NAME or exports/NAME.
It may be an absolute path inside the mount. A shared folder is exports/NAME, with the name of its share.
NAME is an entity, a local user, a @group, a client, a login such as userpass:ann, or a token's accessor.

{EXIT_CODES_HELP}"""
)
def access() -> None:
    """Who may do what, and by which rule."""


def _ask(settings: GlobalOptions, method: str, as_json: bool, **params: str) -> Any:
    """Returns the daemon's answer. Prints its notes, and with `as_json` all of it."""
    if any(os.fsencode(text).decode(errors="replace") != text for text in params.values()):
        raise click.UsageError("names and paths must be UTF-8")
    answer = report(settings, f"access.{method}", **params).result
    if as_json:
        print_json(answer)
    else:
        for note in answer["notes"]:
            click.echo(f"aspen: {escape_text(note)}", err=True)
    return answer


def _resolved(path: str) -> str:
    """Follows the links of an absolute path that leads into a mount, and ends a directory with a slash."""
    if path.startswith("/"):
        real = os.path.realpath(path)
        if any(real.startswith(f"{mount.mountpoint}/") for mount in aspen_mounts()):
            is_folder = path.endswith("/") or os.path.isdir(real)
            return f"{real}/" if is_folder else real
    return path


def _table(head: str, rows: Iterable[Sequence[str]], empty: str) -> None:
    # People choose the names of their keys and tokens, which must not control the terminal.
    print_table(head.split(), [[escape_text(cell) for cell in row] for row in rows], empty=empty)


def _called(answer: Mapping[str, Any], name: str) -> str:
    """Returns a login in place of an entity's generated name."""
    return people_labels(answer).get(name, name)


def _print_rights(rights: Iterable[Mapping[str, Any]], first: str, empty: str) -> None:
    """Prints one line for all actions that a credential has by one rule; in a folder, with their place.

    `first` is the field of a right that becomes the first column: "name" or "path".
    """
    lines: dict[tuple[str, ...], dict[str, None]] = {}  # the actions, in order, by the other cells
    columns = "WITH RULE"
    for right in rights:
        cells = [right["credential"], right["rule"]]
        if "except" in right:  # only the rights in a folder have it
            columns = "WHERE WITH RULE"
            cells.insert(0, extent(right["path"], right["except"]))
        lines.setdefault((right[first], *cells), {})[right["action"]] = None
    rows = ((name, ",".join(actions), *cells) for (name, *cells), actions in sorted(lines.items()))
    _table(f"{first.upper()} MAY {columns}", rows, empty)


@access.command()
@click.argument("path")
@json_option
@click.pass_obj
def who(settings: GlobalOptions, path: str, as_json: bool) -> None:
    """List who may read or change PATH, and by which rule.

    For a folder, that includes the rights to single secrets and subfolders in it.
    """
    answer = _ask(settings, "who", as_json, path=_resolved(path))
    if not as_json:
        labels = people_labels(answer)
        rights = ({**right, "name": labels.get(right["name"], right["name"])} for right in answer["rights"])
        _print_rights(rights, "name", "nobody")


@access.command()
@click.argument("name")
@json_option
@click.pass_obj
def show(settings: GlobalOptions, name: str, as_json: bool) -> None:
    """List the credentials that NAME holds or has made, and its groups and rights."""
    answer = _ask(settings, "show", as_json, name=name)
    if as_json:
        return
    state = ", disabled" if answer["disabled"] else ""
    called = escape_text(_called(answer, answer["name"]))
    entity = f"entity {answer['id']}" if answer["id"] else "no entity"
    click.echo(f"{called} ({entity}{state})")
    groups = [*answer["groups"], *(f"{group} (local)" for group in answer["local_groups"])]
    click.echo(f"groups: {', '.join(groups) or 'none'}\n")
    held = answer["credentials"]
    rows = (
        (
            credential["credential"],
            credential["expires"][:19] + "Z" if credential["expires"] else "-",
            ",".join(credential["policies"]),
        )
        for credential in held
    )
    _table("CREDENTIAL EXPIRES POLICIES", rows, "no credentials")
    click.echo()
    shown = {credential["credential"] for credential in held}
    if others := [entry for entry in answer.get("inventory", ()) if entry["credential"] not in shown]:
        rows = ((entry["relation"], entry["made_by"] or "-", entry["credential"]) for entry in others)
        _table("RELATION MAKER CREDENTIAL", rows, "")
        click.echo()
    _print_rules(held)
    click.echo()
    _print_rights(answer["rights"], "path", "no repositories, topics or exports")


def _print_rules(credentials: Iterable[Mapping[str, Any]]) -> None:
    """Prints each rule once, except those of the policy `default` for sys/ and auth/token/."""
    rows = set()
    for credential in credentials:
        for rule in credential["rules"]:
            is_only_default = list(rule["policies"]) == ["default"]
            if is_only_default and rule["path"].startswith(("sys/", "auth/token/")):
                continue
            form = "additive" if rule.get("additive") else "ranked"
            rows.add((rule["path"], ",".join(rule["capabilities"]), ",".join(rule["policies"]), form))
    _table("PATH CAPABILITIES POLICY FORM", sorted(rows), "no rules of policies")


@access.command()
@click.argument("name")
@click.argument("action", type=click.Choice(_ACTIONS), metavar="ACTION")
@click.argument("path")
@json_option
@click.pass_obj
def check(settings: GlobalOptions, name: str, action: str, path: str, as_json: bool) -> None:
    """Explain whether NAME may do ACTION on PATH. The exit code is 1 if not.

    ACTION is read or write; for secrets also list, delete or destroy, for keys delete, and for repositories
    propose or admin.
    """
    answer = _ask(settings, "check", as_json, name=name, action=action, path=_resolved(path))
    if not as_json:
        click.echo(f"{name} may {'' if answer['allowed'] else 'not '}{action} {path}")
        rows = (
            (
                "allowed" if decision["allowed"] else "refused",
                decision["credential"],
                decision["way"],
                decision["rule"],
            )
            for decision in answer["decisions"]
        )
        _table("RESULT WITH BY RULE", rows, "none of its credentials is accepted for this action")
        inside = answer.get("inside", ())
        if any(right["except"] or right["path"] != answer["path"] for right in inside):
            click.echo()
            _print_rights(inside, "name", "")
    if not answer["allowed"]:
        raise SystemExit(EXIT_REFUSED)
