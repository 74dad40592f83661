"""`aspen backup`: writes a backup of the whole cluster to a file, or verifies one in a file or a bucket.

The daemon sends the bytes and this process writes them, so the file is created with the caller's rights.
Every byte is verified on the way, and the file gets its name only once it is complete and durable.
`backup/` defines the content, and `backup/encoding.py` its compression and encryption.
"""

import contextlib
import errno
import os
import re
import shutil
import signal
import stat
import sys
import tempfile
import threading
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

import click

from aspenfs import errors
from aspenfs.backup import encoding
from aspenfs.backup.format import BackupHeader, BackupTrailer
from aspenfs.backup.verification import BackupProgress, BackupVerifier, Readable, read
from aspenfs.client.connection import ControlClient
from aspenfs.console.amounts import RETENTION
from aspenfs.console.moments import Edge, Moment
from aspenfs.console.options import GlobalOptions, LazyGroup, json_option
from aspenfs.console.output import (
    EXIT_CODES_HELP,
    EXIT_REFUSED,
    Failure,
    failures,
    format_size,
    local_time,
    print_json,
    to_json,
    utc,
)
from aspenfs.console.progress import ProgressReporter
from aspenfs.host import presence, user_files
from aspenfs.host.disk import sync_directory
from aspenfs.host.system import SystemEntropy
from aspenfs.limits import CHUNK_SEGMENT_BYTES, MIB, WAL_SEGMENT_BYTES
lazy from aspenfs.backup.point_catalog import PointChoice
lazy from aspenfs.backup.point_reader import REPAIR, PointReader, open_point
lazy from aspenfs.cli.cluster import bucket_login
lazy from aspenfs.crypto.age.keys import read_recipients as parse
lazy from aspenfs.features.secrets.cli.sops_keys import identities

if TYPE_CHECKING:
    from aspenfs.crypto.age.file import AgeIdentity, AgeRecipient

# A backup leaves this much free on the state's disk, so that the log and the chunks can each begin a segment.
NODE_FREE_BYTES_MIN = WAL_SEGMENT_BYTES + CHUNK_SEGMENT_BYTES
_HARMLESS_BYTES = 4 * MIB  # a backup up to this size may use that reserve too
_WAIT_S = 120.0  # for the daemon's next message: it may have to catch up with its log first
# The subcommands of other programs, which nobody means as the name of a backup.
_VERBS = ("check", "create", "delete", "forget", "help", "info", "init", "inspect", "list", "ls", "prune",
          "remove", "restore", "rm", "run", "save", "schedule", "show", "snapshots", "start", "status",
          "verify")  # fmt: skip
_REMOTE = re.compile(r"[\w.@-]+:(?!\d\d(?!\d))")  # a URL or HOST:PATH, but no name with a time of day

BACKUP_FILE = click.Path(readable=False, allow_dash=True)  # which the shell completes
identity_option = click.option(
    "--identity",
    "identity_files",
    metavar="FILE",
    type=click.Path(dir_okay=False),
    multiple=True,
    help="Decrypt with the keys in this file, as age-keygen writes it. May be repeated.",
)
at_option = click.option(
    "--at",
    "at_ns",
    type=Moment(Edge.THROUGH),
    help="In a bucket, use the last restore point up to this time, such as 2h or '2030-01-31 14:30'. "
    " [default: newest]",
)
stored_before_option = click.option(
    "--stored-before",
    "stored_before_ns",
    type=Moment(Edge.BEFORE),
    help="In a bucket, ignore objects that were stored after this time, for example after a theft.",
)
series_option = click.option(
    "--series",
    type=click.IntRange(min=1),
    metavar="N",
    help="If the bucket's prefix was reused, use this series, as numbered by `aspen backup points`.",
)
recipient_option = click.option(
    "--encrypt-to",
    "recipients",
    metavar="RECIPIENT",
    multiple=True,
    help="Encrypt the backup with age for this public key (age1…). May be repeated.",
)
recipient_files_option = click.option(
    "--recipients-file",
    "recipient_files",
    metavar="FILE",
    type=click.Path(dir_okay=False),
    multiple=True,
    help="Encrypt the backup for the public keys in this file, one per line. May be repeated.",
)


