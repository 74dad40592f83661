"""Checks the files of the state directory that only a start reads. A running node does not miss them."""

from pathlib import Path

from aspenfs import errors
from aspenfs.cluster.peers import contacts, credentials, settings
from aspenfs.host.state_directory import identity


def obstacle(state: Path) -> str:
    """Returns why the next daemon could not start with these files, or "". Blocks."""
    try:
        if identity.read(state) is None:
            return f"{state / identity.FILE_NAME} is missing"
        for read in (identity.incarnation, credentials.load, settings.read, contacts.read):
            read(state)
    except (errors.AspenError, OSError) as error:
        return str(error)
    return ""
