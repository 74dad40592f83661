"""Unseals with a local file of age identities, or a SOPS file. Only the key process reads it, never the
daemon.
"""

import os
import pwd
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from aspenfs import errors
from aspenfs.crypto.age.keys import KeyIdentity, read_identities
from aspenfs.features.access.core.seal.keyholder import GeneratedKeys, KeyHolder
from aspenfs.features.access.core.seal.keyring import KEY_BYTES, read_share
from aspenfs.features.access.core.seal.unseal_file import KEY, check
from aspenfs.host import user_files
lazy from aspenfs.crypto.sops.bootstrap import bootstrap

_IDENTITY: Final = b"AGE-SECRET-KEY-"


class FileKeyHolder(KeyHolder):
    def open_by_file(self, path: str, root: bytes, wrapped: Sequence[bytes], keyring: bytes) -> None:
        """Unseals with the file at `path`: age identities as age-keygen(1) writes them, or a SOPS file with
        an `unseal_key`.

        Raises NotFound if it cannot be read, InvalidArgument if it is malformed, and AccessDenied if its key
        is wrong.
        """
        text = _read(Path(path))
        if has_identity(text):
            self.unwrap_root(text, wrapped, keyring)
        else:
            self.offer_share(_key(_values(path, text)), 1, root, keyring)

    def check_file(self, path: str, root: bytes, wrapped: Sequence[bytes], keyring: bytes) -> None:
        """Tries `open_by_file` on a sealed holder, and keeps no key."""
        FileKeyHolder(self._entropy).open_by_file(path, root, wrapped, keyring)

    def found_by_file(self, path: str) -> tuple[GeneratedKeys, Mapping[str, Any]]:
        """Generates new keys for the `unseal_key` of a SOPS file. Returns them and the other parts of the
        file.
        """
        text = _read(Path(path))
        if has_identity(text):
            raise errors.InvalidArgument(
                f"{path} contains only auto-unseal keys, and there are no secrets to unseal yet"
            )
        values = _values(path, text)
        check(values)
        return self.found_with(_key(values)), {name: value for name, value in values.items() if name != KEY}


def has_identity(text: bytes) -> bool:
    """Whether an unseal file has an age identity. Any other must be a SOPS file."""
    return _IDENTITY in text.upper()


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError as error:
        raise errors.NotFound(f"{path}: {error.strerror}") from None


def _key(values: Mapping[str, Any]) -> bytes:
    if not isinstance(values.get(KEY), str):
        raise errors.InvalidArgument(f"the file has no {KEY}")
    key = read_share(values[KEY])
    if len(key) != KEY_BYTES:
        raise errors.InvalidArgument(f"{KEY}: must be {KEY_BYTES} bytes long, not {len(key)}")
    return key


def _values(path: str, text: bytes) -> Mapping[str, Any]:
    if "sops" not in user_files.decode(text, path):
        raise errors.InvalidArgument(
            f"{path}: must be a SOPS file, or a file with a line {_IDENTITY.decode()}…"
        )
    kind = "json" if path.endswith(".json") else "yaml"
    try:
        return bootstrap(text, _identities(), kind)
    except (errors.InvalidArgument, errors.AccessDenied) as error:
        raise type(error)(f"{path}: {error}") from None


def _identities() -> Sequence[KeyIdentity]:
    file = _identity_file()
    try:
        return read_identities(_read(file))
    except errors.InvalidArgument as error:
        raise errors.InvalidArgument(f"{file}: {error}") from None


def _identity_file() -> Path:
    """Returns the file of the age identities that open a SOPS file: $SOPS_AGE_KEY_FILE, systemd's credential
    or the default file of sops(1).

    The first file that exists is used. Raises NotFound, which lists the paths tried.
    """
    home = Path(os.environ.get("HOME") or pwd.getpwuid(os.getuid()).pw_dir)
    places = [home / ".config/sops/age/keys.txt"]
    if "CREDENTIALS_DIRECTORY" in os.environ:
        places.insert(0, Path(os.environ["CREDENTIALS_DIRECTORY"], "aspen-age"))
    if "SOPS_AGE_KEY_FILE" in os.environ:
        places.insert(0, Path(os.environ["SOPS_AGE_KEY_FILE"]))
    for place in places:
        if place.exists():
            return place
    raise errors.NotFound(f"no age identity: none of these files exists: {', '.join(map(str, places))}")
