"""The file in which `aspen setup` hands over the shares, the root token and the private key of the backups.

All but that key are comments, so it is also an identity file for age(1) and `aspen restore --identity`.
"""

import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from aspenfs import errors
from aspenfs.console.output import Failure
from aspenfs.crypto.age.keys import KEYS_BYTES_MAX, read_identities, secret_text
from aspenfs.crypto.age.x25519 import X25519Identity
from aspenfs.features.access.core.seal.keyring import KEY_BYTES
from aspenfs.features.secrets.cli.key_places import require_outside_mounts
from aspenfs.features.secrets.core.key_shares import shares_in
from aspenfs.host import presence, user_files
from aspenfs.host.state_directory import identity


def new_key() -> str:
    return secret_text(X25519Identity, os.urandom(KEY_BYTES)) + "\n"


def check_new(file: Path, *closed: str | Path) -> None:
    """Raises Failure unless the file can be created, outside all mounts and the `closed` directories."""
    advice = "name a new file on this host's own disk with --keys FILE"
    require_outside_mounts(file, advice)
    if presence.exists(file, follow_symlinks=False):
        raise Failure(f"{file} exists, and is never overwritten", advice=advice, name="AlreadyExists")
    if any(file.resolve().is_relative_to(Path(directory).resolve()) for directory in closed):
        raise Failure(f"{file} would be stored with the data that it protects", advice=advice)
    if not (file.parent.is_dir() and os.access(file.parent, os.W_OK)):
        raise Failure(f"{file.parent} is not a writable directory", advice=advice)


def write(file: Path, cluster: str, made: Mapping[str, Any], *, with_key: bool = True) -> None:
    """Creates the file whole or not at all. `made` is the answer of `sys/init`; the key is for backups."""
    lines = [f"The keys of the aspenfs cluster {cluster}. Keep them away from its hosts and its backups."]
    lines += [f"share {number}: {share}" for number, share in enumerate(made.get("keys_base64", ()), 1)]
    lines += [f"root token: {made['root_token']}"] if made else []
    key = ""
    if with_key:
        key = new_key()
        lines += ["Keep this file even after the shares are replaced: that does not change the backups' key."]
        lines += ["The next line decrypts the backups: aspen restore BACKUP --identity THIS_FILE"]
    identity.write_file(file, ("".join(f"# {line}\n" for line in lines) + key).encode())


def shares(file: Path) -> list[str]:
    return shares_in(user_files.read_text(file, KEYS_BYTES_MAX)) if presence.exists(file) else []


def _public_keys(file: Path) -> set[str]:
    private = re.findall(r"AGE-SECRET-KEY-[\w-]+", user_files.read_text(file, KEYS_BYTES_MAX))
    try:
        return {str(identity.recipient) for identity in read_identities("\n".join(private).encode())}
    except errors.InvalidArgument:  # it has no key, or a damaged one
        return set()


def describe(file: Path, recipients: Sequence[str] = ()) -> str:
    """Returns a sentence on what the file holds. It may also come from `aspen secrets init` or `rekey`.

    `recipients` are those of new backups.
    """
    public_keys = _public_keys(file)
    if public_keys and recipients and public_keys.isdisjoint(recipients):
        return "It may have key shares and the key of older backups. New backups need another key: keep both."
    if not public_keys:
        return "It may have key shares, but not the key of the backups: also keep the file with that key."
    has = "the key shares and " if shares(file) else ""
    return f"It has {has}the key of the backups, and nothing can recreate it."
