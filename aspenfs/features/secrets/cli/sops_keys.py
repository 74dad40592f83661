"""Finds the keys that decrypt a SOPS file: age identities in the places that sops(1) uses, and gpg.

Identities are read only when a file needs them. Passphrases are prompted for on the terminal.
"""

import os
import shlex
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

import click

from aspenfs import errors
from aspenfs.crypto.age import file as age
from aspenfs.crypto.age import keys
from aspenfs.crypto.sops.metadata import MasterKey
from aspenfs.host import user_files

PLACES_HELP = """\b
Identities come from all of these, unless --identity names files:
  $SOPS_AGE_KEY                    the keys themselves
  $SOPS_AGE_KEY_FILE               a file with keys, as age-keygen writes it
  $SOPS_AGE_KEY_CMD                a command that prints keys
  ~/.config/sops/age/keys.txt      or below $XDG_CONFIG_HOME
"""


def identities(files: Sequence[str], environment: Mapping[str, str]) -> Sequence[age.AgeIdentity]:
    """Reads the age identities from `files`, or else from the places in `PLACES_HELP`.

    Raises InvalidArgument, which names the invalid source.
    """
    if files:
        return [key for name in files for key in _read_file(name)]
    keys: list[age.AgeIdentity] = []
    if text := environment.get("SOPS_AGE_KEY"):
        keys += _read("SOPS_AGE_KEY", text.encode())
    if name := environment.get("SOPS_AGE_KEY_FILE"):
        keys += _read_file(name)
    if command := environment.get("SOPS_AGE_KEY_CMD"):
        keys += _read("SOPS_AGE_KEY_CMD", _printed(command))
    default = _configuration(environment) / "sops/age/keys.txt"
    if default.exists():
        keys += _read_file(str(default))
    return keys


def _configuration(environment: Mapping[str, str]) -> Path:
    return Path(environment.get("XDG_CONFIG_HOME") or Path.home() / ".config")


def _read_file(name: str) -> Sequence[age.AgeIdentity]:
    return _read(name, user_files.read_bytes(Path(name), keys.KEYS_BYTES_MAX))


def _read(place: str, data: bytes) -> Sequence[age.AgeIdentity]:
    def ask() -> str:
        text: str = click.prompt(f"Passphrase for {place}", hide_input=True, err=True)
        return text

    try:
        return keys.read_identities(data, ask)
    except (errors.InvalidArgument, errors.AccessDenied) as error:
        raise type(error)(f"{place}: {error}") from None


def _printed(command: str) -> bytes:
    try:
        done = subprocess.run(shlex.split(command), stdout=subprocess.PIPE, check=False)
    except (OSError, ValueError) as error:
        raise errors.InvalidArgument(f"cannot run SOPS_AGE_KEY_CMD: {error}") from None
    if done.returncode:
        raise errors.InvalidArgument(f"SOPS_AGE_KEY_CMD exited with code {done.returncode}")
    return done.stdout


def unwrap(key: MasterKey) -> bytes | None:
    """Decrypts a PGP-encrypted data key with gpg. Returns None if that fails or `key` is of another kind."""
    if key.kind != "pgp":
        return None
    program = os.environ.get("SOPS_GPG_EXEC") or "gpg"
    try:
        done = subprocess.run(
            [program, "--quiet", "--decrypt"], input=key.wrapped.encode(), capture_output=True, check=False
        )
    except OSError:
        return None  # it is not installed
    return done.stdout if not done.returncode else None
