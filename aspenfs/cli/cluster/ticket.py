"""`aspen ticket`: creates, lists and revokes join tickets. A ticket admits one new node to the cluster."""

import shlex
import socket
import time
from collections.abc import Sequence

import click

from aspenfs.client.connection import ControlClient
from aspenfs.cluster.peers import addresses, tickets
from aspenfs.console.amounts import Duration
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import (
    EXIT_CODES_HELP,
    Failure,
    failures,
    flush,
    format_duration,
    local_time,
    print_json,
    utc,
)
from aspenfs.console.properties import Property, declare
from aspenfs.console.table import print_table
from aspenfs.host.loopback import is_loopback
lazy from aspenfs.cli.backup import backup_recipients
lazy from aspenfs.features.setup.service import choices

_MS_PER_S = 1_000
_NS_PER_S = 1_000_000_000
_SETUP_TTL_S_MAX = 3600  # since such a ticket opens all secrets


@click.group(
    epilog="""\b
Try:
  aspen ticket create            prints the line to run on the new host
  aspen ticket create --ttl 1d --learner
  aspen ticket list
"""
)
def ticket() -> None:
    """A ticket lets one new node join the cluster, once and for a short time.

    Whoever has a ticket can join, so hand it on as you would a password. The cluster keeps only a hash.
    """