class _FileArgument(click.Argument):
    """An argument that stays out of the subcommand's usage line."""

    def get_usage_pieces(self, ctx: click.Context) -> list[str]:
        return super().get_usage_pieces(ctx) if self in ctx.command.params else []


class _BackupCommand(LazyGroup):
    """A command that takes a FILE, unless its first word is a subcommand."""

    # It is a group only for its help and for `make_context`. Otherwise it parses and runs as a plain command.
    allow_extra_args = False
    allow_interspersed_args = True
    parse_args = click.Command.parse_args
    invoke = click.Command.invoke
    collect_usage_pieces = click.Command.collect_usage_pieces

    def make_context(
        self, info_name: str | None, args: list[str], parent: click.Context | None = None, **extra: Any
    ) -> click.Context:
        own_context = click.Context(self, parent, info_name)
        is_subcommand = bool(args) and args[0] in self.table and "--verify" not in args
        if is_subcommand and (subcommand := self.get_command(own_context, args[0])):
            return subcommand.make_context(args[0], args[1:], own_context, **extra)
        return super().make_context(info_name, args, parent, **extra)


@click.command(
    cls=_BackupCommand,
    table={
        "continuous": (
            "aspenfs.cli.backup.backup_continuous",
            "continuous",
            "Back up into a bucket every 5 minutes.",
        ),
        "points": ("aspenfs.cli.backup.backup_points", "points", "List the restore points in a bucket."),
        "schedule": ("aspenfs.cli.backup.backup_schedule", "schedule", "Take encrypted backups every night."),
    },
    no_args_is_help=False,
    epilog=f"""\b
Examples:
  aspen backup /srv/backups/demo-2026-11-25.aspen
  aspen backup --compress --encrypt-to age1… - | ssh vault 'cat > demo.aspen.zst.age'
  aspen backup --verify --identity backup.key demo.aspen.zst.age
  aspen backup --verify --identity backup.key s3://backups/demo --at yesterday
  aspen backup continuous s3://backups/demo    every five minutes; see aspen backup continuous --help
  aspen backup schedule /srv/backups           every night; see aspen backup schedule --help

\b
A backup is a consistent copy of the whole cluster, with everything that was written before the command
started. It has neither the nodes' private keys nor their CA.
`aspen restore` creates a new cluster from it, or extracts one path.
With --json: {{"file", "cluster", "cluster_id", "revision", "created", "rows", "blobs", "bytes", "lost"}};
"lost" are the chunks that could not be read: {{"chunk", "cause"}}. With --keep-objects also
"objects_kept_until". If FILE is -, the summary or the JSON goes to stderr.

{EXIT_CODES_HELP}""",
)
@click.argument("file", cls=_FileArgument, metavar="FILE", type=BACKUP_FILE)
@click.option("--verify", is_flag=True, help="Verify the backup in FILE or in a bucket, and write nothing.")
@identity_option
@at_option
@stored_before_option
@series_option
@click.option("--compress", is_flag=True, help="Compress the backup with zstd.")
@recipient_option
@recipient_files_option
@click.option("--force", is_flag=True, help="Replace FILE if it exists.")
@click.option(
    "--stale",
    is_flag=True,
    help="Back up this node's own copy, even without a quorum.",
)
@click.option("--skip-damaged", is_flag=True, help="Continue if no member can read a chunk of a file.")
@click.option(
    "--keep-objects",
    "keep_ms",
    type=RETENTION,
    default="0",
    help="Omit chunks that are in the object store, and retain them there for this long, such as 30d.",
)
@click.option("-q", "--quiet", is_flag=True, help="Print only errors; useful in cron jobs.")
@json_option
@click.pass_obj
def backup(
    settings: GlobalOptions,
    *,
    file: str,
    verify: bool,
    identity_files: tuple[str, ...],
    compress: bool,
    recipients: tuple[str, ...],
    recipient_files: tuple[str, ...],
    force: bool,
    stale: bool,
    skip_damaged: bool,
    keep_ms: int,
    quiet: bool,
    as_json: bool,
    at_ns: int | None = None,
    stored_before_ns: int | None = None,
    series: int | None = None,
) -> None:
    """Write the whole cluster into FILE (- is stdout), while it serves.

    This command needs a member, except with --verify.
    """
    is_encrypted = bool(recipients or recipient_files)
    has_writing_option = any((force, stale, skip_damaged, keep_ms, compress, is_encrypted))
    _check_usage(file, identity_files, verify=verify, has_writing_option=has_writing_option)
    choice = point_choice(file if verify else "", at_ns, stored_before_ns, series)
    if not verify and _shares_output(file, sys.stderr):
        # As in `aspen backup - > FILE 2>&1`, any message would become a part of the backup.
        quiet = True
        as_json = False
    elif not verify and _REMOTE.match(file):
        raise click.UsageError(
            "FILE looks like a URL or HOST:PATH, but would name a file on this host. "
            "To send a backup away, use a pipe: aspen backup - | ssh HOST 'cat > FILE'. "
            "For a bucket, use `aspen backup continuous s3://BUCKET/PREFIX`. For a local file, begin with ./"
        )
    with failures():
        identities = read_identities(identity_files)
        keys = read_recipients(recipients, recipient_files)
        with ProgressReporter(quiet=quiet or as_json) as reporter, interrupted_by_signals():
            if verify:
                header, end, lost = _verify(file, identities, choice, reporter)
            else:
                params: dict[str, int] = {"stale": stale, "skip_damaged": skip_damaged}
                if keep_ms:
                    params["keep_ms"] = keep_ms
                encode = partial(encoding.encode, compress=compress, recipients=keys, entropy=SystemEntropy())
                header, end, lost = take(settings, file, force, encode, reporter, **params)
                counts_as_backup = not (stale or lost or file == os.devnull)
                if counts_as_backup:
                    report_success(settings, header)
    form = ", compressed" if compress else ""
    if is_encrypted:
        form += ", encrypted"
    if as_json or lost or not quiet:
        _print_result(file, header, end, lost, verify, form, as_json)
    if lost:
        sys.exit(EXIT_REFUSED)


