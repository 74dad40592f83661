"""The commands `aspen lock` and `aspen election`. An election is a lock whose holder publishes a value."""

import os
import sys
from collections.abc import Sequence
from typing import Final

import click

from aspenfs.client.connection import KeyRecord
from aspenfs.client.locks import ELECTIONS, LOCKS, TTL_MS_MIN, LockClaim, holders, owner, queue_prefix
from aspenfs.console.amounts import TIME
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import Failure, escape_bytes, failures, flush, print_bytes, print_json
from aspenfs.console.properties import Property, declare
from aspenfs.console.watch_client import require_leader_option, watching_client
from aspenfs.errors import InvalidArgument
from aspenfs.features.kv.cli.lease import TTL
from aspenfs.features.kv.cli.lock_runner import LockRunner
from aspenfs.formats.text import json_bytes

_HOLDING_HELP: Final = """\b
COMMAND's environment:
  ASPEN_LOCK_TOKEN  the fencing token: greater for each later holder
  ASPEN_LOCK_KEY    the holder's key; the token is its create revision

Processes that COMMAND leaves running are killed before the release. Only a daemon with a session of its own
(setsid) stays, and only if COMMAND exits by itself.

\b
Exit codes: that of COMMAND (128 + N if signal N killed it), or
  124       --timeout has passed; COMMAND did not run
  125       the lease was lost; COMMAND was killed
  126, 127  COMMAND cannot be run, was not found
"""


def _name(ctx: click.Context, param: click.Parameter, text: str) -> bytes:
    name = os.fsencode(text)
    try:
        queue_prefix(LOCKS, name)
    except InvalidArgument as error:
        raise click.BadParameter(str(error)) from None
    return name


def _ttl(ctx: click.Context, param: click.Parameter, ttl_ms: int) -> int:
    if ttl_ms < TTL_MS_MIN:
        raise click.BadParameter(f"must be at least {TTL_MS_MIN // 1000}s")
    return ttl_ms


def _timeout(ctx: click.Context, param: click.Parameter, text: str | None) -> float | None:
    if text is None:
        return None
    return TIME.convert(text, param, ctx) / 1000


_name_argument = click.argument("name", callback=_name)
_command_argument = click.argument("command", nargs=-1, metavar="[-- COMMAND...]")
_ttl_option = click.option(
    "--ttl",
    "ttl_ms",
    type=TTL,
    default="15s",
    show_default=True,
    callback=_ttl,
    help="How long the lock stays held after its holder has died.",
)
_timeout_option = click.option(
    "--timeout",
    "timeout_s",
    metavar="TIME",
    callback=_timeout,
    help="Give up after this time (30s, 5m); 0 does not wait.  [default: never]",
)


@declare(Property.FOR_USERS)
@click.command(
    epilog=f"""\b
Examples:
  aspen lock db/migration -- ./migrate --all
  aspen lock backup --timeout 0 -- ./backup      unless it is running somewhere

{_HOLDING_HELP}"""
)
@_name_argument
@_command_argument
@_ttl_option
@_timeout_option
@json_option
@click.pass_obj
def lock(
    settings: GlobalOptions,
    name: bytes,
    command: Sequence[str],
    ttl_ms: int,
    timeout_s: float | None,
    as_json: bool,
) -> None:
    """Wait for the lock NAME, run COMMAND, and release the lock.

    Without COMMAND, print the fencing token and hold the lock until interrupted. Waiters are served in order.
    The lock is advisory: it excludes only other users of `aspen lock NAME`.
    """
    with failures():
        claim = LockClaim(settings.client, queue_prefix(LOCKS, name), owner(), ttl_ms)
    _hold(LockRunner(claim, f"the lock {escape_bytes(name)}"), command, timeout_s, as_json)


@declare(Property.FOR_USERS)
@click.group(
    epilog="""\b
Try:
  aspen election campaign scheduler "$HOSTNAME:8080" -- ./scheduler
  aspen election leader scheduler
  aspen election observe scheduler
"""
)
def election() -> None:
    """Choose one leader among your own processes. Advisory, as `aspen lock` is.

    For the leader of the cluster's nodes see `aspen leader`.
    """


@election.command(epilog=_HOLDING_HELP)
@_name_argument
@click.argument("value")
@_command_argument
@_ttl_option
@_timeout_option
@json_option
@click.pass_obj
def campaign(
    settings: GlobalOptions,
    name: bytes,
    value: str,
    command: Sequence[str],
    ttl_ms: int,
    timeout_s: float | None,
    as_json: bool,
) -> None:
    """Wait to lead NAME, run COMMAND, and resign.

    Observers see VALUE, such as an address. Without COMMAND, print the fencing token and lead until
    interrupted.
    """
    with failures():
        claim = LockClaim(settings.client, queue_prefix(ELECTIONS, name), os.fsencode(value), ttl_ms)
    _hold(LockRunner(claim, f"the leadership of {escape_bytes(name)}"), command, timeout_s, as_json)


@election.command()
@_name_argument
@json_option
@click.pass_obj
def leader(settings: GlobalOptions, name: bytes, as_json: bool) -> None:
    """Print the value of the leader of NAME; exit 1 without one."""
    with failures(), settings.client() as client:
        holder = next(holders(client, queue_prefix(ELECTIONS, name)))
        if holder is None:
            raise Failure(
                f"the election {escape_bytes(name)} has no leader",
                advice="`aspen election observe` waits for one",
                name="NotFound",
            )
        _print(holder, as_json)


@election.command()
@_name_argument
@require_leader_option
@json_option
@click.pass_obj
def observe(settings: GlobalOptions, name: bytes, require_leader: bool, as_json: bool) -> None:
    """Print the value of each leader of NAME, until interrupted.

    An empty line (null with --json) means that there is no leader.
    """
    with failures(), watching_client(settings, require_leader) as client:
        for holder in holders(client, queue_prefix(ELECTIONS, name)):
            _print(holder, as_json)


def _hold(holding: LockRunner, command: Sequence[str], timeout_s: float | None, as_json: bool) -> None:
    with failures(), holding:
        held = holding.acquire(timeout_s)
        token = str(held.create_revision)
        if command:
            sys.exit(
                holding.run(command, {"ASPEN_LOCK_TOKEN": token, "ASPEN_LOCK_KEY": os.fsdecode(held.key)})
            )
        if as_json:
            _print(held, as_json)
        else:
            click.echo(token)
        holding.keep()


def _print(claim: KeyRecord | None, as_json: bool) -> None:
    value = (claim.value or b"") if claim else b""
    if not as_json:
        print_bytes([escape_bytes(value).encode(), b"\n"])
    elif claim is None:
        print_json(None)
    else:
        print_json(
            {
                **json_bytes("key", claim.key),
                **json_bytes("value", value),
                "token": claim.create_revision,
                "lease": claim.lease,
            }
        )
    flush()
