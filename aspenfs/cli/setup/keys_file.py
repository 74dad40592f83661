"""The file in which `aspen setup` hands over the shares, the root token and the private key of the backups.

All but that key are comments, so it is also an identity file for age(1) and `aspen restore --identity`.
"""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from aspenfs.access.core.seal.keyring import KEY_BYTES
from aspenfs.console.output import Failure
from aspenfs.crypto.age.keys import KEYS_BYTES_MAX, secret_text
from aspenfs.crypto.age.x25519 import X25519Identity
from aspenfs.features.secrets.cli.key_places import require_outside_mounts
from aspenfs.features.secrets.cli.shares import shares_in
from aspenfs.host import identity, user_files


def new_key() -> str:
    return secret_text(X25519Identity, os.urandom(KEY_BYTES)) + "\n"


def check_new(file: Path, *closed: str | Path) -> None:
    """Raises Failure unless the file can be created, outside all mounts and the `closed` directories."""
    advice = "name a new file on this host's own disk with --keys FILE"
    require_outside_mounts(file, advice)
    if os.path.lexists(file):
        raise Failure(f"{file} exists, and is never overwritten", advice=advice, name="AlreadyExists")
    if any(file.resolve().is_relative_to(Path(one).resolve()) for one in closed):
        raise Failure(f"{file} would lie beside the data that it protects", advice=advice)
    if not (file.parent.is_dir() and os.access(file.parent, os.W_OK)):
        raise Failure(f"{file.parent} is not a writable directory", advice=advice)


def write(file: Path, cluster: str, made: Mapping[str, Any]) -> None:
    """Creates the file whole or not at all, with a new backup key. `made` is the answer of `sys/init`."""
    lines = [f"The keys of the aspenfs cluster {cluster}. Keep them away from its hosts and its backups."]
    lines += [f"share {number}: {share}" for number, share in enumerate(made.get("keys_base64", ()), 1)]
    lines += [f"root token: {made['root_token']}"] if made else []
    lines += ["The next line decrypts the backups: aspen restore BACKUP --identity THIS_FILE"]
    identity.write_file(file, ("".join(f"# {line}\n" for line in lines) + new_key()).encode())


def shares(file: Path) -> list[str]:
    return shares_in(user_files.read_text(file, KEYS_BYTES_MAX)) if file.exists() else []


def describe(file: Path) -> str:
    """Returns a sentence on what the file holds. It may also come from `aspen secrets init` or `rekey`."""
    if "AGE-SECRET-KEY-" not in user_files.read_text(file, KEYS_BYTES_MAX):
        return "It may have shares, but not the key of the backups: also keep the file with that key."
    has = "the shares and " if shares(file) else ""
    return f"It has {has}the key of the backups, and nothing can recreate it."