def _check_usage(file: str, identity_files: Sequence[str], *, verify: bool, has_writing_option: bool) -> None:
    """Raises UsageError for options of the other mode, and for a FILE that was meant as a subcommand."""
    if verify and has_writing_option:
        raise click.UsageError("--verify cannot be combined with options for writing a backup")
    if identity_files and not verify:
        raise click.UsageError("--identity can only be used with --verify; to encrypt, use --encrypt-to")
    if file in _VERBS and not verify:
        raise click.UsageError(
            f"the subcommands are {', '.join(sorted(backup.table))}. `aspen backup FILE` writes a backup, "
            "`aspen backup --verify FILE` checks one, and `aspen restore FILE` restores it. For a file of "
            f"that name, use ./{file}"
        )


def point_choice(
    file: str, at_ns: int | None, stored_before_ns: int | None, series: int | None = None
) -> PointChoice | None:
    """Returns which point to read if `file` is a bucket's URL, or else None. Raises UsageError."""
    if file.startswith("s3://") and not os.path.isfile(file):  # a local directory may be called s3:
        return PointChoice(at_ns, stored_before_ns, series)
    if (at_ns, stored_before_ns, series) != (None, None, None):
        raise click.UsageError(
            "--at, --stored-before and --series select a restore point, so they need s3://BUCKET/PREFIX"
        )
    return None


def read_recipients(texts: Sequence[str], files: Sequence[str]) -> list[AgeRecipient]:
    """Parses the recipients. An empty argument or file is an error, or the backup would be plain."""
    sources = [("--encrypt-to", text) for text in texts]
    sources += [(file, user_files.read_text(file, MIB)) for file in files]
    recipients: list[AgeRecipient] = []
    for place, text in sources:
        try:
            parsed = parse(text)
            if not parsed:
                raise errors.InvalidArgument("no recipient was given")
        except errors.InvalidArgument as error:
            cause = str(error) if place in files else str(error).removeprefix("line 1: ")
            advice = "`age-keygen -o KEY` creates a key, and `age-keygen -y KEY` prints its recipient"
            raise Failure(f"{place}: {cause}", advice=advice, name=type(error).__name__) from None
        recipients += parsed
    return recipients


