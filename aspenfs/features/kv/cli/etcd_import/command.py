"""`aspen kv import`: reads an etcd at one revision into a temporary file, and writes what is missing here.

Reading comes first so that a compaction in etcd, or a broken connection, cannot leave keys of two revisions.
"""

import os
import ssl
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from typing import IO, Final, NamedTuple

import click
import msgpack

from aspenfs import errors
from aspenfs.client.connection import ControlClient, KeyRecord
from aspenfs.client.keys import If, Op
from aspenfs.console.login_options import read_secret
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import EXIT_REFUSED, Failure, escape_bytes, failures, print_json
from aspenfs.console.progress import ProgressReporter
from aspenfs.features.kv.cli.etcd_import.source import SourceCompacted, SourceEtcd, SourceKey
from aspenfs.formats.text import json_bytes
from aspenfs.host import user_files
from aspenfs.host.state_directory.paths import scratch_directory
from aspenfs.limits import KEY_BYTES_MAX, TXN_OPS_MAX, VALUE_BYTES_MAX
from aspenfs.outgoing.tls import client_context
from aspenfs.state_machine.types import prefix_end

READS_MAX: Final = 5  # attempts to read all keys before etcd compacts their revision
BATCH_BYTES: Final = VALUE_BYTES_MAX // 2  # of keys and values in one transaction, unless it has one key only
OUTCOMES: Final = ("imported", "replaced", "unchanged", "skipped", "differs", "failed", "only_here")


class _Write(NamedTuple):
    key: bytes
    value: bytes
    mod_revision: int  # of the key that it replaces; 0 for a new key


