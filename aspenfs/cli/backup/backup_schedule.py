"""`aspen backup schedule`: sets up regular encrypted backups, and takes, verifies and prunes them.

The private key is kept elsewhere. So each backup gets one more recipient, whose key exists only in this
process, and is read back with that. This verifies every byte of the file, but not that anybody still has
the private key.

A backup that lacks chunks counts as failed, but is kept under a name that says so. The timer repeats a failed
run every 20 minutes, so such a backup replaces only the incomplete one before it.
"""

import errno
import os
import re
import shlex
import shutil
import time
from contextlib import AbstractContextManager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import click

from aspenfs import errors
from aspenfs.backup import encoding, verification
from aspenfs.backup import schedule as schedule_file
from aspenfs.backup.schedule import (
    INCOMPLETE_SUFFIX,
    PERIODS_S,
    RECIPIENTS_FILE,
    STAMP,
    SUFFIX,
    BackupSchedule,
)
from aspenfs.cli.backup import backup, backup_recipients, backup_timer
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import EXIT_CODES_HELP, Failure, failures, format_size, print_json
from aspenfs.console.progress import ProgressReporter
from aspenfs.crypto.age.hybrid import HybridIdentity, HybridRecipient
from aspenfs.crypto.age.x25519 import X25519Identity
from aspenfs.daemon.options import last_mount
from aspenfs.host import presence
from aspenfs.host.directory_lock import locked_directory
from aspenfs.host.disk import sync_directory
from aspenfs.host.state_directory import identity
from aspenfs.host.system import SystemEntropy


def _time_of_day(ctx: click.Context, param: click.Parameter, text: str | None) -> str | None:
    if text is not None and not re.fullmatch("([01]?[0-9]|2[0-3]):[0-5][0-9]", text):
        raise click.BadParameter("must be a time of day such as 03:00")
    return text and text.zfill(5)


@click.command(
    epilog=f"""\b
Examples:
  aspen backup schedule /srv/backups
  aspen backup schedule --every hour --keep 48    the other settings stay
  aspen backup schedule --encrypt-to age1…        replaces the key
  aspen backup schedule                           shows the schedule

\b
With --json: {{"schedule", "backups", "elsewhere", "recipients"}}. "schedule" is this host's: null, or
{{"directory", "every", "at", "keep", "recipients", "timer", "moved_away", "failure"}}; "backups" are its
files, the oldest first. "elsewhere" has {{"member", "directory", "every", "at", "keep", "recipients",
"removed"}} for each other host's schedule. The outer "recipients" are the cluster's.

{EXIT_CODES_HELP}"""
)
@click.argument("directory", metavar="[DIR]", required=False, type=click.Path(file_okay=False))
@click.option(
    "--every",
    type=click.Choice(list(PERIODS_S)),
    help="How often to back up; weekly backups run on Sunday. Default: day.",
)
@click.option(
    "--at", metavar="HH:MM", callback=_time_of_day, help="The local time at which to back up. Default: 03:00."
)
@click.option(
    "--keep", metavar="COUNT", type=click.IntRange(min=1), help="The number of backups to keep. Default: 14."
)
@backup.recipient_option
@backup.recipient_files_option
@click.option(
    "--timer/--no-timer",
    "has_timer",
    default=None,
    help="Do not install the systemd timer; use --run from cron instead.",
)
@click.option(
    "--moved-away/--no-moved-away",
    "is_moved_away",
    default=None,
    help="Do not warn about missing backups, because another program moves them out of DIR.",
)
@click.option("--run", is_flag=True, help="Take a backup and prune now, as the timer does.")
@click.option("--off", is_flag=True, help="Remove the schedule and its timer. The backups stay.")
@json_option
@click.pass_obj
def schedule(
    settings: GlobalOptions,
    /,
    recipients: tuple[str, ...],
    recipient_files: tuple[str, ...],
    run: bool,
    off: bool,
    as_json: bool,
    **given: Any,
) -> None:
    """Write an encrypted backup into DIR now, and then every night by a systemd timer.

    Each backup is read back, decrypted with a one-time key, and verified. Only then are this node's oldest
    scheduled backups deleted. If no member can read a chunk, the rest is saved as an incomplete backup, which
    counts as a failure.

    A new schedule encrypts for the cluster's recipients, at first those of `aspen setup`. Recipients that you
    name here become the cluster's, unless this schedule has them already. Schedules on other hosts keep
    theirs, and the command lists them.
    """
    changes = {name: value for name, value in given.items() if value is not None}
    has_settings = bool(changes or recipients or recipient_files)
    if sum((run, off, has_settings)) > 1:
        raise click.UsageError("--run and --off cannot be combined with other options")
    if changes.get("directory") == "":
        raise click.UsageError("DIR must not be an empty string")
    with failures(), backup.interrupted_by_signals():
        state = settings.directory.path
        if keys := backup.read_recipients(recipients, recipient_files):
            changes["recipients"] = " ".join(map(str, keys))
        if off:
            backup_timer.remove(state)  # also for a node that is gone
        if run or changes or (off and presence.exists(state)):
            with _locked(state), ProgressReporter(quiet=as_json or not os.isatty(2)) as reporter:
                if off:
                    identity.remove_file(state / schedule_file.FILE_NAME)
                elif run:
                    _run(settings, reporter)
                else:
                    _change(settings, changes, reporter)
        elsewhere = _elsewhere(settings, has_changed=off or bool(changes))
        _show(state, elsewhere, _cluster_recipients(settings), as_json)


