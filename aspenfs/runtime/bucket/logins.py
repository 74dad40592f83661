"""A node's credentials for object stores: the file `logins.json` in its state directory.

A daemon started by mount(8) or systemd does not have the environment of the operator's shell. A *login* is
a saved copy of the AWS variables of that shell, for one place. It never leaves the host.
"""

import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from aspenfs import errors
from aspenfs.runtime.bucket.port import Address
from aspenfs.runtime.machine import identity

FILE_NAME: Final = "logins.json"
ENDPOINT: Final = "AWS_ENDPOINT_URL"  # only in the login of a host that uses another address than the cluster
_VALUES: Final = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "AWS_PROFILE",
                  "AWS_REQUEST_CHECKSUM_CALCULATION")  # fmt: skip
_PATHS: Final = ("AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE", "AWS_CA_BUNDLE")
_IN_HOME: Final = {"AWS_CONFIG_FILE": ".aws/config", "AWS_SHARED_CREDENTIALS_FILE": ".aws/credentials"}

Login = Mapping[str, str]  # by the names of the variables; empty: the process's own environment applies


def from_environment(environ: Mapping[str, str]) -> dict[str, str]:
    """The login of a shell. Files are referred to by their paths, so later changes to them take effect."""
    login = {name: environ[name] for name in _VALUES if environ.get(name)}
    for name, relative in _IN_HOME.items():
        if environ.get("HOME") and os.path.exists(path := os.path.join(environ["HOME"], relative)):
            login[name] = path
    for name in filter(environ.get, _PATHS):
        login[name] = os.path.abspath(os.path.expanduser(environ[name]))
    return login


def _read(directory: Path) -> dict[str, Login]:
    """BucketRefused if the file is unreadable."""
    path = directory / FILE_NAME
    try:
        return {mark: dict(login) for mark, login in json.loads(path.read_bytes()).items()}
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, TypeError, AttributeError):
        raise errors.BucketRefused(f"{path} is unreadable; delete it and run `aspen chunks login`") from None


def find(directory: Path, address: Address) -> Login:
    """The login for this prefix, or else the latest one for its bucket. BucketRefused."""
    saved = _read(directory)
    return next((saved[name] for name in _names(address) if name in saved), {})


def save(directory: Path, address: Address, login: Login) -> None:
    """Replaces the login for one prefix, durably. Only the owner can read the file."""
    saved = _read(directory) | dict.fromkeys(_names(address), login)
    identity.write_file(directory / FILE_NAME, json.dumps(saved).encode() + b"\n")


def _names(address: Address) -> tuple[str, str]:
    """Both contain the endpoint, so saved credentials are never presented to another server."""
    return str(address), str(address._replace(prefix=""))
