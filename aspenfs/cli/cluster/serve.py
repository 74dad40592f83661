"""`aspen serve`: creates, joins or continues a node, and runs it in the foreground, as a container does.

The command stays as the first process, which reaps orphans and passes signals on. Its child prepares the
state directory, and then becomes the keeper by `mount.aspen -f`.
"""

import os
import signal
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import click
import trio

from aspenfs.cli import mount
from aspenfs.cli.cluster.bootstrap import (
    NodeOptions,
    NodePlan,
    StateDirectorySetup,
    mountpoint_argument,
    node_options,
)
from aspenfs.cli.cluster.join import await_warnings, request_admission
from aspenfs.cluster.peers import tickets
from aspenfs.console.options import GlobalOptions
from aspenfs.console.output import Failure, failures
from aspenfs.console.properties import Property, declare
from aspenfs.daemon.options.mount_options import is_client, join_options
from aspenfs.host import user_files
from aspenfs.host.mountpoint import first_names, set_immutable
from aspenfs.host.processes import descendants
from aspenfs.host.state_directory import identity

_STOPPING: Final = frozenset({signal.SIGTERM, signal.SIGINT})
_PASSED_ON: Final = _STOPPING | {signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2}


@declare(Property.OWN_OUTPUT, Property.ANY_HOST)
@click.command(
    epilog="""\b
Examples:
  aspen serve /mnt/aspen --create demo
  aspen serve /mnt/aspen --ticket-file /run/secrets/ticket -o forget_options,unseal=/run/secrets/unseal
  aspen serve /mnt/aspen                                   continues, or else fails
  aspen serve --no-mount --ticket-file /run/secrets/ticket
  aspen serve /mnt/builds -o client=/run/secrets/client,bg

The exit code is 0 after SIGTERM, SIGINT or an unmount, 1 or 2 for a refusal or a usage error, and 32 if the
mount has failed. docs/containers.md shows it under Docker, Podman and Kubernetes.
"""
)
@mountpoint_argument
@click.option("--create", metavar="NAME", help="If there is no node yet, create the new cluster NAME.")
@click.option(
    "--ticket-file",
    metavar="FILE",
    type=click.Path(path_type=Path, readable=False),
    help="If there is no node yet, join with the ticket in FILE.",
)
@click.option("--learner", is_flag=True, help="Join as a member that does not vote.")
@click.option(
    "--writable-mountpoint", is_flag=True, help="Leave DIR writable while nothing is mounted on it."
)
@node_options
@click.pass_context
def serve(
    context: click.Context,
    directory: str,
    create: str | None,
    ticket_file: Path | None,
    learner: bool,
    writable_mountpoint: bool,
    node: NodeOptions,
) -> None:
    """Mount at DIR and stay in the foreground, with the log on stderr, as the main process of a container.

    A node that is in the state directory continues. An empty state directory is an error without --create or
    --ticket-file, so a lost volume never becomes a new cluster by itself. With -o client=FILE it mounts as a
    client. SIGTERM unmounts, and writes everything to the disk.

    An empty DIR becomes immutable, so that no program saves files there while the mount is absent. To remove
    it, first run `chattr -i DIR`.
    """
    is_member = not is_client(node.mount_options)
    if (create is not None) + (ticket_file is not None) + (not is_member) > 1:
        raise click.UsageError("specify only one of --create, --ticket-file and -o client=")
    if learner and ticket_file is None:
        raise click.UsageError("--learner needs --ticket-file")
    settings: GlobalOptions = context.obj
    with failures():
        is_joining = ticket_file is not None and identity.read(node.directory(settings).path) is None

    def warn_of_voters() -> None:
        for warning in await_warnings(node.directory(settings), learner) if is_joining else ():
            click.echo(f"aspen: warning: {warning}", err=True)

    _continue_in_child(warn_of_voters)
    with failures():
        if is_member:
            _prepare(settings, directory, node, create, ticket_file, learner)
        names_directory = is_member or node.own_state_dir or context.find_root().params["state_dir"]
        lists = node.option_lists(settings) if names_directory else list(node.mount_options)
    words = [
        *([f"listen={node.listen}"] if node.listen else []),
        *(f"advertise={address}" for address in node.advertise),
    ]
    with suppress(OSError):  # it exists, perhaps as a dead mount; the mount reports anything else
        os.makedirs(directory)
    options = (word for listed in (*lists, join_options(words)) if listed for word in ("-o", listed))
    prepare = partial(_protect, is_wanted=not writable_mountpoint)
    sys.exit(mount.main(["-f", create or mount.OWN_CLUSTER, directory or "--no-mount", *options], prepare))