def read_identities(files: Sequence[str]) -> Sequence[AgeIdentity]:
    """Reads the files of --identity. It may ask for a passphrase, so call it before progress is shown."""
    if not files:
        return ()
    return identities(files, {})


# The header, the trailer, and the digest of each lost chunk with the cause.
BackupSummary = tuple[BackupHeader, BackupTrailer, tuple[tuple[bytes, str], ...]]


def take(
    settings: GlobalOptions,
    file: str,
    force: bool,
    encode: Callable[[Iterable[bytes]], Iterable[bytes]],
    reporter: ProgressReporter,
    **params: int,
) -> BackupSummary:
    """Writes a backup, verifying it before it is encoded. `params` are those of the control method."""
    reporter.say("waiting for the daemon")
    checker = BackupVerifier(file)

    def verified(client: ControlClient) -> Iterator[bytes]:
        for piece in client.stream("backup", **params):
            checker.feed(piece["data"])
            yield piece["data"]
            _show(reporter, checker.progress, piece["rows_total"], piece["blobs_total"])
        checker.finish()  # before the compressed or encrypted stream gets its end

    with _open_output(file, force) as target:
        timeout_s = max(settings.timeout_s, _WAIT_S)
        with ControlClient(str(settings.directory.control_socket), timeout_s=timeout_s) as client:
            pieces = encode(verified(client))
            if is_on_state_disk(settings.directory.path, target):
                pieces = _leaving_room(pieces, settings.directory.path)
            target.writelines(pieces)
        reporter.say("waiting for the disk")
    progress = checker.progress
    assert progress is not None
    return *checker.finish(), progress.lost


def is_on_state_disk(state: Path, place: Path | IO[bytes]) -> bool:
    """Whether a file or directory takes space on the file system of the state directory."""
    try:
        status = place.stat() if isinstance(place, Path) else os.fstat(place.fileno())
        is_stored = stat.S_ISREG(status.st_mode) or stat.S_ISDIR(status.st_mode)  # unlike a named pipe
        return is_stored and status.st_dev == state.stat().st_dev
    except OSError:  # a stream without a descriptor
        return False


def _leaving_room(pieces: Iterable[bytes], state: Path) -> Iterator[bytes]:
    """Yields `pieces`, and raises ENOSPC before one would take the space that the node needs on its disk."""
    written_bytes = 0
    for piece in pieces:
        written_bytes += len(piece)
        # The small backup of a node that is short of space already does no harm, and may be its rescue.
        is_large = written_bytes > _HARMLESS_BYTES
        if is_large and shutil.disk_usage(state).free - len(piece) < NODE_FREE_BYTES_MIN:
            cause = "the backup would fill the disk that holds the state directory: write it to another disk"
            raise OSError(errno.ENOSPC, cause)
        yield piece


def report_success(settings: GlobalOptions, header: BackupHeader) -> None:
    """Has the status count this backup, unless the daemon is gone."""
    with contextlib.suppress(errors.AspenError), settings.client() as client:
        client.call("backup.done", created_ns=header.created_ns)


def _verify(
    file: str, identities: Sequence[AgeIdentity], choice: PointChoice | None, reporter: ProgressReporter
) -> BackupSummary:
    latest: BackupProgress | None = None

    def note(progress: BackupProgress) -> None:
        nonlocal latest
        latest = progress
        _show(reporter, progress, progress.header.rows, progress.chunks_total)

    with open_input(file, identities, choice) as source:
        header, end = read(source, file, progress=note)
    assert latest is not None
    if choice is not None:
        assert isinstance(source, PointReader)
        if any(source.is_damaged(digest) for digest, _ in latest.lost):
            warn(f"{file} has missing or damaged objects; {REPAIR}")
    return header, end, latest.lost


