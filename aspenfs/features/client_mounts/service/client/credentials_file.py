"""Reads and writes the file of the mount option `client=`.

It has the word of the credentials. After a public line follows `login = ` with a `ClientLogin` as JSON.
"""

import json
import logging
import os
import stat
from contextlib import suppress
from pathlib import Path
from typing import Final

from aspenfs import errors
from aspenfs.features.client_mounts.core import credentials
from aspenfs.features.client_mounts.core.credentials import SAVED, ClientCredentials, ClientLogin
from aspenfs.features.client_mounts.core.protocol import METHODS
from aspenfs.host.state_directory import identity

log = logging.getLogger(__name__)

FILE_BYTES_MAX: Final = 64 * 1024
_LOGIN: Final = "\nlogin = "


def read(path: Path) -> ClientCredentials:
    """Returns the credentials in a file. Raises InvalidArgument, also if the file cannot be read."""
    try:
        with path.open("rb") as file:
            word, _, login = file.read(FILE_BYTES_MAX).partition(_LOGIN.encode())
            decoded = credentials.decode(word)
            if decoded.token:
                return decoded
            return decoded._replace(login=_login(login, os.fstat(file.fileno())))
    except OSError as error:
        raise errors.InvalidArgument(f"{path}: {error.strerror}; `aspen attach` writes such a file") from None
    except errors.InvalidArgument as error:
        raise errors.InvalidArgument(f"{path}: {error}") from None


def _login(text: bytes, file: os.stat_result) -> ClientLogin:
    if file.st_uid not in (0, os.geteuid()) or file.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
        raise errors.InvalidArgument(
            "the file is writable by other users, who could choose what a login reads or runs"
        )
    with suppress(ValueError):
        match json.loads(text):
            case {
                "method": str(method),
                "path": str(path),
                "role": str(role),
                "source": [] | ["file" | "env" | "command" | "text", str()] as source,
                "certificate": [] | [str(), str()] as certificate,
            } if method in METHODS or (method == SAVED and source):
                return ClientLogin(method, path, role, tuple(source), tuple(certificate))
    raise errors.InvalidArgument("the file has neither a token nor a login: `aspen attach --method` adds one")


def write(path: Path, saved: ClientCredentials) -> None:
    who = "A client" if saved.login else f"The client {saved.client}"
    head = f"# {who} of the export {saved.export} of {saved.cluster}. Keep it secret.\n"
    login = _LOGIN + json.dumps(saved.login._asdict()) if saved.login else ""
    identity.write_file(path, f"{head}{saved.encode()}{login}\n".encode())


def update(path: Path, saved: ClientCredentials) -> bool:
    """Saves new addresses and fingerprints for the next mount, if the file is this user's to replace. Returns
    whether it has.
    """
    try:
        status = path.lstat()
        is_own = stat.S_ISREG(status.st_mode) and status.st_uid == os.geteuid()
        may_replace = is_own and status.st_mode & stat.S_IWUSR
        if may_replace and ((former := read(path)).token, former.login) == (saved.token, saved.login):
            write(path, saved)
            return True
    except (OSError, errors.InvalidArgument) as error:
        log.info("the members' addresses are not saved: %s", error)
    return False
