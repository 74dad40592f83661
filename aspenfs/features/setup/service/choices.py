"""Reads and writes `setup.json` in the state directory, which has this host's choices for `aspen setup`."""

import json
from pathlib import Path
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.host.state_directory import identity

FILE_NAME: Final = "setup.json"


class Choices(NamedTuple):
    """`None` stands for the cluster's setting, or else for the default."""

    keys: str = ""  # the file in which the shares and the backup key are handed over
    written: str = ""  # `keys`, if a run has begun to create it; any other file may be another cluster's
    shares: int | None = None
    threshold: int | None = None
    is_initializing: bool = False  # secrets may exist whose shares have not reached `keys`
    has_unit: bool = True
    is_demoted: bool = False  # for its restart, and so it has to be promoted again
    unseals: bool | None = None
    inotify: bool = True
    https_port: int | None = None
    https_names: list[str] | None = None
    host_name: str = ""  # fully qualified
    files: str = ""  # the directory for the unseal key and the certificate
    certificate: str = ""  # the file with key and chain, which the daemon renews
    is_finished: bool = False  # the last run has done all its steps


def read(directory: Path) -> Choices | None:
    """Returns None for a node that was never set up. Raises Corrupt or OSError."""
    path = directory / FILE_NAME
    try:
        fields = json.loads(path.read_bytes())
        return Choices(**{name: value for name, value in fields.items() if name in Choices._fields})
    except FileNotFoundError:
        return None
    except (ValueError, AttributeError) as error:
        raise errors.Corrupt(str(path), 0, str(error), "delete it, and run `aspen setup` again") from None


def is_finished(directory: Path) -> bool:
    return (read(directory) or Choices()).is_finished


def write(directory: Path, choices: Choices) -> None:
    identity.write_file(directory / FILE_NAME, json.dumps(choices._asdict()).encode() + b"\n")
