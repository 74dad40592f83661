"""`aspen restore --path secrets/…`: takes one secret out of a backup, or lists the names of secrets.

It gets the shares and delivers the value. `backup/sealed_secrets.py` decrypts.
"""

import os
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import click

from aspenfs import errors
from aspenfs.backup import extraction, sealed_secrets
from aspenfs.backup.sealed_secrets import SealedSecrets
from aspenfs.backup.verification import Readable
from aspenfs.cli.backup.backup import progress_callback
from aspenfs.console.output import (
    Failure,
    escape_bytes,
    escape_text,
    flush,
    local_time,
    print_bytes,
    print_json,
)
from aspenfs.console.progress import ProgressReporter
from aspenfs.crypto.age.keys import KEYS_BYTES_MAX
from aspenfs.features.access.core.system.rekey import whole_share
from aspenfs.features.secrets.cli.shares import ShareInput
from aspenfs.features.secrets.core.key_shares import shares_in
from aspenfs.host import user_files


class SecretRequest(NamedTuple):
    path: str  # below secrets/
    keys: Path | None
    directory: str | None  # None: standard output
    lists: bool
    as_json: bool


def restore_secret(source: Readable, file: str, request: SecretRequest) -> None:
    if request.as_json and not request.lists and request.directory is None:
        raise click.UsageError("the secret itself goes to standard output: leave out --json, or add --to DIR")
    with ExitStack() as stack:
        with ProgressReporter(quiet=request.as_json or not sys.stderr.isatty()) as reporter:
            rows = extraction.open_rows(source, file, sealed_secrets.PREFIXES, progress_callback(reporter))
            state, header = stack.enter_context(rows)
            secrets = SealedSecrets(state, header.created_ns)
        if file == "-" and request.keys is None:
            raise click.UsageError(
                "the backup comes from standard input, so pass the file with the key shares to --keys"
            )
        _unseal(secrets, request.keys)
        if request.lists:
            return _print_names(secrets.names(request.path), request.as_json)
        value = secrets.read(request.path)
    if request.directory is None:
        print_bytes([value])
        flush()
        return None
    copy = Path(request.directory, os.path.basename(request.path))
    _write_private(copy, value)
    shown_path = escape_bytes(os.fsencode(copy))
    if request.as_json:
        print_json({"path": shown_path, "bytes": len(value)})
    else:
        click.echo(f"{shown_path}: the secret as of {local_time(header.created_ns)}; only you can read it")
    return None


def _unseal(secrets: SealedSecrets, keys: Path | None) -> None:
    if keys is None:
        secrets.unseal_by_shares(_ask_for_shares(secrets))
        return
    text = user_files.read_text(keys, KEYS_BYTES_MAX)
    if shares := shares_in(text):
        secrets.unseal_by_shares([whole_share(share) for share in shares])
    else:
        secrets.unseal_by_opener(text.encode())


def _ask_for_shares(secrets: SealedSecrets) -> list[bytes]:
    share_input = ShareInput()
    shares: list[bytes] = []
    needed = secrets.shares_needed()
    while len(shares) < needed:
        text = share_input.next_share(len(shares), needed)
        if text is None:
            advice = "give them on standard input, one per line, or name their file with --keys"
            raise Failure(f"the backup's secrets need {needed} key shares", advice=advice, name="Sealed")
        shares.append(whole_share(text))
        needed = secrets.shares_needed(shares[0])
    return shares


def _print_names(names: list[str], as_json: bool) -> None:
    for name in names:
        if as_json:
            print_json({"name": name})
        else:
            click.echo(escape_text(name))


def _write_private(file: Path, value: bytes) -> None:
    """Creates a file with the mode 0600, or leaves none. Raises AlreadyExists or OSError."""
    file.parent.mkdir(parents=True, exist_ok=True)
    try:
        descriptor = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        advice = "move it away, or name another directory with --to"
        raise errors.AlreadyExists(f"{file} already exists: nothing was written; {advice}") from None
    try:
        with open(descriptor, "wb") as output:
            output.write(value)
    except BaseException:
        file.unlink()
        raise
