"""`aspen restore`: restores a backup as a new cluster of one node, or lists or takes out one of its paths."""

import os
import stat
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import click

from aspenfs import errors
from aspenfs.backup import extraction
from aspenfs.backup.chunk_placement import RestoreDestination
from aspenfs.backup.restore import RestoreResult
from aspenfs.backup.restore import restore as restore_from
from aspenfs.backup.verification import Readable
from aspenfs.cli.backup.backup import (
    BACKUP_FILE,
    at_option,
    describe_backup,
    identity_option,
    interrupted_by_signals,
    open_input,
    point_choice,
    print_lost,
    progress_callback,
    read_identities,
    series_option,
    stored_before_option,
)
from aspenfs.cli.cluster import bucket_login
from aspenfs.cli.cluster.bootstrap import StateDirectorySetup
from aspenfs.cli.mounts.mount_advice import mount_line
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import (
    EXIT_CODES_HELP,
    EXIT_REFUSED,
    Failure,
    escape_bytes,
    failures,
    format_size,
    local_time,
    print_json,
    utc,
)
from aspenfs.console.progress import ProgressReporter
from aspenfs.console.properties import Property, declare
from aspenfs.host.state_directory.paths import StateDirectory, state_directory
from aspenfs.host.system import SystemClock, SystemEntropy
from aspenfs.stored.reader import NO_OWNER, Entry, RepositoryAdvice

_REVIVED: Final = (
    "WARNING: everything that was revoked since the backup is valid again: people, tokens, keys, grants"
)


@declare(Property.MAKES_NODE, Property.ANY_HOST)
@click.command(
    epilog=f"""\b
Examples:
  aspen restore s3://backups/demo --identity demo-keys.txt --at '2026-11-25 14:30'
  aspen restore /srv/backups/demo-2026-11-25.aspen --state-dir /var/lib/aspenfs
  ssh vault 'cat demo.aspen.zst.age' | aspen restore - --identity backup.key --name demo2
  aspen restore demo.aspen --chunks s3://storage/demo2
  aspen restore s3://backups/demo --identity demo-keys.txt --chunks s3://storage/demo2 --chunks-profile store
  aspen restore demo.aspen --list --path files/reports
  aspen restore demo.aspen --path files/reports/2026 --to /tmp/found
  aspen restore demo.aspen --path secrets/secret/app/db --keys demo-keys.txt

\b
The new cluster has an id, keys and a CA of its own, and this host as its only member: nodes of the old one
cannot join it by mistake. Revisions continue from the backup's. Every byte is verified on the way; after an
error the directory is as empty as it was.
With --json: {{"state_directory", "cluster", "cluster_id", "node", "revision", "backup"}}; "backup" as
`aspen backup --json` has it.

\b
--path creates no cluster, and needs no daemon. It copies a file or directory of files/, a key or directory of
kv/, or a repository of forge/, and replaces nothing. If a name must be left out, the exit code is 1.
With --json: {{"path", "entries", "bytes", "left_out", "unset", "repositories", "backup"}}; "left_out" are
{{"path", "cause"}}, and "unset" counts the attributes that could not be set. "repositories" are
{{"name", "lacks", "commands"}}: what each copy lacks, such as issues, and how to import it with its policy.
With --list and --json, for each entry: {{"name", "mode", "uid", "gid", "size", "modified", "target"}}.
From a bucket it fetches only what the path needs, and "backup" counts only those chunks.

\b
A path below secrets/ names one KV secret, whose newest version goes to stdout, or with --to into a file that
only you can read. The command asks for the backup's key shares, or reads them from stdin or --keys.
With --json: {{"path", "bytes"}}, which needs --to; with --list, {{"name"}} for each entry.

{EXIT_CODES_HELP}"""
)
@click.argument("file", metavar="FILE", type=BACKUP_FILE)
@click.option(
    "--state-dir",
    "own_state_dir",
    metavar="DIR",
    help="The state directory of the new node. It must be empty or not exist.",
)
@click.option("--name", metavar="NAME", help="The name of the new cluster.  [default: as in the backup]")
@click.option(
    "--chunks",
    metavar="s3://BUCKET/PREFIX",
    help="Store the chunks in this object store. The prefix must be empty.",
)
@click.option(
    "--chunks-profile",
    metavar="NAME",
    help="Take the endpoint, region and credentials for --chunks from this profile in ~/.aws.",
)
@click.option(
    "--pause-hooks", is_flag=True, expose_value=False, help="Has no effect: hooks always start paused."
)
@identity_option
@at_option
@stored_before_option
@series_option
@click.option("--path", metavar="PATH", help="Extract only this path of the mount, such as files/reports.")
@click.option(
    "--to",
    metavar="DIR",
    type=click.Path(file_okay=False),
    help="The directory into which --path extracts.  [default: .]",
)
@click.option(
    "--keys",
    metavar="FILE",
    type=click.Path(dir_okay=False, path_type=Path),
    help="To extract a secret, read the key shares or an auto-unseal key from this file.",
)
@click.option("--list", "lists", is_flag=True, help="List the directory that --path names; write nothing.")
@json_option
@click.pass_obj
def restore(
    settings: GlobalOptions,
    *,
    file: str,
    own_state_dir: str | None,
    name: str | None,
    chunks: str | None,
    identity_files: tuple[str, ...],
    path: str | None,
    to: str | None,
    lists: bool,
    as_json: bool,
    at_ns: int | None = None,
    stored_before_ns: int | None = None,
    keys: Path | None = None,
    series: int | None = None,
    chunks_profile: str | None = None,
) -> None:
    """Make a new cluster of the backup in FILE (- is stdin), or take one path out of it.

    The backup may be compressed with zstd and encrypted with age. FILE may also be s3://BUCKET/PREFIX, which
    has the restore points of continuous backups; that needs the bucket's credentials and --identity.
    """
    # The command has three modes: --list, --path, and a new cluster. The first two return early.
    has_cluster_option = (own_state_dir, name, chunks) != (None, None, None)
    _check_mode(path, to, lists=lists, has_cluster_option=has_cluster_option)
    if chunks_profile is not None and chunks is None:
        raise click.UsageError("--chunks-profile needs --chunks")
    choice = point_choice(file, at_ns, stored_before_ns, series)
    with failures():
        names = extraction.split_path(path or "")
        if path is not None and not (names or lists):
            raise click.UsageError("--path needs a path below files/, kv/, secrets/ or forge/")
        is_secret = names[:1] == [extraction.SECRETS]
        if keys is not None and not is_secret:
            raise click.UsageError(
                "--keys can only be used with --path secrets/…; to decrypt the backup, use --identity"
            )
        with open_input(file, read_identities(identity_files), choice) as source, interrupted_by_signals():
            if is_secret:
                from aspenfs.cli.backup.restore_secret import (  # it loads all engines
                    SecretRequest,
                    restore_secret,
                )

                request = SecretRequest(os.fsdecode(b"/".join(names[1:])), keys, to, lists, as_json)
                return restore_secret(source, file, request)
            if lists:
                return _list(source, file, names, as_json)
            if names:
                return _extract(source, file, names, Path(to or "."), as_json)
            directory = settings.directory
            if own_state_dir:
                directory = state_directory(os.environ, os.geteuid(), os.path.abspath(own_state_dir))
            with ProgressReporter(quiet=as_json) as reporter:
                restored = _restore(source, file, directory, name, chunks, chunks_profile, reporter)
    _report_cluster(restored, directory.path, chunks, as_json)