class KeyImport:
    """One run of the import. `counts` has the keys by outcome, and `notes` names each that was not copied.

    New keys get the mode 0644 less `umask`.
    """

    def __init__(
        self, client: ControlClient, *, overwrite: bool, leased: str | None, dry_run: bool, umask: int = 0
    ) -> None:
        self._client = client
        self._umask = umask
        self._overwrite = overwrite
        self._leased = leased
        self._dry_run = dry_run
        self._batch: list[_Write] = []
        self._batch_bytes = 0
        self.counts: Counter[str] = Counter()
        self.notes: list[tuple[bytes, str, str]] = []
        self._noted: set[bytes] = set()
        self._lost_leases = 0
        self.compared = Counter(keys=0, equal=0)
        self.left_behind = ["the revisions, versions and earlier values of keys"]

    def run(self, source: SourceEtcd, prefix: bytes, reporter: ProgressReporter) -> int:
        """Copies the keys with a prefix, reads them back, and returns etcd's revision of them."""
        with tempfile.TemporaryFile(dir=scratch_directory()) as spool:
            revision, total = _read(source, prefix, spool, reporter)
            for verb, step in [
                ("copying", self._copy),
                *([] if self._dry_run else [("comparing", self._compare)]),
            ]:
                spool.seek(0)
                start = prefix
                done = 0
                for page in msgpack.Unpacker(spool):
                    keys = [SourceKey(*fields) for fields in page]
                    end = keys[-1].key + b"\0"
                    step(keys, start, end)
                    start, done = end, done + len(keys)
                    reporter.say(f"{verb} {total:,} keys of revision {revision}", done, total, f"({done:,})")
                # Local keys after etcd's last one count as `only_here` too.
                step([], start, prefix_end(prefix))
        if self._lost_leases:
            self.left_behind.append(f"the leases of keys ({self._lost_leases:,}), which never expire here")
        try:
            newest, count = source.present(prefix)
            if newest != revision:
                self.left_behind.append(
                    f"later changes: etcd is at revision {newest} now, with {count:,} keys"
                )
        except Failure as failure:
            self.left_behind.append(f"later changes, if there are any: {failure.message}")
        return revision

    def _compare(self, keys: list[SourceKey], start: bytes, end: bytes) -> None:
        """Reads `keys` back, and names each one that differs and has no note yet."""
        unequal = {source.key: source for source in keys}
        for record in self._records(start, end) if keys else ():
            if (source := unequal.get(record.key)) and record.value == source.value and not record.lease:
                del unequal[record.key]
                if source.lease:
                    self._lost_leases += 1
        self.compared.update(keys=len(keys), equal=len(keys) - len(unequal))
        for key in sorted(unequal.keys() - self._noted):
            self._note(key, "differs", "the key was changed in this cluster during the import")

    def _copy(self, keys: list[SourceKey], start: bytes, end: bytes) -> None:
        """Copies `keys`, which are all that etcd has in [start, end)."""
        wanted = {source.key: source for source in keys}
        # By key: its mod revision in this cluster, and whether it has etcd's value and no lease.
        here = dict[bytes, tuple[int, bool]]()
        for record in self._records(start, end):
            if source := wanted.get(record.key):
                here[record.key] = record.mod_revision, record.value == source.value and not record.lease
            else:
                self.counts["only_here"] += 1
        for key, value, lease in keys:
            mod_revision, is_equal = here.get(key, (0, False))
            if is_equal:
                self.counts["unchanged"] += 1
            elif lease and self._leased == "skip":
                self._note(key, "skipped", "it has a lease")
            elif len(key) > KEY_BYTES_MAX:
                self._note(key, "failed", f"the key has {len(key)} bytes; the limit is {KEY_BYTES_MAX}")
            elif len(value) > VALUE_BYTES_MAX:
                self._note(key, "failed", f"the value has {len(value)} bytes; the limit is {VALUE_BYTES_MAX}")
            elif lease and not self._leased:
                self._note(key, "failed", "it has a lease; choose --leased skip or --leased permanent")
            elif mod_revision and not self._overwrite:
                self._note(key, "differs", "it has another value or a lease here; --overwrite replaces it")
            else:
                self._add(_Write(key, value, mod_revision))
        self._flush()

    def _records(self, start: bytes, end: bytes) -> Iterator[KeyRecord]:
        """Yields the local keys in [start, end), whose bounds may be longer than any local key."""
        start, end = (
            key[:KEY_BYTES_MAX] + b"\0" if len(key) > KEY_BYTES_MAX else key for key in (start, end)
        )
        if not end or start < end:
            yield from self._client.range(start, end)

    def _add(self, write: _Write) -> None:
        size = 2 * len(write.key) + len(write.value)  # the compare has the key too
        if len(self._batch) == TXN_OPS_MAX or self._batch_bytes + size > BATCH_BYTES:
            self._flush()
        self._batch.append(write)
        self._batch_bytes += size

    def _flush(self) -> None:
        if self._batch:
            self._write(self._batch)
        self._batch = []
        self._batch_bytes = 0

    def _write(self, batch: list[_Write]) -> None:
        """Writes keys unless they have changed since they were read. If that fails, it tries each alone."""
        compares = [If.mod_revision(key, "=", revision) for key, _, revision in batch]
        puts = [Op.put(key, value) for key, value, _ in batch]
        try:
            if self._dry_run or self._client.txn(compares, puts, umask=self._umask).result["succeeded"]:
                self.counts.update("replaced" if write.mod_revision else "imported" for write in batch)
                return
            outcome = "differs"
            reason = "the key was changed in this cluster during the import"
        except errors.AccessDenied as error:
            outcome, reason = "failed", str(error)
        if len(batch) == 1:
            self._note(batch[0].key, outcome, reason)
        else:
            for write in batch:
                self._write([write])

    def _note(self, key: bytes, outcome: str, reason: str) -> None:
        self.counts[outcome] += 1
        self._noted.add(key)
        self.notes.append((key, outcome, reason))


def _read(source: SourceEtcd, prefix: bytes, spool: IO[bytes], reporter: ProgressReporter) -> tuple[int, int]:
    """Writes the pages of one revision to `spool`. Returns that revision and the number of keys."""
    for _ in range(READS_MAX):
        spool.seek(0)
        spool.truncate()
        revision = count = counted = 0
        try:
            for revision, keys, remaining in source.pages(prefix):
                if keys:
                    spool.write(msgpack.packb(keys))
                count += len(keys)
                counted = max(counted, count + remaining)
                reporter.say(f"reading revision {revision}", count, count + remaining, f"({count:,} keys)")
            if count < counted:
                raise Failure(
                    f"{source.address} reported {counted:,} keys but sent {count:,}; nothing was written",
                    advice="specify the address of a member, not that of a proxy",
                )
            return revision, count
        except SourceCompacted:
            reporter.say(f"etcd has compacted revision {revision}; starting again")
    raise Failure(
        f"{source.address} compacted {READS_MAX} revisions while they were read; nothing was written",
        advice="let etcd keep more history, or import one --prefix at a time",
        name="Compacted",
    )


def _tls(ca: str | None, cert: str | None, key: str | None) -> ssl.SSLContext | None:
    if key and not cert:
        raise click.UsageError("--key needs --cert.")
    if not (ca or cert):
        return None
    try:
        context = client_context(ca)
        if cert:
            context.load_cert_chain(cert, key)
    except ssl.SSLError as error:
        raise Failure(f"--ca, --cert or --key is not a valid PEM file: {error}") from None
    return context