def _show(
    reporter: ProgressReporter, progress: BackupProgress | None, rows_total: int, chunks_total: int
) -> None:
    if progress is None:
        return
    if progress.chunk_count or progress.lost:
        done = progress.chunk_count + len(progress.lost)
        reporter.say(
            "chunks of files", done, chunks_total or None, f"{done:,}, {format_size(progress.chunk_bytes)}"
        )
    else:
        reporter.say("reading rows", progress.rows, max(rows_total, progress.rows), f"{progress.rows:,}")


def _print_result(
    file: str,
    header: BackupHeader,
    end: BackupTrailer,
    lost: tuple[tuple[bytes, str], ...],
    verified: bool,
    form: str,
    as_json: bool,
) -> None:
    """Prints the summary. `form` is what follows the word "written", such as ", compressed"."""
    # If the backup has gone to stdout, the summary must not follow it there.
    to_stderr = file == "-" or _shares_output(file, sys.stdout)
    if as_json:
        summary = {"file": file, **describe_backup(header, end, lost)}
        if to_stderr and not verified:
            click.echo(to_json(summary), err=True)
        else:
            print_json(summary)
        return
    name = "backup" if file == "-" else file
    verdict = "is incomplete" if lost else "is whole"
    verb = verdict if verified else f"written{form}"
    for line in (
        f"{name} {verb}: {header.cluster}, revision {header.index}, {local_time(header.created_ns)}",
        f"  {end.rows:,} rows, {end.blobs:,} chunks, {format_size(end.row_bytes + end.blob_bytes)}",
    ):
        click.echo(line, err=to_stderr)
    if header.kept_until_ns:
        until = local_time(header.kept_until_ns)
        click.echo(f"  the other chunks are in the object store, and kept until {until}", err=to_stderr)
    print_lost(lost)


def describe_backup(
    header: BackupHeader, end: BackupTrailer, lost: tuple[tuple[bytes, str], ...]
) -> dict[str, Any]:
    """Returns the summary of a backup that --json prints."""
    return {
        "cluster": header.cluster,
        "cluster_id": header.cluster_id.hex(),
        "revision": header.index,
        "created": utc(header.created_ns),
        "rows": end.rows,
        "blobs": end.blobs,
        "bytes": end.row_bytes + end.blob_bytes,
        "lost": [{"chunk": digest.hex(), "cause": cause} for digest, cause in lost],
        **({"objects_kept_until": utc(header.kept_until_ns)} if header.kept_until_ns else {}),
    }


def print_lost(lost: tuple[tuple[bytes, str], ...]) -> None:
    """Prints the chunks that are missing from a backup to stderr."""
    if lost:
        click.echo(f"LOST: {len(lost)} chunks of files are not in it; reads of these fail:", err=True)
        for digest, cause in lost[:20]:
            click.echo(f"  {digest.hex()}: {cause}", err=True)
        if len(lost) > 20:
            click.echo(f"  … and {len(lost) - 20} more: see --json", err=True)


# --- files ---


@contextlib.contextmanager
def interrupted_by_signals() -> Generator[None]:
    """Makes SIGTERM and SIGHUP unwind the block first, which removes its half-written files."""
    caught: list[int] = []

    def unwind(number: int, _: object) -> None:
        caught.append(number)
        raise KeyboardInterrupt

    numbers = [
        number for number in (signal.SIGTERM, signal.SIGHUP) if signal.getsignal(number) == signal.SIG_DFL
    ]
    if threading.current_thread() is not threading.main_thread():  # no other thread may set handlers
        numbers = []
    try:
        for number in numbers:
            signal.signal(number, unwind)
        yield
    finally:
        for number in numbers:
            signal.signal(number, signal.SIG_DFL)
        if caught:
            signal.raise_signal(caught[0])