def _protect(path: str, *, is_wanted: bool) -> None:
    """Makes the mountpoint immutable or, unless that `is_wanted`, writable. One with files is left alone."""
    if is_wanted and first_names(path):  # the daemon warns of these files, and they must stay movable
        return
    try:
        set_immutable(path, is_wanted)
    except OSError as error:
        if is_wanted:
            cause = f"its file system refuses `chattr +i` ({error.strerror})"
            if isinstance(error, PermissionError):
                cause = "`chattr +i` needs root, and in a container --cap-add LINUX_IMMUTABLE"
            click.echo(f"aspen: {path} stays writable while the mount is absent: {cause}", err=True)


def _continue_in_child(meanwhile: Callable[[], None]) -> None:
    """Returns in a new child. This process stays until that has ended, and exits as it does, even if the
    thread that runs `meanwhile` has not finished.
    """
    awaited = _PASSED_ON | {signal.SIGCHLD}
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if it is ignored, no exit code is kept
    signal.pthread_sigmask(signal.SIG_BLOCK, awaited)  # PID 1 gets only signals that it blocks or handles
    descendants.adopt()
    if not (child := os.fork()):
        descendants.signal_at_death_of_parent(signal.SIGTERM)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _STOPPING | {signal.SIGCHLD})  # the keeper does the rest
        return
    threading.Thread(target=meanwhile, daemon=True).start()  # it inherits the blocked signals
    while (code := descendants.reap().get(child)) is None:
        if (number := signal.sigwait(awaited)) != signal.SIGCHLD:
            os.kill(child, number)
    # A negative code is the signal that has killed the child: a requested stop gives 0, any other 128 + N.
    os._exit(code if code >= 0 else 0 if -code in _STOPPING else 128 - code)


def _prepare(
    settings: GlobalOptions,
    mountpoint: str,
    node: NodeOptions,
    create: str | None,
    ticket_file: Path | None,
    learner: bool,
) -> None:
    """Makes sure that the state directory holds a node."""
    path = node.directory(settings).path
    if (existing := identity.read(path)) is not None:
        if create == existing.name:
            advice = "remove --create, which would make a new cluster if this state directory were lost"
            click.echo(f"aspen: {create} already exists, and is started with its data; {advice}", err=True)
    elif create is not None:
        plan = NodePlan(settings, create, mountpoint, node)
        signal.pthread_sigmask(signal.SIG_BLOCK, _STOPPING)  # or the next start would find half a node
        with StateDirectorySetup(plan.directory):
            plan.write_first_node()
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _STOPPING)
        click.echo(f"aspen: the cluster {create} is created", err=True)
    elif ticket_file is not None:
        ticket = tickets.decode(user_files.read_text(ticket_file, tickets.TEXT_BYTES_MAX))
        if ticket.sets_up:
            raise Failure(
                f"{ticket_file}: a --setup ticket can only be used with `aspen join`, "
                "which sets up a whole host",
                advice="create a ticket without --setup, "
                "and give this member an auto-unseal key with -o unseal=",
            )
        plan = NodePlan(settings, ticket.cluster_name, mountpoint, node, joining=True)
        with StateDirectorySetup(plan.directory):
            joined = trio.run(request_admission, plan, ticket, learner).identity
        click.echo(f"aspen: {joined.name} has admitted this host as node {joined.node_id}", err=True)
    else:
        raise Failure(
            f"{path} does not contain a node",
            advice="mount the volume that has it; or join with --ticket-file FILE; or create a new, empty "
            "cluster with --create NAME",
        )