@ticket.command(
    epilog=f"""\b
Examples:
  aspen ticket create
  aspen ticket create --setup
  aspen ticket create --ttl 2h --learner
  ssh db2 aspen join "$(aspen ticket create --quiet)" /mnt/aspen

\b
A node that `tools/up` or `mount -o create` has created has no network until its first ticket. Then
it gets the cluster's certificate authority, and listens: on every interface, port 7420, unless --listen
says otherwise.
With --json: {{"ticket", "id", "expires", "command", "learner", "setup", "began", "listen", "advertise"}}.

{EXIT_CODES_HELP}"""
)
@click.option(
    "--ttl",
    type=Duration("ttl", allows_zero=False),
    default="15m",
    show_default=True,
    help="How long the ticket is valid, such as 90s, 15m, 2h or 7d.",
)
@click.option(
    "--learner",
    is_flag=True,
    help="Let the node join as a learner, which keeps a full copy of the data but does not vote.",
)
@click.option(
    "--setup",
    "sets_up",
    is_flag=True,
    help="Give the new host everything that `aspen setup` gave this one. The ticket then opens all "
    "secrets, and is valid for an hour at most.",
)
@click.option(
    "--listen", metavar="HOST:PORT", help="The address to listen on, if this node is not listening yet."
)
@click.option(
    "--advertise",
    metavar="HOST:PORT",
    multiple=True,
    help="The address that other nodes use, if this node is not listening yet.",
)
@click.option("-q", "--quiet", is_flag=True, help="Print only the ticket.")
@json_option
@click.pass_obj
def create(
    settings: GlobalOptions,
    *,
    ttl: int,
    learner: bool,
    listen: str | None,
    advertise: tuple[str, ...],
    quiet: bool,
    as_json: bool,
    sets_up: bool = False,
) -> None:
    """Make a ticket, and print the `aspen join` line to run on the new host."""
    ttl_s = -(-ttl // _MS_PER_S)  # rounded up: never shorter than was asked for
    wanted = {"ttl_s": ttl_s, "listen": listen or "", "advertise": list(advertise)}
    if sets_up and ttl_s > _SETUP_TTL_S_MAX:
        raise click.UsageError("a ticket with --setup opens all secrets, so its --ttl must be at most 1h")
    with failures(), settings.client() as client:
        if sets_up:
            _share_setup(client, settings)
        created = client.call("ticket.create", **wanted).result
        if sets_up:
            client.call("ticket.grant", id=created["id"], ticket=created["ticket"])
            created["ticket"] = tickets.decode(created["ticket"])._replace(sets_up=True).encode()
            click.echo("warning: this ticket opens all secrets to the one host that joins with it", err=True)
    warn_of_loopback_names(created["listen"], created["advertise"])
    command = ["aspen", "join", created["ticket"], "/mnt/aspen", *(["--learner"] if learner else [])]
    if as_json:
        print_json(
            {
                "ticket": created["ticket"],
                "id": created["id"],
                "expires": utc(created["expires_ns"]),
                "command": command,
                "learner": learner,
                "setup": sets_up,
                "began": created["began"],
                "listen": created["listen"],
                "advertise": list(created["advertise"]),
            }
        )
    elif quiet:
        click.echo(created["ticket"])
    else:
        if created["began"]:
            click.echo(
                f"this node listens on {created['listen']} from now on, and is found at "
                f"{', '.join(created['advertise'])}"
            )
        until = local_time(created["expires_ns"], zone=True)
        click.echo(f"ticket {created['id']}, good for one node until {until}; on the new host run:")
        click.echo(f"  {shlex.join(command)}")
        if all(addresses.parse(address).is_loopback for address in created["advertise"]):
            click.echo(
                "it only works on this host: "
                "other hosts cannot reach this node until it is mounted with -o listen=HOST:PORT"
            )
    flush()


def _share_setup(client: ControlClient, settings: GlobalOptions) -> None:
    """Passes on the backups' recipients, and this host's choice of unsealing. Raises Sealed or Failure."""
    if not client.call("setup.shared").result:
        raise Failure("this cluster has not been set up", advice="run `aspen setup` first")
    if recipients := backup_recipients.read(settings):
        client.call("setup.shared", backup_recipients=recipients)
    if (chosen := choices.read(settings.directory.path)) and chosen.unseals is not None:
        client.call("setup.shared", unseals=chosen.unseals)


def warn_of_loopback_names(listen: str, advertise: Sequence[str]) -> None:
    """Warns if a node has only loopback because of a host name, as with Debian's 127.0.1.1 in /etc/hosts."""
    where = addresses.parse(listen, listen=True)
    hosts = [addresses.parse(address, own=True).host for address in advertise]
    names = [host for host in hosts if not is_loopback(host)]
    own_name = socket.gethostname().partition(".")[0]
    if loopback := _loopback_of(where.host):
        click.echo(
            f"warning: {where.host} resolves to the loopback address {loopback}, so no other host can join; "
            f'set "listen" to "*:{where.port}" in peer.json of the state directory, and run `aspen restart`',
            err=True,
        )
    elif names and all(name.partition(".")[0] == own_name and _loopback_of(name) for name in names):
        click.echo(
            f"warning: {names[0]} resolves to a loopback address here; another host can join only if it "
            "resolves that name to an address of this host",
            err=True,
        )


def _loopback_of(host: str) -> str:
    """Returns the address of a name other than localhost that resolves to loopback alone, else ""."""
    if not host or is_loopback(host):
        return ""
    try:
        resolved = [str(sockaddr[0]) for *_, sockaddr in socket.getaddrinfo(host, None)]
    except OSError:
        return ""
    return resolved[0] if all(map(is_loopback, resolved)) else ""


@ticket.command("list", epilog=EXIT_CODES_HELP)
@json_option
@click.pass_obj
def list_(settings: GlobalOptions, as_json: bool) -> None:
    """List the valid tickets, and those that were recently used or have expired."""
    with failures(), settings.client() as client:
        listed = client.call("ticket.list").items
    if as_json:
        print_json(
            [
                {
                    "id": row["id"],
                    "state": row["state"],
                    "created": utc(row["created_ns"]),
                    "expires": utc(row["expires_ns"]),
                    "node": row["node"] or None,
                }
                for row in listed
            ]
        )
    else:
        rows = [
            (row["id"], row["state"], _when(row["expires_ns"]), str(row["node"] or "-")) for row in listed
        ]
        empty = "no tickets: aspen ticket create creates one"
        print_table(("ID", "STATE", "EXPIRES", "USED BY NODE"), rows, empty=empty)
    flush()


def _when(time_ns: int) -> str:
    left_s = (time_ns - time.time_ns()) // _NS_PER_S
    return local_time(time_ns, zone=True) + (f" (in {format_duration(left_s)})" if left_s > 0 else "")


@declare(Property.DESTRUCTIVE)
@ticket.command(epilog=EXIT_CODES_HELP)
@click.argument("which", metavar="ID|TICKET")
@json_option
@click.pass_obj
def revoke(settings: GlobalOptions, which: str, as_json: bool) -> None:
    """Withdraw a ticket: nobody can join with it any more. A node that has joined stays a member."""
    with failures(), settings.client() as client:
        ticket_id = _revoke(client, which)
    if as_json:
        print_json({"id": ticket_id})
    else:
        click.echo(f"ticket {ticket_id} is withdrawn")


def _revoke(client: ControlClient, which: str) -> str:
    withdrawn: str = client.call("ticket.revoke", ticket=which).result["id"]
    return withdrawn