def _check_mode(path: str | None, to: str | None, *, lists: bool, has_cluster_option: bool) -> None:
    """Raises UsageError for an option that the chosen mode would ignore."""
    if (lists or path is not None) and has_cluster_option:
        raise click.UsageError("--path and --list cannot be combined with --state-dir, --name or --chunks")
    if to is not None and lists:
        raise click.UsageError("--list cannot be combined with --to")
    if to is not None and path is None:
        raise click.UsageError("--to needs --path")


def _report_cluster(restored: RestoreResult, state: Path, chunks: str | None, as_json: bool) -> None:
    """Prints the new cluster, and exits with 1 if the backup has lacked chunks."""
    if as_json:
        print_json(
            {
                "state_directory": str(state),
                "cluster": restored.node.name,
                "cluster_id": restored.node.cluster_id.hex(),
                "node": restored.node.node_id,
                "revision": restored.index,
                "backup": describe_backup(restored.header, restored.end, restored.lost),
            }
        )
        click.echo(_REVIVED, err=True)
        if restored.hooks:
            click.echo(_note_on_hooks(restored), err=True)
    else:
        _print_result(restored, state, chunks)
    # A backup with --keep-objects lacks the chunks of the object store, which keeps them only for a time.
    if 0 < restored.header.kept_until_ns < time.time_ns():
        click.echo("this backup's objects are no longer retained: aspen check shows what is left", err=True)
    if restored.lost:
        sys.exit(EXIT_REFUSED)