def _cluster_recipients(settings: GlobalOptions) -> list[str]:
    """Returns the cluster's recipients for showing them, or none while the daemon is down."""
    if settings.directory.control_socket.exists():
        with suppress(errors.AspenError):
            return backup_recipients.read(settings, stale=True)
    return []


def _elsewhere(settings: GlobalOptions, *, has_changed: bool) -> list[dict[str, Any]]:
    """Returns the schedules of other hosts, and has the daemon tell the cluster of a change."""
    if settings.directory.control_socket.exists():
        with suppress(errors.AspenError), settings.client() as client:  # it also looks by itself
            return list(client.call("backup.schedules", changed=has_changed).result)
    return []


def _locked(state: Path) -> AbstractContextManager[None]:
    if (owner := state.stat().st_uid) != os.geteuid():
        raise Failure(f"{state} belongs to uid {owner}", advice="run this command as that user")
    return locked_directory(state, "a scheduled backup is running; wait until it has finished")


def _required(state: Path) -> BackupSchedule:
    if (plan := schedule_file.read(state)) is None:
        raise Failure("no backups are scheduled on this host", advice="aspen backup schedule DIR")
    return plan


def _change(settings: GlobalOptions, changes: dict[str, Any], reporter: ProgressReporter) -> None:
    """Saves the changed schedule, but a new directory or key only once a backup has been written with it.

    Other changes are saved first, since they may be the remedy for a failing backup.
    """
    state = settings.directory.path
    old = (schedule_file.read(state) or BackupSchedule()) if "directory" in changes else _required(state)
    new = old._replace(**changes)
    _refuse_remote(new.directory, old)
    if old.directory and "keep" not in changes:
        _refuse_shorter_history(old, new)
    if new.has_timer:
        backup_timer.check()
    if "directory" in changes:
        directory = _prepare_directory(settings, new.directory, old)
        new = new._replace(directory=str(directory), disk=_disk_of(directory))
    # A playbook repeats this host's key, which must not undo a replacement that was made on another host.
    if new.recipients != old.recipients:
        # This precedes the backup, or a cluster that is restored from it would return to the former key.
        backup_recipients.replace(settings, schedule_file.recipients_of(state, new))
    elif not old.directory:  # a new schedule takes the cluster's key
        inherited = backup_recipients.read(settings)
        if inherited != schedule_file.recipients_of(state, new):
            new = new._replace(recipients=" ".join(inherited))
    # A directory and a key that have produced a backup before need no trial.
    is_proven = (new.directory, new.recipients) == (old.directory, old.recipients)
    if not is_proven:
        _require_same_disk(new)
        new = _take(settings, new, reporter)
    schedule_file.write(state, new)
    if new.has_timer:
        backup_timer.install(state, new)
    else:
        backup_timer.remove(state)
    is_gone = not new.is_moved_away and not _own_files(state, new)
    if not is_proven:
        _require_complete(new)
    elif is_gone or new.failure or new.is_overdue(time.time_ns()):
        _run(settings, reporter)


