"""Reads and writes the file of the mount option `client=`."""

import logging
import os
import stat
from pathlib import Path
from typing import Final

from aspenfs import errors
from aspenfs.features.exports.core import credentials
from aspenfs.features.exports.core.credentials import ClientCredentials
from aspenfs.host import identity

log = logging.getLogger(__name__)

FILE_BYTES_MAX: Final = 64 * 1024


def read(path: Path) -> ClientCredentials:
    """Returns the credentials in a file. Raises InvalidArgument, also if the file cannot be read."""
    try:
        with path.open("rb") as file:
            return credentials.decode(file.read(FILE_BYTES_MAX))
    except OSError as error:
        raise errors.InvalidArgument(f"{path}: {error.strerror}; `aspen attach` writes such a file") from None
    except errors.InvalidArgument as error:
        raise errors.InvalidArgument(f"{path}: {error}") from None


def write(path: Path, saved: ClientCredentials) -> None:
    head = f"# The client {saved.client} of the export {saved.export} of {saved.cluster}. Keep it secret.\n"
    identity.write_file(path, f"{head}{saved.encode()}\n".encode())


def update(path: Path, saved: ClientCredentials) -> None:
    """Saves new addresses and fingerprints for the next mount, if the file is this user's to replace."""
    try:
        found = path.lstat()
        is_own = stat.S_ISREG(found.st_mode) and found.st_uid == os.geteuid() and found.st_mode & stat.S_IWUSR
        if is_own and read(path).token == saved.token:
            write(path, saved)
    except (OSError, errors.InvalidArgument) as error:
        log.info("the members' addresses are not saved: %s", error)