def _login(user: str | None, file: str | None) -> tuple[str, str] | None:
    if user is None:
        if file is not None:
            raise click.UsageError("--password-file needs --user.")
        return None
    if ":" in user:
        raise click.UsageError(
            "--user must not contain a password: every user of this host can read a command line."
        )
    return user, read_secret(file, "ETCDCTL_PASSWORD", "password")


_FILE: Final = click.Path(exists=True, dir_okay=False)


@click.command(
    "import",
    epilog="""\b
Examples:
  aspen kv import http://127.0.0.1:2379 --dry-run
  aspen kv import https://etcd.example.com:2379 --ca ca.pem --user root --prefix /app/
""",
)
@click.argument("address")
@click.option("--prefix", default="", metavar="PREFIX", help="Import only the keys that begin with PREFIX.")
@click.option("--overwrite", is_flag=True, help="Replace existing keys whose values differ.")
@click.option(
    "--leased",
    type=click.Choice(["skip", "permanent"]),
    help="Skip keys that have a lease, or copy them without it. By default they count as failed.",
)
@click.option("--user", metavar="NAME", help="Log in to etcd as this user.")
@click.option(
    "--password-file",
    metavar="FILE",
    help="Read the password from FILE; - is standard input. Default: $ETCDCTL_PASSWORD, or a prompt.",
)
@click.option(
    "--ca", type=_FILE, help="Verify ADDRESS with these CA certificates (PEM). Default: the system's."
)
@click.option("--cert", type=_FILE, help="Present this client certificate (PEM) to etcd.")
@click.option("--key", type=_FILE, help="Read the private key from this file, if --cert does not include it.")
@click.option("--dry-run", is_flag=True, help="Write nothing; show what would be done.")
@json_option
@click.pass_obj
def import_(
    settings: GlobalOptions,
    *,
    address: str,
    prefix: str,
    overwrite: bool,
    leased: str | None,
    user: str | None,
    password_file: str | None,
    ca: str | None,
    cert: str | None,
    key: str | None,
    dry_run: bool,
    as_json: bool,
) -> None:
    """Copy the keys of the etcd at ADDRESS, as they are at one revision.

    Nothing is changed there, and nothing is deleted here. It can be interrupted and repeated: keys that are
    equal are not written again. Each key that is not copied is named. Exit code 1 if one differs or failed.

    With --user or --cert, new keys get the mode 0600. Otherwise they get 0644 less your umask.
    """
    has_logins = bool(user or cert)
    umask = 0o077 if has_logins else user_files.umask()
    with failures(), settings.client() as client:
        client.get(b"\0")  # a node that does not answer is reported before the long read
        run = KeyImport(client, overwrite=overwrite, leased=leased, dry_run=dry_run, umask=umask)
        source = SourceEtcd(address, _tls(ca, cert, key), _login(user, password_file))
        with closing(source), ProgressReporter(quiet=as_json) as reporter:
            revision = run.run(source, os.fsencode(prefix), reporter)
    if has_logins:
        run.left_behind.append(
            "etcd's users and rights: new keys have the mode 0600; "
            "admit readers with `aspen secrets allow NAME keys/PREFIX/`, or with chmod in kv/"
        )
    counts = {outcome: run.counts[outcome] for outcome in OUTCOMES}
    if as_json:
        notes = [json_bytes("key", name) | {"outcome": kind, "reason": why} for name, kind, why in run.notes]
        more = {"notes": notes, "left_behind": run.left_behind, "compared": None if dry_run else run.compared}
        print_json({"dry_run": dry_run, "source_revision": revision, **counts, **more})
    else:
        for text in run.left_behind:
            click.echo(f"not imported: {text}", err=True)
        for name, outcome, reason in run.notes:
            click.echo(f"{outcome:<8} {escape_bytes(name)}: {reason}")
        summary = ", ".join(f"{count:,} {kind.replace('_', ' ')}" for kind, count in counts.items() if count)
        click.echo(f"revision {revision}: {summary or 'no keys'}")
        if dry_run:
            click.echo("nothing was written: --dry-run")
        else:
            click.echo("compared: {equal:,} of {keys:,} keys are equal".format_map(run.compared), err=True)
    if counts["differs"] or counts["failed"]:
        sys.exit(EXIT_REFUSED)
