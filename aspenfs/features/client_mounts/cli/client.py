"""`aspen client`: adds, lists, rotates, revokes and evicts the clients of exports."""

from collections.abc import Callable, Mapping
from typing import Any

import click

from aspenfs.cluster.peers import addresses
from aspenfs.console.amounts import Duration
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import EXIT_CODES_HELP, Failure, failures, format_duration, print_json, utc
from aspenfs.console.properties import Property, declare
from aspenfs.console.repeatable import if_missing
from aspenfs.console.table import print_table
from aspenfs.errors import Reason

_NOTES = ("began", "is_capped", "sealed", "owner")
LINE_JSON = '"client", "credentials", "command", "accessor", "ttl_s", "addresses"'
address_option = click.option(
    "--address",
    "pinned",
    metavar="HOST:PORT",
    multiple=True,
    help="Use only these members, in this order. Default: any member.",
)


def line_options[F: Callable[..., Any]](command: F) -> F:
    """Adds the options for a new client's credentials."""
    ttl = click.option(
        "--ttl",
        "ttl_ms",
        type=Duration("ttl", allows_zero=False),
        default="32d",
        show_default=True,
        help="Expire the token if it is not used for this long.",
    )
    quiet = click.option("-q", "--quiet", is_flag=True, help="Print only the credentials.")
    owner = click.option(
        "--owner",
        metavar="WHO",
        help="Set the client's owner. Disabling or revoking that person also applies to the client.",
    )
    return ttl(address_option(owner(quiet(command))))