def _prepare_directory(settings: GlobalOptions, given: str, old: BackupSchedule) -> Path:
    """Makes the directory for the backups, and returns it resolved. Raises Failure if it is no safe place."""
    directory = Path(given).resolve()
    last = last_mount.find(settings.directory)
    unsafe_places = [settings.directory.path.resolve()]
    if last and last.mountpoint:
        unsafe_places.append(Path(last.mountpoint))
    for place in unsafe_places:
        if directory.is_relative_to(place):
            cause = f"{directory} is inside {place}, and would be lost with the cluster"
            raise Failure(cause, advice="name a directory on another disk")
    if str(directory) == old.directory:  # a playbook repeats the command, also while a share is unmounted
        _require_mounted(old)
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    return directory


def _refuse_shorter_history(old: BackupSchedule, new: BackupSchedule) -> None:
    if PERIODS_S[new.every] < PERIODS_S[old.every]:
        same_span = old.keep * PERIODS_S[old.every] // PERIODS_S[new.every]
        raise Failure(
            f"{new.keep} backups would reach back {new.keep} {new.every}s instead of "
            f"{old.keep} {old.every}s, since each run deletes the oldest, so nothing was changed",
            advice=f"--keep {same_span} keeps the former span, and --keep {old.keep} the former number",
        )


def _refuse_remote(given: str, old: BackupSchedule) -> None:
    """Raises Failure for a URL or HOST:PATH, which would become a local directory of that name."""
    looks_remote = ":" in given.partition("/")[0]
    if not looks_remote:
        return
    recipe = "back up into a bucket with `aspen backup continuous s3://BUCKET/PREFIX`"
    local = os.path.realpath(given)
    if not os.path.isdir(local) and local != old.directory:
        advice = (
            f"use a mounted network file system, or {recipe}; begin a local name that has a colon with ./"
        )
        raise Failure(
            "DIR looks like a URL or HOST:PATH, but must be a directory of this host", advice=advice
        )
    click.echo(f"aspen: warning: the backups stay on this host, in {local}; {recipe}", err=True)


def _run(settings: GlobalOptions, reporter: ProgressReporter) -> None:
    """Takes a backup by the saved schedule, prunes, and saves the outcome."""
    state = settings.directory.path
    plan = _required(state)
    try:
        with failures():
            _require_same_disk(plan)
            _prune(state, plan)  # `keep` may have been lowered, to make room for this backup
            plan = _take(settings, plan, reporter)
            _prune(state, plan)
    except Failure as error:
        plan = plan._replace(failure="; ".join(filter(None, (error.message, error.advice))))
        raise
    finally:
        with suppress(OSError):  # a full state disk does not spoil the backup
            schedule_file.write(state, plan)
    _require_complete(plan)


def _require_complete(plan: BackupSchedule) -> None:
    if plan.failure:
        raise Failure(plan.failure, name=errors.Unavailable.__name__)


def _prune(state: Path, plan: BackupSchedule) -> None:
    """Deletes the backups beyond `keep`. An incomplete one counts, but the last complete one stays."""
    # A later date means that the clock is or was wrong. Such a file stays, and does not count.
    present = _file_at(state, plan, time.time())
    complete = [file for file in _own_files(state, plan) if file <= present]
    has_incomplete = bool(_own_files(state, plan, suffix=INCOMPLETE_SUFFIX))
    keep_count = max(1, plan.keep - has_incomplete)
    for file in complete[:-keep_count]:
        if file.name != plan.last_file:
            file.unlink()


def _file_at(state: Path, plan: BackupSchedule, time_s: float) -> Path:
    return Path(plan.directory, f"{_prefix(state)}{time.strftime(STAMP, time.gmtime(time_s))}{SUFFIX}")


