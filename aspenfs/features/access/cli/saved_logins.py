"""The file in which `aspen login` keeps a token for each address. Only its user can read it.

It is JSON: {"current": ADDRESS, "logins": {ADDRESS: the fields of `SavedLogin`}}.
"""

import fcntl
import json
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

from aspenfs.console.output import Failure
from aspenfs.host.state_directory import identity
from aspenfs.host.state_directory.paths import ADDRESS_VARIABLE, logins_file


class SavedLogin(NamedTuple):
    """The settings of the last login at an address, and its token; that is empty after a logout.

    `certificate` has the paths of a client certificate and its key. The times are seconds since the epoch,
    and 0 means never.
    """

    address: str
    ca_cert: str | None = None
    certificate: tuple[str, ...] = ()
    method: str = "userpass"
    path: str | None = None
    name: str | None = None  # of the user or role
    token: str = ""
    renews_at_s: float = 0
    ends_at_s: float = 0
    cluster_id: str = ""
    members: Mapping[str, Sequence[str]] = {}  # their URLs, by node id
    members_due_s: float = 0  # when to request those again
    detour: str = ""  # the URL that serves in place of `address`, until then
    proof: Sequence[str] = ()  # a machine's `ProofSource`, if that names a file, a variable or a command

    def __repr__(self) -> str:
        return f"<login at {self.address}>"


@dataclass
class SavedLogins:
    current: str = ""
    logins: dict[str, SavedLogin] = field(default_factory=dict)

    def at(self, address: str | None = None) -> SavedLogin | None:
        """Returns the login at `address`, else at $ASPEN_ADDRESS, else the last one.

        An address without a saved login gets one with only that address. None means that no address is known.
        """
        chosen = address or os.environ.get(ADDRESS_VARIABLE) or self.current
        return self.logins.get(origin(chosen), SavedLogin(origin(chosen))) if chosen else None


def origin(address: str) -> str:
    """Returns an address as SCHEME://HOST[:PORT] without a default port. Raises Failure if it is none."""
    try:
        url = urlsplit(address.strip() if "://" in address else f"https://{address.strip()}")
        port = url.port
        host = url.hostname
        if url.scheme not in ("http", "https") or not host or "@" in url.netloc or url.path.strip("/"):
            raise ValueError
    except ValueError:
        raise Failure("the address must have the form https://aspen.example.org:8200") from None
    is_default = port in (None, 443 if url.scheme == "https" else 80)
    shown_host = f"[{host}]" if ":" in host else host
    shown_port = "" if is_default else f":{port}"
    return f"{url.scheme}://{shown_host}{shown_port}"


def load(path: Path | None = None) -> SavedLogins:
    """Returns what the file has, by default this user's. Raises Failure if it is damaged, and OSError."""
    path = path or logins_file(os.environ)
    try:
        saved = json.loads(path.read_bytes())
        logins = {
            address: SavedLogin(**{name: stored[name] for name in SavedLogin._fields if name in stored})
            for address, stored in saved["logins"].items()
        }
        return SavedLogins(saved["current"], logins)
    except FileNotFoundError:
        return SavedLogins()
    except ValueError, TypeError, KeyError, AttributeError:
        raise Failure(f"{path} is damaged", advice="remove it, and run `aspen login ADDRESS`") from None


@contextmanager
def editing() -> Iterator[SavedLogins]:
    """Loads the file, and saves what the block has changed. Other commands wait meanwhile."""
    path = logins_file(os.environ)
    path.parent.mkdir(0o700, parents=True, exist_ok=True)
    lock = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield (saved := load())
        logins = {address: login._asdict() for address, login in saved.logins.items()}
        identity.write_file(path, json.dumps({"current": saved.current, "logins": logins}, indent=1).encode())
    finally:
        os.close(lock)


def replace(former: SavedLogin, changed: SavedLogin) -> None:
    """Saves a change of a login, unless another command has replaced its token meanwhile."""
    with editing() as saved:
        if saved.logins.get(former.address, former._replace(token="")).token == former.token:
            saved.logins[former.address] = changed
