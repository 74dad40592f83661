"""Checks that this release can decode the text files that a daemon reads while nobody watches.

Release 0.10.0 took them in UTF-16 too. After an upgrade, such a file would leave a host sealed, its hooks or
backups stopped, or a client without its login. `upgrade_checks.py` calls this module.
"""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from aspenfs import errors
from aspenfs.access.service.keyholder import files as unseal_files
from aspenfs.backup.schedule import RECIPIENTS_FILE
from aspenfs.daemon.mount_options import MountOptions
from aspenfs.daemon.state_lock import holder_pid
from aspenfs.features.client_mounts.service import credentials_file
from aspenfs.features.hooks.core import allowlist
from aspenfs.host import user_files
from aspenfs.host.paths import StateDirectory
from aspenfs.limits import MIB


def decoding_errors(directory: StateDirectory, options: MountOptions) -> list[str]:
    """Returns a message for each file that is not UTF-8 text. Other flaws are none of the upgrade's doing."""
    paths = _of_client(Path(options.client)) if options.client else _of_member(directory, options)
    messages = []
    for path in paths:
        try:
            _read(path)
        except errors.InvalidArgument as error:
            messages.append(str(error))
    return messages


def _read(path: Path) -> str:
    """Returns a file's text, or "" if it cannot be read. Raises InvalidArgument."""
    with suppress(OSError, errors.TooLarge):
        if path.is_file():  # reading a pipe would take its content away from the daemon
            return user_files.read_text(path, MIB)
    return ""


def _of_client(credentials: Path) -> Iterator[Path]:
    yield credentials
    with suppress(errors.InvalidArgument):
        login = credentials_file.read(credentials).login
        if login is not None and login.source[:1] == ("file",):
            yield Path(login.source[1])


def _of_member(directory: StateDirectory, options: MountOptions) -> Iterator[Path]:
    yield directory.path / RECIPIENTS_FILE
    if hooks := options.of_features["hooks"]:
        yield from _of_hooks(Path(hooks))
    if unseal := options.of_features["unseal"]:
        yield from _of_unsealing(Path(unseal), directory)


def _of_hooks(hooks: Path) -> Iterator[Path]:
    yield hooks
    with suppress(errors.InvalidArgument):
        if ca_file := allowlist.parse(_read(hooks)).ca_file:
            yield Path(ca_file)


def _of_unsealing(unseal: Path, directory: StateDirectory) -> Iterator[Path]:
    """Yields the file of `unseal=`, and for a SOPS file also the age identity that opens it."""
    yield unseal
    with suppress(OSError, errors.InvalidArgument, errors.NotFound):
        if unseal_files.has_identity(_read(unseal).encode()):
            return
        # The successor gets the daemon's environment and working directory, and not those of this command.
        daemon = Path(f"/proc/{holder_pid(directory)}")
        assignments = os.fsdecode((daemon / "environ").read_bytes()).split("\0")
        environment = dict(assignment.split("=", 1) for assignment in assignments if "=" in assignment)
        yield unseal_files.identity_file(environment, (daemon / "cwd").readlink())
