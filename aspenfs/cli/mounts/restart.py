"""`aspen restart`: replaces the daemon while the mount stays."""

import os
from collections.abc import Sequence
from dataclasses import replace

import click

from aspenfs import errors
from aspenfs.cli.mount import plan
from aspenfs.cli.mounts.keeper_client import KeptMount
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import EXIT_CODES_HELP, Failure, failures, print_json
from aspenfs.console.properties import Property, declare
from aspenfs.daemon.options.mount_options import (
    FORGET,
    MountOptions,
    changed_words,
    join_options,
    parse_mount,
    remembered_name,
    split_options,
)
from aspenfs.daemon.state_lock import holder_pid
from aspenfs.daemon.takeover.keeper_messages import Message
from aspenfs.host.installation import installed
from aspenfs.host.state_directory.paths import StateDirectory


@declare(Property.ANY_MOUNT)
@click.command(
    epilog=f"""\b
Examples:
  aspen restart                              after an upgrade
  aspen restart -o http=127.0.0.1:8200       with one more option
  aspen restart -o log_level=debug,metrics=  NAME= clears an address or a file

\b
With --json: {{"mountpoint", "release", "pid", "pause_s", "warnings"}}

{EXIT_CODES_HELP}"""
)
@click.argument("mountpoint", required=False)
@click.option(
    "-o",
    "option_lists",
    metavar="OPTIONS",
    multiple=True,
    help="Change these mount options, and keep all others.",
)
@json_option
@click.pass_obj
def restart(
    settings: GlobalOptions, mountpoint: str | None, option_lists: tuple[str, ...], as_json: bool
) -> None:
    """Replace the daemon by the one that is installed now, without unmounting.

    Programs wait for a moment, and keep their open files, locks and working directories. Open secrets stay
    open. Connections to the control socket and to HTTP close. If the new daemon cannot start, the mount stays
    as it was.

    MOUNTPOINT chooses a mount. Without it, a host that is no member restarts all its clients.
    """
    for of_mount in settings.mounts(mountpoint):
        _restart_and_report(of_mount.directory, option_lists, as_json)


def _restart_and_report(directory: StateDirectory, option_lists: tuple[str, ...], as_json: bool) -> None:
    with failures():
        options, report = replace_daemon(directory, option_lists)
    release = installed.release()
    pid = holder_pid(directory)
    warnings = report.get("warning", "").splitlines()
    if as_json:
        facts = {"mountpoint": options.mountpoint, "release": release, "pid": pid}
        print_json(facts | {"pause_s": round(report["pause_s"], 3), "warnings": warnings})
        return
    click.echo(
        f"{options.mountpoint or options.name} is served by release {release} now (pid {pid}); "
        f"programs waited {report['pause_s']:.1f} s"
    )
    for warning in warnings:
        click.echo(f"warning: {warning}", err=True)
    is_all_remembered = all(map(remembered_name, split_options(option_lists)))
    if option_lists and FORGET in options.words:
        click.echo(f"note: a start with {FORGET} has only the options of its command line", err=True)
    elif options.unit and not is_all_remembered:
        click.echo(f"note: {options.unit} starts and reloads with the options in /etc/aspenfs", err=True)


def replace_daemon(directory: StateDirectory, option_lists: Sequence[str]) -> tuple[MountOptions, Message]:
    """Returns the options and the report of the new daemon."""
    while True:
        kept_mount = KeptMount.require(directory)
        options = kept_mount.at_same_place(_changed(kept_mount, option_lists))
        try:
            return options, kept_mount.restart(options, plan(options))
        except errors.Conflict:
            continue  # another restart came first, and its options stay too
        except errors.Unavailable as error:
            raise Failure(str(error), name="Unavailable") from None
        except KeyboardInterrupt:
            click.echo("\nthe restart continues; `aspen status` waits for it to finish", err=True)
            raise


def _changed(kept: KeptMount, option_lists: Sequence[str]) -> MountOptions:
    """Returns the options of the running mount with these changes. Raises InvalidArgument."""
    running = kept.options
    words = changed_words([*running.words, f"state_dir={running.state_dir}"], option_lists)
    spec = running.name if running.subtree == "/" else f"{running.name}:{running.subtree}"
    options = parse_mount(spec, running.mountpoint, [join_options(words)], environ=os.environ, uid=kept.uid)
    return replace(options, acl=running.acl) if options.acl is None else options
