"""The commands `aspen lock` and `aspen election`. An election is a lock whose holder publishes a value."""

import os
import sys
from collections.abc import Sequence
from typing import Final

import click

from aspenfs.client.connection import KeyRecord
from aspenfs.console.amounts import TIME
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import Failure, escape_bytes, failures, flush, print_bytes, print_json
from aspenfs.console.watch_client import require_leader_option, watching_client
from aspenfs.features.kv.cli.claims import LockClaim, follow
from aspenfs.features.kv.cli.lease import TTL
from aspenfs.features.kv.cli.lock_runner import LockRunner
from aspenfs.limits import NAME_BYTES_MAX
from aspenfs.text import json_bytes

LOCKS, ELECTIONS = b"locks/", b"elections/"
_TTL_MS_MIN: Final = 2_000  # a shorter lease would not outlast a change of leader

_HOLDING_HELP: Final = """\b
COMMAND's environment:
  ASPEN_LOCK_TOKEN  the fencing token: greater for each later holder
  ASPEN_LOCK_KEY    the holder's key; the token is its create revision

Processes that COMMAND leaves running are ended before the release. Only a daemon with a session of its own
(setsid) stays, and only if COMMAND exits by itself.

\b
Exit codes: that of COMMAND (128 + N if signal N ended it), or
  124       --timeout has passed; COMMAND did not run
  125       the lease was lost; COMMAND was ended
  126, 127  COMMAND cannot be run, was not found
"""


def _name(ctx: click.Context, param: click.Parameter, text: str) -> bytes:
    name = os.fsencode(text)
    if len(name) > NAME_BYTES_MAX or {b"", b".", b".."} & set(name.split(b"/")):
        raise click.BadParameter(f"use a name like backup or db/migration, of at most {NAME_BYTES_MAX} bytes")
    return name


def _ttl(ctx: click.Context, param: click.Parameter, ttl_ms: int) -> int:
    if ttl_ms < _TTL_MS_MIN:
        raise click.BadParameter(f"the shortest is {_TTL_MS_MIN // 1000}s")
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
    help="How long a holder that has died keeps the others waiting.",
)
_timeout_option = click.option(
    "--timeout",
    "timeout_s",
    metavar="TIME",
    callback=_timeout,
    help="Give up after this time (30s, 5m); 0 does not wait.  [default: never]",
)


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
    owner = os.fsencode(f"pid {os.getpid()} on {os.uname().nodename}")
    claim = LockClaim(settings, LOCKS + name + b"/", owner, ttl_ms)
    _hold(LockRunner(claim, f"the lock {escape_bytes(name)}"), command, timeout_s, as_json)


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
    claim = LockClaim(settings, ELECTIONS + name + b"/", os.fsencode(value), ttl_ms)
    _hold(LockRunner(claim, f"the leadership of {escape_bytes(name)}"), command, timeout_s, as_json)


@election.command()
@_name_argument
@json_option
@click.pass_obj
def leader(settings: GlobalOptions, name: bytes, as_json: bool) -> None:
    """Print the value of the leader of NAME; exit 1 without one."""
    with failures(), settings.client() as client:
        claims = next(follow(client, ELECTIONS + name + b"/"))
        if not claims:
            raise Failure(
                f"the election {escape_bytes(name)} has no leader",
                advice="`aspen election observe` waits for one",
                name="NotFound",
            )
        _print(claims[0], as_json)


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
        printed = None
        for claims in follow(client, ELECTIONS + name + b"/"):
            if claims[:1] != printed:
                printed = claims[:1]
                _print(claims[0] if claims else None, as_json)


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
