"""The `aspen` program: its table of commands and its global options.

A command's module is imported only when the command runs, and this module must import nothing slow, so that
`aspen kv get` starts quickly.
"""

import importlib
import math
import os
import signal
from typing import Any

import click
from click.core import ParameterSource

from aspenfs.console.client import TIMEOUT_SECONDS, ControlClient
from aspenfs.console.output import EXIT_CODES_HELP, failures
from aspenfs.features import records
from aspenfs.host import installed
from aspenfs.host.paths import StateDirectory, state_directory

_TIMEOUT_SECONDS_MAX = 2_000_000  # poll(2) counts milliseconds in 31 bits

# name -> (module, attribute, what `aspen --help` says). Commands of a tree are in its record.
COMMANDS: dict[str, tuple[str, str, str]] = {
    "backup": ("aspenfs.cli.backup", "backup", "Write the whole cluster into a file; verify one."),
    "ca": ("aspenfs.cli.ca", "ca", "The cluster's certificate authority: rotate."),
    "check": ("aspenfs.cli.check", "check", "Verify every row and every byte; repair offline."),
    "chunks": ("aspenfs.cli.chunks", "chunks", "Keep the bytes of files in an object store: move, status."),
    "completion": ("aspenfs.cli.completion", "completion", "Print the completion script of a shell."),
    "election": (
        "aspenfs.features.kv.cli.lock",
        "election",
        "A leader among your processes: campaign, observe.",
    ),
    "init": ("aspenfs.cli.init", "init", "Make a new cluster of one node, and mount it."),
    "install-system": (
        "aspenfs.cli.install_system",
        "install_system",
        "Mount helper, manual page, unit, completion: put in place.",
    ),
    "join": ("aspenfs.cli.join", "join", "Make this host a member of a cluster, and mount it."),
    "leader": ("aspenfs.cli.leader", "leader", "Who leads: transfer."),
    "lock": ("aspenfs.features.kv.cli.lock", "lock", "Run a command on one host at a time."),
    "member": ("aspenfs.cli.member", "member", "Who belongs to it: list, promote, demote, remove."),
    "recover": ("aspenfs.cli.recover", "recover", "Go on without a majority, as a new cluster."),
    "restore": ("aspenfs.cli.restore", "restore", "Make a new cluster of a backup."),
    "sync": ("aspenfs.cli.sync", "sync", "Wait until everything written survives a loss of power."),
    "status": ("aspenfs.cli.status", "status", "Is it healthy, and if not, what to do."),
    "ticket": ("aspenfs.cli.ticket", "ticket", "What lets a new node in: create, list, revoke."),
}
for _record in records():
    COMMANDS.update(_record.commands)


class LazyGroup(click.Group):
    """A click group that imports each command on first use. `table` supplies the short help without an
    import.
    """

    def __init__(self, *args: Any, table: dict[str, tuple[str, str, str]], **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.table = table

    def list_commands(self, ctx: click.Context) -> list[str]:
        return sorted(self.table)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in self.table:
            return None
        module, attribute, _ = self.table[cmd_name]
        command: click.Command = getattr(importlib.import_module(module), attribute)
        _add_state_dir_option(command)
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Commands"):
            formatter.write_dl([(name, self.table[name][2]) for name in self.list_commands(ctx)])


class GlobalOptions:
    """The values of the global options, passed to every command as the click context's `obj`."""

    def __init__(self, state_dir: str | None, timeout_s: float) -> None:
        self._state_dir, self.timeout_s = state_dir, timeout_s

    @property
    def directory(self) -> StateDirectory:
        with failures():
            return state_directory(os.environ, os.geteuid(), self._state_dir)

    def client(self, **options: Any) -> ControlClient:
        return ControlClient(str(self.directory.control_socket), **{"timeout_s": self.timeout_s, **options})


def _add_state_dir_option(command: click.Command) -> None:
    """Adds a hidden --state-dir option to a command and its subcommands, so that it is also accepted after
    their names.
    """
    # a LazyGroup does this in get_command
    if isinstance(command, click.Group) and not isinstance(command, LazyGroup):
        for each in command.commands.values():
            _add_state_dir_option(each)
    if not any("--state-dir" in param.opts for param in command.params):
        command.params.append(
            click.Option(
                ["--state-dir"], metavar="DIR", hidden=True, expose_value=False, callback=_choose_state_dir
            )
        )


def _choose_state_dir(ctx: click.Context, param: click.Parameter, chosen: str | None) -> None:
    if chosen is not None and isinstance(ctx.obj, GlobalOptions):
        ctx.obj = GlobalOptions(chosen, ctx.obj.timeout_s)
        root = ctx.find_root()
        root.params["state_dir"] = chosen
        root.set_parameter_source("state_dir", ParameterSource.COMMANDLINE)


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
For mount -t aspen, /etc/fstab, man mount.aspen, and shell completion, also of keys:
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
    type=click.FloatRange(min=0, min_open=True),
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
    ctx.obj = GlobalOptions(state_dir or None, timeout_s)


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