def _require_same_disk(plan: BackupSchedule) -> None:
    directory = Path(plan.directory)
    _require_mounted(plan)
    if _disk_of(directory) != plan.disk:
        advice = (
            f"another disk covers it; unmount that, or accept it with "
            f"`aspen backup schedule {shlex.quote(str(directory))}`"
        )
        raise Failure(f"{directory} is no longer on the disk that was mounted at {plan.disk}", advice=advice)


def _require_room(state: Path, plan: BackupSchedule) -> None:
    """Raises Failure if a backup like the last one would fill the disk that the node needs too."""
    files = _own_files(state, plan)
    if files and backup.is_on_state_disk(state, Path(plan.directory)):
        needed_bytes = files[-1].stat().st_size + backup.NODE_FREE_BYTES_MIN
        if shutil.disk_usage(plan.directory).free < needed_bytes:
            raise _no_room(state, plan)


def _no_room(state: Path, plan: BackupSchedule) -> Failure:
    free = format_size(shutil.disk_usage(plan.directory).free)
    cause = f"another backup will not fit in {plan.directory}, which has {free} free"
    if backup.is_on_state_disk(state, Path(plan.directory)):
        cause += f", of which the node needs {format_size(backup.NODE_FREE_BYTES_MIN)}"
    advice = "free some space there, or name another directory"
    if (count := len(_own_files(state, plan))) > 1:
        advice += f", or keep fewer than these {count} with `aspen backup schedule --keep COUNT`"
    return Failure(cause, advice=advice, name=errors.NoSpace.__name__)