def line_params(
    client: str, ttl_ms: int, pinned: tuple[str, ...], owner: str | None = None
) -> dict[str, Any]:
    return {"client": client, "ttl_s": -(-ttl_ms // 1000), "addresses": list(pinned), "owner": owner}


def _warn_sealed(found: Mapping[str, Any]) -> None:
    if found["sealed"]:
        sealed = ", ".join(found["sealed"])
        click.echo(
            f"warning: sealed members refuse clients ({sealed}): run `aspen secrets unseal --cluster`",
            err=True,
        )


def print_line(made: Mapping[str, Any], export: str, *, quiet: bool, as_json: bool) -> None:
    """Prints the line that mounts an export. `echo` is built into the shell, so ps(1) shows no token."""
    command = f"echo {made['credentials']} | aspen attach /mnt/{export}"
    if as_json:
        print_json({name: made[name] for name in made if name not in _NOTES} | {"command": command})
    elif quiet:
        click.echo(made["credentials"])
    else:
        unused = format_duration(made["ttl_s"])
        click.echo(f"on the host of the client {made['client']} run this line; it is shown only now:")
        click.echo(f"  {command}")
        click.echo(
            f"its token expires after {unused} without use; to revoke: aspen client revoke {made['client']}"
        )
    _warn_sealed(made)
    if made["is_capped"]:
        longest = format_duration(made["ttl_s"])
        click.echo(f"note: --ttl is capped at {longest}, the max_lease_ttl of auth/token", err=True)
    if made["began"]:
        click.echo(f"note: this node now listens for connections, at {made['addresses'][0]}", err=True)
    if not quiet and all(addresses.parse(address).is_loopback for address in made["addresses"]):
        click.echo(
            "note: the client works only on this host, since the members have only loopback addresses",
            err=True,
        )


@click.group(
    epilog="""\b
Try:
  aspen client add builds ci-2     prints the line to run on that host
  aspen client list
  aspen client revoke ci-2
"""
)
def client() -> None:
    """A client mounts an export with a token, and has no copy of the data and no key of the cluster."""


@client.command(epilog=f"With --json: {{{LINE_JSON}}}.\n\n{EXIT_CODES_HELP}")
@click.argument("export")
@click.argument("name")
@line_options
@if_missing(Reason.CLIENT_EXISTS)
@json_option
@click.pass_obj
def add(
    settings: GlobalOptions,
    *,
    export: str,
    name: str,
    ttl_ms: int,
    pinned: tuple[str, ...],
    quiet: bool,
    as_json: bool,
    owner: str | None,
) -> None:
    """Make a token for the client NAME, and print the line that mounts EXPORT with it.

    Several hosts may run the same line. They then have one name, and are revoked together.
    """
    with failures(), settings.client() as control:
        added = control.call("client.add", name=export, **line_params(name, ttl_ms, pinned, owner)).result
    print_line(added, export, quiet=quiet, as_json=as_json)


@client.command(epilog=f'With --json: {{"export", {LINE_JSON}}}.\n\n{EXIT_CODES_HELP}')
@click.argument("name")
@click.option(
    "--overlap",
    "overlap_s",
    type=Duration(allows_zero=False, unit_ms=1000),
    help="Keep the old token valid for this long, such as 7d. Default: revoke it at once, as after a theft.",
)
@line_options
@json_option
@click.pass_obj
def rotate(
    settings: GlobalOptions,
    *,
    name: str,
    overlap_s: int | None,
    ttl_ms: int,
    pinned: tuple[str, ...],
    quiet: bool,
    as_json: bool,
    owner: str | None,
) -> None:
    """Replace the token of the client NAME, and print its new line.

    Run the line on each of its hosts, or replace the file of their credentials. A mount that gets it within
    the overlap keeps its open files and locks. Repeat --address and --ttl if the client had them. It keeps
    its owner unless you name another.
    """
    params = line_params(name, ttl_ms, pinned, owner)
    with failures(), settings.client() as control:
        rotated = control.call("client.rotate", overlap_s=overlap_s or 0, **params).result
    print_line(rotated, rotated["export"], quiet=quiet, as_json=as_json)


def _session_row(session: Mapping[str, Any]) -> tuple[str, ...]:
    return (
        session["client"] or "?",
        session["export"] or "?",
        "connected" if session["connected"] else "away",
        session["member"],
        session["host"] or "-",
        session["address"] or "-",
        str(session["open_files"]),
        session["id"],
    )


def _session_json(session: Mapping[str, Any]) -> dict[str, Any]:
    since = utc(session["since_ns"]) if session["since_ns"] else None
    return {name: value for name, value in session.items() if name != "since_ns"} | {"since": since}


def _warn_silent(found: Mapping[str, Any]) -> None:
    if found["silent"]:
        click.echo(
            f"warning: no answer from {', '.join(found['silent'])}, whose clients are left out", err=True
        )


@client.command(
    "list",
    epilog=f"""\b
With --json: {{"clients": [{{"name", "export", "owner", "accessor", "expires"}}], "silent": [MEMBER],
"sealed": [MEMBER], "sessions": [{{"id", "client", "export", "member", "connected", "address",
"host", "release", "login", "since", "calls", "open_files"}}]}}. "host", "release" and "login"
(the method by which it logs in, or null) are reported by the client itself.

{EXIT_CODES_HELP}""",
)
@json_option
@click.pass_obj
def list_(settings: GlobalOptions, as_json: bool) -> None:
    """List the clients, and where each one is connected."""
    with failures(), settings.client() as control:
        listing = control.call("client.list").result
    if as_json:
        print_json({**listing, "sessions": [_session_json(session) for session in listing["sessions"]]})
        return
    rows = [_session_row(session) for session in listing["sessions"]]
    connected = {session["client"] for session in listing["sessions"]}
    for client in listing["clients"]:
        if client["name"] not in connected:
            state = "not connected" if client["expires"] else "token invalid"
            rows.append((client["name"], client["export"], state, "-", "-", "-", "-", "-"))
    head: tuple[str, ...] = ("CLIENT", "EXPORT", "STATE", "MEMBER", "HOST", "ADDRESS", "FILES", "SESSION")
    if owners := {client["name"]: client["owner"] for client in listing["clients"] if client.get("owner")}:
        head = (*head, "OWNER")
        rows = [(*row, owners.get(row[0], "-")) for row in rows]
    print_table(head, sorted(rows), empty="no clients: aspen export create makes the first one")
    _warn_silent(listing)
    _warn_sealed(listing)


@declare(Property.DESTRUCTIVE)
@client.command(epilog=EXIT_CODES_HELP)
@click.argument("name")
@json_option
@click.pass_obj
def revoke(settings: GlobalOptions, name: str, as_json: bool) -> None:
    """Revoke the token of the client NAME. Within seconds every member refuses it."""
    with failures(), settings.client() as control:
        control.call("client.revoke", name=name)
    if as_json:
        print_json({"name": name})
    else:
        click.echo(f"{name} is revoked")


@declare(Property.DESTRUCTIVE)
@client.command(epilog=EXIT_CODES_HELP)
@click.argument("which", metavar="NAME|SESSION")
@json_option
@click.pass_obj
def evict(settings: GlobalOptions, which: str, as_json: bool) -> None:
    """Close a client's session, which frees its locks and its removed files.

    Its token stays valid, so it connects again at once. To keep it out, use `aspen client revoke`.
    """
    with failures(), settings.client() as control:
        evicted = control.call("client.evict", name=which).result
    _warn_silent(evicted)
    if not (evicted["sessions"] or evicted.get("files")):
        raise Failure(
            f"{which} has no session", advice="`aspen client list` shows the sessions", name="NotFound"
        )
    if as_json:
        print_json({**evicted, "sessions": [_session_json(session) for session in evicted["sessions"]]})
        return
    for session in evicted["sessions"]:
        click.echo(f"session {session['id']} of {session['client']} at {session['member']} is closed")
    if evicted.get("files"):
        click.echo(f"the open files that were kept for {which} are released: {evicted['files']}")
