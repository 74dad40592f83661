"""`aspen recover --force-new-cluster`: makes a new cluster from one node's data after the quorum is lost for
good.
"""

import os
import sys
from pathlib import Path

import click

from aspenfs import errors
from aspenfs.backup.quorum_recovery import NodeInspection, QuorumRecoveryResult, force_new_cluster, inspect
from aspenfs.cli.cluster.bucket_login import print_borrowed
from aspenfs.cli.mounts.mount_advice import mount_line
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import EXIT_CODES_HELP, EXIT_REFUSED, Failure, failures, print_json
from aspenfs.console.progress import ProgressReporter
from aspenfs.console.properties import Property, declare
from aspenfs.daemon.state_lock import ENDING_S, StateLock, is_serving
from aspenfs.features.setup.service import choices
from aspenfs.host.state_directory.paths import StateDirectory, state_directory
from aspenfs.host.system import SystemClock, SystemEntropy

_WARNING = """\
{path} holds node {node} of the cluster {name}.
  Its log ends with entry {last_index} of term {last_term}; {applied_index} are applied.
  Other members: {others}

This creates a NEW cluster from this node's data. Before you confirm:

  1. Do this only if a majority of the members is permanently lost. If the nodes can be started again, the
     cluster recovers by itself and loses nothing.
  2. Acknowledged writes that are not in this node's log are lost. If several nodes are left, run this
     without --yes on each, and recover the one with the greatest term, then the greatest entry.
  3. Writes in this log that were never acknowledged become part of the new cluster.
  4. The old members must never run again under this name: their clients would write into a dead cluster.
     (They cannot join this one: it has another id, other keys, another CA.) Empty their state directories,
     and let them join again with tickets.
  5. Chunks of files that only the lost nodes had are gone. The command reports how many.

A copy of the state directory made now costs nothing but space:  cp -a {path} {path}.before

Then:  aspen recover --force-new-cluster --yes{state_dir}
"""


@declare(Property.DESTRUCTIVE)
@click.command(
    epilog=f"""\b
Examples:
  aspen recover --force-new-cluster            show this node's data, and the effect
  aspen recover --force-new-cluster --yes      do it

\b
With --json: {{"cluster", "node", "applied", "last_index", "last_term", "others"}}, and with --yes
{{"cluster", "cluster_id", "node", "revision", "missing_chunks"}}.

{EXIT_CODES_HELP}
Without --yes it changes nothing, and exits with 1.
"""
)
@click.option("--force-new-cluster", is_flag=True, help="Create a new cluster from this node's data.")
@click.option(
    "--yes", is_flag=True, help="Perform the recovery. Without this option, only show what it would do."
)
@click.option(
    "--state-dir",
    "own_state_dir",
    metavar="DIR",
    help="The node's state directory; the same as aspen --state-dir.",
)
@json_option
@click.pass_obj
def recover(
    settings: GlobalOptions, force_new_cluster: bool, yes: bool, own_state_dir: str | None, as_json: bool
) -> None:
    """Recover from the loss of the quorum: offline, on one node, when the others are permanently lost."""
    if not force_new_cluster:
        raise click.UsageError("recovery needs --force-new-cluster")
    with failures(), ProgressReporter(quiet=as_json) as reporter:
        directory = settings.directory
        if own_state_dir:
            directory = state_directory(os.environ, os.geteuid(), os.path.abspath(own_state_dir))
        path = directory.path
        if not path.is_dir():
            raise Failure(
                f"no node found: {path} does not exist", advice="name another directory with --state-dir"
            )
        try:
            lock = StateLock.acquire(directory, wait_s=ENDING_S)
        except errors.Busy as error:
            advice = "cannot recover a running node: unmount it first"
            if not is_serving(directory):
                advice = "if its boot waits for a quorum, first run `systemctl stop MOUNTPOINT`"
            raise Failure(str(error), advice=advice) from error
        with lock:
            if not yes:
                inspection = inspect(path)
            else:
                recovered = _force(path, reporter)
    if yes:
        _print_result(recovered, path, as_json)
    else:
        _warn(inspection, path, own_state_dir, as_json)
        sys.exit(EXIT_REFUSED)


def _force(path: Path, reporter: ProgressReporter) -> QuorumRecoveryResult:
    return force_new_cluster(path, SystemClock(), SystemEntropy(), reporter.say)


def _warn(found: NodeInspection, path: Path, own_state_dir: str | None, as_json: bool) -> None:
    if as_json:
        print_json(
            {
                "cluster": found.node.name,
                "node": found.node.node_id,
                "applied": found.applied_index,
                "last_index": found.last_index,
                "last_term": found.last_term,
                "others": list(found.others),
            }
        )
        return
    click.echo(
        _WARNING.format(
            path=path,
            node=found.node.node_id,
            name=found.node.name,
            last_index=found.last_index,
            last_term=found.last_term,
            applied_index=found.applied_index,
            others=", ".join(found.others) or "none known",
            state_dir=f" --state-dir {own_state_dir}" if own_state_dir else "",
        ),
        nl=False,
    )


def _print_result(made: QuorumRecoveryResult, path: Path, as_json: bool) -> None:
    name = made.node.name
    if as_json:
        print_json(
            {
                "cluster": name,
                "cluster_id": made.node.cluster_id.hex(),
                "node": made.node.node_id,
                "revision": made.index,
                "missing_chunks": made.missing_chunks,
            }
        )
        return
    click.echo(f"{path} holds the new cluster {name}, of this node alone; revision {made.index}")
    click.echo(f"  mount it:    {mount_line(name, StateDirectory(path))}")
    was_set_up = (path / choices.FILE_NAME).exists()
    ticket = "aspen ticket create --setup" if was_set_up else "aspen ticket create"
    click.echo(f"  more nodes:  {ticket}, once it is mounted; old members must be emptied first")
    click.echo(
        "  clients:     each stays disconnected until it gets a new line from: aspen client rotate NAME"
    )
    print_borrowed(made.borrowed)
    if made.missing_chunks:
        click.echo(
            f"LOST: {made.missing_chunks} chunks of files are not on this disk; reading them fails. "
            "aspen check names the files",
            err=True,
        )
