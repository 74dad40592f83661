"""Decrypts the SOPS file that a node reads at startup. It yields all of its values or none."""

from collections.abc import Mapping, Sequence
from typing import Any

from aspenfs import errors
from aspenfs.crypto.age.file import AgeIdentity
from aspenfs.crypto.sops.file import open_file


def bootstrap(
    text: str | bytes,
    identities: Sequence[AgeIdentity],
    format: str = "yaml",
    *,
    allow_mac_only_encrypted: bool = False,
) -> Mapping[str, Any]:
    """Decrypts a SOPS file, verifies its MAC, and returns its values.

    Raises AccessDenied, naming the file's recipients, or InvalidArgument, naming a key or line; no message
    contains a value. A file with `mac_only_encrypted` is refused unless `allow_mac_only_encrypted` is set,
    since anybody could have changed its plaintext values.
    """
    opened = open_file(text.encode() if isinstance(text, str) else text, format, identities)
    if opened.metadata.selection.mac_only_encrypted and not allow_mac_only_encrypted:
        raise errors.InvalidArgument(
            "sops.mac_only_encrypted is not allowed here, since the "
            "unencrypted values could have been changed"
        )
    return opened.data