def _restore(
    source: Readable,
    file: str,
    directory: StateDirectory,
    name: str | None,
    chunks: str | None,
    chunks_profile: str | None,
    reporter: ProgressReporter,
) -> RestoreResult:
    with ExitStack() as stack:
        destination = None
        if chunks is not None:
            address = bucket_login.located(chunks, chunks_profile)
            bucket = stack.enter_context(bucket_login.open_bucket(address, chunks_profile))
            destination = RestoreDestination(address, bucket)
        try:
            making = StateDirectorySetup(directory)
        except errors.Busy as error:
            advice = (
                "--path extracts one path from the backup; --state-dir DIR creates a new cluster elsewhere"
            )
            raise Failure(f"a daemon is using {directory.path}", advice=advice) from error
        with making:
            reporter.say("reading")
            restored = restore_from(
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
            bucket_login.save_login(directory.path, restored.borrowed)
            if destination is not None:
                # The old cluster's objects, which a thin backup refers to, may be at the same provider.
                addresses = [*restored.borrowed, destination.address]
                bucket_login.save_login(directory.path, addresses, chunks_profile)
    return restored


def _note_on_hooks(made: RestoreResult) -> str:
    return f"its hooks and forwards are paused until you run: aspen hook resume {' '.join(made.hooks)}"


def _print_result(made: RestoreResult, path: Path, chunks: str | None) -> None:
    end = made.end
    name = made.node.name
    click.echo(
        f"{path} holds the new cluster {name}: {end.rows:,} rows, {end.blobs:,} chunks, "
        f"{format_size(end.row_bytes + end.blob_bytes)}, revision {made.index}"
    )
    click.echo(f"  as of:       {local_time(made.header.created_ns)}")
    click.echo(f"  mount it:    {mount_line(name, StateDirectory(path))}")
    click.echo("  more nodes:  aspen ticket create, once it is mounted; each begins with an empty directory")
    click.echo("  old nodes belong to the old cluster: do not mount them any more under this name")
    click.echo(f"  {_REVIVED}")
    click.echo("  repeat each revocation once it is unsealed, such as: aspen identity revoke NAME")
    if made.is_pruning_paused:
        click.echo(
            "  it deletes no old snapshots, trash or versions of files until you run: aspen pruning resume"
        )
    if made.had_continuous_backups:
        click.echo("  it takes no backups until you run: aspen backup continuous s3://BUCKET/NEW-PREFIX")
    if made.hooks:
        click.echo(f"  {_note_on_hooks(made)}")
    if chunks is None:
        bucket_login.print_borrowed(made.borrowed)
    elif made.borrowed:
        click.echo(f"  once mounted, it copies the old cluster's objects to {chunks}: aspen chunks status")
    print_lost(made.lost)


# --- one path ---


def _list(source: Readable, file: str, names: list[bytes], as_json: bool) -> None:
    with ExitStack() as waiting:
        reporter = waiting.enter_context(ProgressReporter(quiet=as_json or not sys.stderr.isatty()))
        for entry in extraction.list_path(source, file, names, progress_callback(reporter)):
            waiting.close()  # the progress bar ends before the first line
            _print_entry(entry, as_json)


def _print_entry(entry: Entry, as_json: bool) -> None:
    attr = entry.attr
    name = escape_bytes(entry.name)
    target = escape_bytes(entry.target)
    uid, gid = (None if number == NO_OWNER else number for number in (attr.uid, attr.gid))
    mode = stat.filemode(attr.mode)
    size = 0 if stat.S_ISDIR(attr.mode) else attr.size
    if as_json:
        fields = {"name": name, "mode": mode, "uid": uid, "gid": gid, "size": size}
        print_json({**fields, "modified": utc(attr.mtime_ns), "target": target or None})
    else:
        owner = " ".join(f"{'-' if number is None else number:>5}" for number in (uid, gid))
        link = f" -> {target}" if target else ""
        click.echo(f"{mode} {owner} {size:>13,} {local_time(attr.mtime_ns)} {name}{link}")


def _extract(source: Readable, file: str, names: list[bytes], directory: Path, as_json: bool) -> None:
    with ProgressReporter(quiet=as_json) as reporter:
        extracted, header, end = extraction.extract(
            source, file, names, directory, progress_callback(reporter)
        )
    path = escape_bytes(os.fsencode(extracted.path))
    left_out = [{"path": escape_bytes(name), "cause": cause} for name, cause in extracted.left_out.items()]
    unset = {escape_bytes(what): count for what, count in extracted.unset.items()}
    if as_json:
        counts = {
            "entries": extracted.entries,
            "bytes": extracted.file_bytes,
            "left_out": left_out,
            "unset": unset,
        }
        repositories = [advice._asdict() for advice in extracted.repositories]
        backup = describe_backup(header, end, extracted.lost)
        print_json({"path": path, **counts, "repositories": repositories, "backup": backup})
    else:
        if extracted.entries:
            count = f"{extracted.entries:,} {'entry' if extracted.entries == 1 else 'entries'}"
            click.echo(
                f"{path}: {count}, {format_size(extracted.file_bytes)}, as of {local_time(header.created_ns)}"
            )
        _print_advice(extracted.repositories)
        for what, number in unset.items():
            click.echo(f"  not set: {what}, on {number:,}; it needs root or another file system", err=True)
        for omission in left_out:
            click.echo(f"LEFT OUT: {omission['path']}: {omission['cause']}", err=True)
    if left_out:
        sys.exit(EXIT_REFUSED)


def _print_advice(repositories: list[RepositoryAdvice]) -> None:
    lines = [
        f"not in the copy of {repo.name}: {', '.join(repo.lacks)}" for repo in repositories if repo.lacks
    ]
    if lines:
        lines.append("`aspen snapshot restore` brings issues and reviews back too, if a snapshot has them")
    if repositories:
        lines.append(
            "check policy.toml: it lacks later revocations, and each name refers to its current owner"
        )
        lines.append("then run on a member:")
        lines += [f"  {command}" for repo in repositories for command in repo.commands]
    for line in lines:
        click.echo(f"  {line}", err=True)
