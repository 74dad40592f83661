"""Keeps the key by which Iroh finds a listener: a file with 32 bytes in hex, the seed of an Ed25519 key.

The key only routes connections. Certificates decide who is admitted.
"""

import os
import re
import threading
from pathlib import Path
from typing import Final

lazy from cryptography.hazmat.primitives.asymmetric import ed25519

from aspenfs.errors import Corrupt
from aspenfs.host import presence
from aspenfs.host.state_directory import identity

MEMBER_FILE: Final = "iroh.key"
FORWARD_FILE: Final = "iroh-forward.key"  # Iroh takes two listeners with one key for the same one

_making: Final = threading.Lock()


def load(path: Path) -> bytes:
    """Returns the secret key, and creates it first if there is none. Raises Corrupt."""
    with _making:
        if not presence.exists(path):
            identity.write_file(path, b"%b\n" % os.urandom(32).hex().encode())
    if not re.fullmatch(rb"[0-9a-f]{64}", text := path.read_bytes().strip()):
        raise Corrupt(
            str(path),
            0,
            "the key must be 64 hex digits",
            "remove the file, and the node will get a new key and address",
        )
    return bytes.fromhex(text.decode())


def public(secret: bytes) -> str:
    """Returns the KEY of an address `iroh:KEY@HOST:PORT`, which Iroh calls the endpoint id."""
    return ed25519.Ed25519PrivateKey.from_private_bytes(secret).public_key().public_bytes_raw().hex()