@contextlib.contextmanager
def open_input(
    file: str, identities: Sequence[AgeIdentity] = (), choice: PointChoice | None = None
) -> Generator[Readable]:
    """Provides the plain backup in `file`, or on stdin for -, in whichever form that has.

    With a `choice`, `file` is the URL of a bucket.
    """
    if choice is not None:
        with (
            bucket_login.open_bucket(bucket_login.located(file)) as bucket,
            open_point(bucket, identities, choice, warn) as reader,
        ):
            if reader.warning:
                warn(reader.warning)
            yield reader
        return
    with contextlib.nullcontext(sys.stdin.buffer) if file == "-" else open(file, "rb") as source:
        yield encoding.decode(source, file, identities)


@contextlib.contextmanager
def _open_output(file: str, force: bool) -> Generator[IO[bytes]]:
    """Provides the output for a backup: stdout for -, a device or pipe, or a regular file.

    A regular file appears, complete and durable, only if the block ends without an error.
    """
    inherited = user_files.output_descriptor(file)  # for - and for names such as /dev/fd/3
    if inherited == 1:
        _check_device(sys.stdout)
        yield sys.stdout.buffer
        sys.stdout.buffer.flush()
        return
    target = Path(os.path.abspath(file))
    if inherited is not None or _is_special(target):
        with open(target if inherited is None else os.dup(inherited), "wb") as device:
            _check_device(device)
            yield device
        return
    if presence.exists(target) and not force:
        raise _exists(file)
    try:
        descriptor, name = tempfile.mkstemp(prefix=f".{target.name}.", suffix=".partial", dir=target.parent)
    except OSError as error:
        raise OSError(error.errno, error.strerror, str(target.parent)) from None
    draft = Path(name)
    try:
        with os.fdopen(descriptor, "wb") as writing:
            yield writing
            writing.flush()
            os.fsync(descriptor)
        _give_name(draft, target, file, force)
        sync_directory(target.parent)
    finally:
        draft.unlink(missing_ok=True)


def _shares_output(file: str, stream: IO[str] | None) -> bool:
    """Returns whether `file` names a descriptor that leads to the same place as `stream`."""
    if stream is not None and (descriptor := user_files.output_descriptor(file)) is not None:
        with contextlib.suppress(OSError):  # one of them is closed
            return os.path.sameopenfile(descriptor, stream.fileno())
    return False


def _check_device(output: IO[Any]) -> None:
    if output.isatty():
        raise click.UsageError("cannot write a backup to a terminal: name a FILE, or use a pipe")
    with contextlib.suppress(OSError):  # a stream without a descriptor
        if stat.S_ISBLK(os.fstat(output.fileno()).st_mode):
            raise click.UsageError(
                "cannot write a backup to a block device, where a restore could not find its end: "
                "mount it, and name a FILE there"
            )


def _is_special(target: Path) -> bool:
    """Whether `target` exists and is no regular file. A pipe or a tape, for example, is written directly."""
    try:
        return not stat.S_ISREG(target.stat().st_mode)
    except FileNotFoundError:
        return False


def _give_name(draft: Path, target: Path, file: str, force: bool) -> None:
    """Gives the finished draft its name. Raises Failure if that is taken, unless `force` is set."""
    if force:
        draft.replace(target)
        return
    try:
        os.link(draft, target)  # unlike rename(2) it never replaces what came there meanwhile
    except FileExistsError:
        raise _exists(file) from None
    except OSError as error:
        if error.errno not in (errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS, errno.EMLINK):
            raise
        # The file system has no hard links, as on a memory stick.
        if presence.exists(target):
            raise _exists(file) from None
        draft.rename(target)


def warn(text: str) -> None:
    click.echo(f"aspen: warning: {text}", err=True)


def _exists(file: str) -> Failure:
    advice = "name another file, or use --force"
    return Failure(
        f"{file} already exists: nothing was written", advice=advice, name=errors.AlreadyExists.__name__
    )


def progress_callback(reporter: ProgressReporter) -> Callable[[BackupProgress], object]:
    """Returns a callback that shows the progress of reading a backup on `reporter`."""
    return lambda progress: _show(reporter, progress, progress.header.rows, progress.chunks_total)