def _take(settings: GlobalOptions, plan: BackupSchedule, reporter: ProgressReporter) -> BackupSchedule:
    """Writes a backup under a hidden name, verifies it from the disk, and names it.

    Returns `plan` with the outcome, which is a `failure` if the backup lacks chunks.
    """
    state = settings.directory.path
    directory = Path(plan.directory)
    for leftover in _own_files(state, plan, r"\.+{}\.unverified.*"):  # of a run that was killed
        leftover.unlink()
    _require_room(state, plan)
    files = [] if plan.recipients else [str(state / RECIPIENTS_FILE)]
    if not all(map(os.path.exists, files)):
        advice = "pass the public key that `age-keygen -o KEY` prints to --encrypt-to, and keep KEY elsewhere"
        raise Failure(f"no encryption key found: {files[0]} is missing", advice=advice)
    keys = backup.read_recipients(plan.recipients.split(), files)
    is_post_quantum = any(isinstance(key, HybridRecipient) for key in keys)  # X25519 would weaken the file
    identity_class = HybridIdentity if is_post_quantum else X25519Identity
    one_time_key = identity_class(os.urandom(32))
    encode = partial(
        encoding.encode, compress=True, recipients=[*keys, one_time_key.recipient], entropy=SystemEntropy()
    )
    file = _file_at(state, plan, time.time())
    draft = file.with_name(f".{file.name}.unverified")
    try:
        header, _, lost = backup.take(settings, str(draft), False, encode, reporter, skip_damaged=True)
        with draft.open("rb") as written:
            # Drops the file from the page cache, so that it is really read from the disk.
            os.posix_fadvise(written.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            plain = encoding.decode(written, str(file), [one_time_key])
            verification.read(plain, str(file), progress=backup.progress_callback(reporter))
        if lost:
            file = file.with_name(file.name.removesuffix(SUFFIX) + INCOMPLETE_SUFFIX)
        draft.rename(file)
        sync_directory(directory)
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise _no_room(state, plan) from error
        raise
    finally:
        draft.unlink(missing_ok=True)
    for former in _own_files(state, plan, suffix=INCOMPLETE_SUFFIX):
        if former != file:
            former.unlink()
    if lost:
        return plan._replace(
            failure=f"{file} is complete except for {len(lost)} chunks that no member could read; `aspen "
            "check` names their files: restore or delete these"
        )
    backup.report_success(settings, header)
    return plan._replace(last_file=file.name, last_ns=time.time_ns(), failure="")


def _prefix(state: Path) -> str:
    if (node := identity.read(state)) is None:
        raise Failure(
            f"{state} does not contain a node", advice="run this on a member, or name its --state-dir"
        )
    return schedule_file.prefix(node)


def _own_files(state: Path, plan: BackupSchedule, form: str = "{}", suffix: str = SUFFIX) -> list[Path]:
    return schedule_file.files(_prefix(state), plan, form, suffix)


def _require_mounted(plan: BackupSchedule) -> None:
    """Raises Failure if the directory has fallen back to the disk that holds its former mountpoint."""
    if not Path(_disk_of(Path(plan.directory))).is_relative_to(plan.disk):
        raise Failure(
            f"{plan.directory} is no longer on the disk that was mounted at {plan.disk}",
            advice="mount it; to do without that disk, run `aspen backup schedule --off`, "
            "and create a new schedule",
        )


def _disk_of(directory: Path) -> str:
    """Returns the mountpoint of the file system that holds a directory."""
    return str(next(filter(os.path.ismount, (directory, *directory.parents))))


def _show(state: Path, elsewhere: list[dict[str, Any]], recipients: list[str], as_json: bool) -> None:
    plan = schedule_file.read(state)
    own_recipients = schedule_file.recipients_of(state, plan)
    files = [str(file) for file in _own_files(state, plan)] if plan else []
    timer = f"{backup_timer.name(state)}.timer" if plan and plan.has_timer else None
    if as_json:
        shown = None
        if plan is not None:
            shown = {name: getattr(plan, name) for name in ("directory", "every", "at", "keep", "failure")}
            shown |= {"timer": timer, "moved_away": plan.is_moved_away, "recipients": own_recipients}
        print_json({"schedule": shown, "backups": files, "elsewhere": elsewhere, "recipients": recipients})
        return
    for other in elsewhere:
        takes = "was removed, and took" if other["removed"] else "takes"
        click.echo(f"{other['member']} {takes} a backup every {other['every']} into {other['directory']}")
    if plan is None:
        click.echo("no backups are scheduled on this host; `aspen backup schedule DIR` schedules them")
    else:
        _show_plan(state, plan, files, timer)
    used = {other["member"]: other.get("recipients") for other in elsewhere if not other["removed"]}
    if plan is not None:
        used["this host"] = own_recipients
    if recipients:
        _show_keys(recipients, used)


def _show_plan(state: Path, plan: BackupSchedule, files: list[str], timer: str | None) -> None:
    at = f"minute {plan.at[3:]}" if plan.every == "hour" else plan.at
    how = f"at {at}, by {timer}" if timer else "if you run `aspen backup schedule --run` that often"
    click.echo(
        f"a backup every {plan.every} {how}\n  {plan.directory} has {len(files)}, and keeps {plan.keep}"
    )
    if files:
        click.echo(f"  the newest: {files[-1]}")
        click.echo("  test your private key where you keep it: aspen backup --verify --identity KEY FILE")
        if os.stat(plan.directory).st_dev == state.stat().st_dev:
            click.echo("  they are on the same disk as the node: copy them to another place")
    if foreign := schedule_file.foreign_files(_prefix(state), plan):
        click.echo(f"  it also has {len(foreign)} of other or former members, which this host never deletes")
    if plan.is_moved_away:
        click.echo("  another program moves them away, so the status does not look for them")
    if warning := schedule_file.container_warning(plan):
        click.echo(f"  warning: {'; '.join(warning)}")
    if plan.failure:
        click.echo(f"  the last run has failed: {plan.failure}")


def _show_keys(recipients: list[str], used: dict[str, list[str] | None]) -> None:
    """Names each schedule that lacks the cluster's key. `used` maps hosts to their schedules' recipients."""
    click.echo(f"the cluster's key for backups: {', '.join(recipients)}")
    differing = {host: keys for host, keys in used.items() if keys is None or list(keys) != recipients}
    for host, keys in differing.items():
        if keys is None:
            click.echo(f"  {host} may have another key, which its release does not report")
        else:
            click.echo(f"  {host} still has another key: {', '.join(keys) or 'none that it can read'}")
    if differing:
        options = shlex.join(word for recipient in recipients for word in ("--encrypt-to", recipient))
        click.echo(f"  to give it the cluster's key, run there: aspen backup schedule {options}")
