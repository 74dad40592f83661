"""`aspen restore`: restores a backup as a new cluster of one node, in an empty state directory."""

import os
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import click

from aspenfs import errors
from aspenfs.backup.chunk_placement import RestoreDestination
from aspenfs.backup.restore import RestoreResult
from aspenfs.backup.restore import restore as restore_from
from aspenfs.cli import bucket_login
from aspenfs.cli.backup import describe_backup, open_input, print_lost, progress_callback
from aspenfs.cli.bootstrap import StateDirectorySetup
from aspenfs.cli.mount_advice import mount_line
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import EXIT_CODES_HELP, EXIT_REFUSED, Failure, failures, format_size, print_json
from aspenfs.console.progress import ProgressReporter
from aspenfs.host.paths import StateDirectory, state_directory
from aspenfs.host.system import SystemClock, SystemEntropy


@click.command(
    epilog=f"""\b
Examples:
  aspen restore /srv/backups/demo-2026-11-25.aspen --state-dir /var/lib/aspenfs
  ssh vault 'zstd -dc demo.aspen.zst' | aspen restore - --name demo2
  aspen restore demo.aspen --chunks s3://storage/demo2

\b
The new cluster has an id, keys and a CA of its own, and this host as its only member: nodes of the old one
cannot meet it by mistake. Revisions go on behind the backup's. Every byte is verified on the way; after an
error the directory is as empty as it was.
With --json: {{"state_directory", "cluster", "cluster_id", "node", "revision", "backup"}}; "backup" as
aspen backup --json has it.

{EXIT_CODES_HELP}"""
)
@click.argument("file", metavar="FILE")
@click.option(
    "--state-dir",
    "own_state_dir",
    metavar="DIR",
    help="Where the new node keeps its state, as aspen --state-dir; missing, or empty.",
)
@click.option("--name", metavar="NAME", help="What the new cluster is called.  [default: as in the backup]")
@click.option("--chunks", metavar="s3://BUCKET/PREFIX", help="Put the chunks there, into an empty prefix.")
@json_option
@click.pass_obj
def restore(
    settings: GlobalOptions,
    file: str,
    own_state_dir: str | None,
    name: str | None,
    chunks: str | None,
    as_json: bool,
) -> None:
    """Make a new cluster of the backup in FILE (- is stdin)."""
    with failures(), ProgressReporter(quiet=as_json) as reporter:
        directory = settings.directory
        if own_state_dir:
            directory = state_directory(os.environ, os.geteuid(), os.path.abspath(own_state_dir))
        made = _restore(file, directory, name, chunks, reporter)
    if as_json:
        print_json(
            {
                "state_directory": str(directory.path),
                "cluster": made.node.name,
                "cluster_id": made.node.cluster_id.hex(),
                "node": made.node.node_id,
                "revision": made.index,
                "backup": describe_backup(made.header, made.end, made.lost),
            }
        )
    else:
        _print_result(made, directory.path, chunks)
    if 0 < made.header.kept_until_ns < time.time_ns():
        click.echo("this backup's objects are not kept any more: aspen check shows what is left", err=True)
    if made.lost:
        sys.exit(EXIT_REFUSED)


def _restore(
    file: str, directory: StateDirectory, name: str | None, chunks: str | None, reporter: ProgressReporter
) -> RestoreResult:
    with open_input(file) as source, ExitStack() as stack:
        destination = None
        if chunks is not None:
            address = bucket_login.located(chunks)
            destination = RestoreDestination(address, stack.enter_context(bucket_login.open_bucket(address)))
        try:
            making = StateDirectorySetup(directory)
        except errors.Busy as error:
            raise Failure(str(error), advice="restore it into a directory that nobody uses") from error
        with making:
            reporter.say("reading")
            made = restore_from(
                source,
                file,
                directory.path,
                name=name,
                clock=SystemClock(),
                entropy=SystemEntropy(),
                progress=progress_callback(reporter),
                destination=destination,
            )
            making.keep()
            own = [destination.address] if destination is not None else []
            bucket_login.save_login(directory.path, [*made.borrowed, *own])
    return made


def _print_result(made: RestoreResult, path: Path, chunks: str | None) -> None:
    end, name = made.end, made.node.name
    click.echo(
        f"{path} holds the new cluster {name}: {end.rows:,} rows, {end.blobs:,} chunks, "
        f"{format_size(end.row_bytes + end.blob_bytes)}, revision {made.index}"
    )
    click.echo(f"  mount it:    {mount_line(name, StateDirectory(path))}")
    click.echo("  more nodes:  aspen ticket create, once it is mounted; each begins with an empty directory")
    click.echo("  old nodes belong to the old cluster: do not mount them any more under this name")
    if chunks is None:
        bucket_login.print_borrowed(made.borrowed)
    elif made.borrowed:
        click.echo(f"  once mounted, it copies the old cluster's objects to {chunks}: aspen chunks status")
    print_lost(made.lost)
