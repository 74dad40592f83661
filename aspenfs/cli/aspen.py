"""The `aspen` program: its table of commands and its global options.

A command's module is imported only when the command runs, and this module must import nothing slow, so that
`aspen kv get` starts quickly.
"""

import math
import os
import signal
from typing import Any

import click

from aspenfs.client.connection import TIMEOUT_SECONDS
from aspenfs.console.options import USERS_COMMANDS, GlobalOptions, LazyGroup
from aspenfs.console.output import EXIT_CODES_HELP
from aspenfs.durations import parse_duration_s
from aspenfs.features import records
from aspenfs.host import installed

_TIMEOUT_SECONDS_MAX = 2_000_000  # poll(2) counts milliseconds in 31 bits

# name -> (module, attribute, what `aspen --help` says). Commands of a feature are in its record.
COMMANDS: dict[str, tuple[str, str, str]] = {
    "attach": ("aspenfs.cli.attach", "attach", "Mount an export on this host, as a client."),
    "backup": ("aspenfs.cli.backup", "backup", "Write the whole cluster into a file; verify one."),
    "ca": ("aspenfs.cli.ca", "ca", "The cluster's certificate authority: rotate."),
    "check": ("aspenfs.cli.check", "check", "Verify every row and every byte; repair offline."),
    "chunks": ("aspenfs.cli.chunks", "chunks", "Keep the bytes of files in an object store: move, status."),
    "completion": ("aspenfs.cli.completion", "completion", "Print the completion script of a shell."),
    "init": ("aspenfs.cli.init", "init", "Make a new cluster of one node, and mount it."),
    "install-system": (
        "aspenfs.cli.install_system",
        "install_system",
        "Mount helper, manual page, unit, completion: put in place.",
    ),
    "join": ("aspenfs.cli.join", "join", "Make this host a member of a cluster, and mount it."),
    "leader": ("aspenfs.cli.leader", "leader", "Who leads: transfer."),
    "member": ("aspenfs.cli.member", "member", "Who belongs to it: list, promote, demote, remove."),
    "recover": ("aspenfs.cli.recover", "recover", "Go on without a majority, as a new cluster."),
    "restart": (
        "aspenfs.cli.restart",
        "restart",
        "Replace the daemon, while programs go on using the mount.",
    ),
    "restore": ("aspenfs.cli.restore", "restore", "Make a new cluster of a backup; take a path out."),
    "sync": ("aspenfs.cli.sync", "sync", "Wait until everything written survives a loss of power."),
    "status": ("aspenfs.cli.status", "status", "Is it healthy, and if not, what to do."),
    "ticket": ("aspenfs.cli.ticket", "ticket", "What lets a new node in: create, list, revoke."),
}
for _record in records():
    COMMANDS.update(_record.commands)


class _Seconds(click.FloatRange):
    """Converts a duration such as 30s or 5m, or any number, to seconds."""

    name = "time like 30, 500ms or 5m"  # as click words a refusal: "is not a valid ..."

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        seconds = parse_duration_s(value.strip().lower()) if isinstance(value, str) else None
        return super().convert(value if seconds is None else seconds, param, ctx)


def _print_version(ctx: click.Context, param: click.Parameter, asked: bool) -> None:
    if asked:
        click.echo(f"aspen {installed.release() or '(not installed)'}")
        ctx.exit()


def _clamp_timeout(ctx: click.Context, param: click.Parameter, seconds: float) -> float:
    """Caps --timeout, including `inf`, at the longest timeout that a socket supports. Rejects NaN."""
    if math.isnan(seconds):
        raise click.BadParameter("it is not a number")
    return min(seconds, _TIMEOUT_SECONDS_MAX)


_EPILOG = f"""\b
Try:
  aspen init demo /mnt/aspen          a new cluster, on this host
  aspen ticket create                 prints what to run on the next one
  aspen status
  aspen kv put app/db/host db1.example.net
  aspen kv get app/db/host
  aspen kv --help

\b
Without the Debian package, for mount -t aspen, /etc/fstab, the manual pages and completion:
  aspen install-system

{EXIT_CODES_HELP}"""


@click.group(
    cls=LazyGroup, table=COMMANDS, epilog=_EPILOG, context_settings={"help_option_names": ["-h", "--help"]}
)
@click.option(
    "--state-dir",
    metavar="DIR",
    envvar="ASPEN_STATE_DIR",
    help="Where the node keeps its state. Default: $ASPEN_STATE_DIR, else /var/lib/aspenfs for "
    "root, else ~/.local/state/aspenfs.",
)
@click.option(
    "--timeout",
    "timeout_s",
    metavar="SECONDS",
    type=_Seconds(min=0, min_open=True),
    default=TIMEOUT_SECONDS,
    show_default=True,
    callback=_clamp_timeout,
    help="How long to wait for the daemon's answer.",
)
@click.option(
    "--version",
    is_flag=True,
    expose_value=False,
    is_eager=True,
    callback=_print_version,
    help="Show the version and end.",
)
@click.pass_context
def aspen(ctx: click.Context, state_dir: str | None, timeout_s: float) -> None:
    """Talks to the aspenfs daemon of this host: its keys, its health.

    It finds the daemon by its state directory. Everything it writes is on disk when it returns.
    """
    ctx.obj = GlobalOptions(state_dir or None, timeout_s, ctx.invoked_subcommand in USERS_COMMANDS)


def _on_broken_pipe(number: int, frame: object) -> None:
    """Handles SIGPIPE: terminates if stdout or stderr is the broken pipe. Otherwise the failed write raises
    an error.
    """
    import select

    outputs = select.poll()
    for descriptor in (1, 2):
        outputs.register(descriptor, 0)
    if any(events & (select.POLLERR | select.POLLHUP) for _, events in outputs.poll(0)):
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)
        os.kill(os.getpid(), signal.SIGPIPE)


def main() -> None:
    """Runs `aspen`. Like other Unix tools, it terminates with SIGPIPE when the reader of its output exits."""
    signal.signal(signal.SIGPIPE, _on_broken_pipe)
    try:
        aspen(prog_name="aspen")
    finally:
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # no handler runs during the last flush
