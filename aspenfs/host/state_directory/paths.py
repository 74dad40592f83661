"""Locates a node's state directory, and names the files in it that several programs use.

The daemon, `mount.aspen`, `aspen` and tools/ share these names. The log and the state database name their own
files.
"""

import contextlib
import os
import zlib
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from aspenfs import errors
from aspenfs.host.systemd import unit_states

STATE_DIR_VARIABLE = "ASPEN_STATE_DIR"
ADDRESS_VARIABLE = "ASPEN_ADDRESS"  # chooses one of the logins of `aspen login`
ROOT_STATE_DIR = Path("/var/lib/aspenfs")
ROOT_CONFIGURATION_DIR = Path("/etc/aspenfs")
ROOT_RUNTIME_DIR = Path("/run/aspenfs")
ROOT_USERS_DIR = Path("/run/aspenfs-users")
SOCKET_PATH_BYTES_MAX = 107  # sun_path of unix(7), less its final NUL


class StateDirectory(NamedTuple):
    """The paths in one node's state directory. Only one daemon at a time may use the directory."""

    path: Path

    @property
    def lock(self) -> Path:
        """The lock file, on which the daemon holds flock(2) while it runs."""
        return self.path / "lock"

    @property
    def pid(self) -> Path:
        """The file with the running daemon's process id, as one decimal line."""
        return self.path / "daemon.pid"

    @property
    def keeper_pid(self) -> Path:
        return self.path / "keeper.pid"

    @property
    def keeper_socket(self) -> Path:
        return self.path / "keeper"

    @property
    def log(self) -> Path:
        return self.path / "daemon.log"

    @property
    def last_mount(self) -> Path:
        return self.path / "mount.json"

    @property
    def control_socket(self) -> Path:
        return self.path / "ctl.sock"

    @property
    def http_socket(self) -> Path:
        return self.path / "http.sock"


def state_directory(environ: Mapping[str, str], uid: int, override: str | None = None) -> StateDirectory:
    """Returns the state directory of user `uid`: `override`, else ASPEN_STATE_DIR, else the default.

    The default is /var/lib/aspenfs for root, otherwise aspenfs in the XDG state directory. The directory need
    not exist. Raises InvalidArgument if the path is relative, or too long for the control socket.
    """
    chosen = override if override is not None else environ.get(STATE_DIR_VARIABLE) or None
    if chosen is not None:
        path = Path(chosen)
        if not path.is_absolute():
            raise errors.InvalidArgument(f"the state directory must be an absolute path, not {chosen!r}")
    else:
        path = default_state_path(environ, uid)
    directory = StateDirectory(Path(os.path.normpath(path)))
    if len(os.fsencode(directory.control_socket)) > SOCKET_PATH_BYTES_MAX:
        raise errors.InvalidArgument(
            f"{path}: the state directory's path is too long: the path of its control socket must have at "
            f"most {SOCKET_PATH_BYTES_MAX} bytes; choose a shorter one with {STATE_DIR_VARIABLE} or -o "
            "state_dir="
        )
    return directory


def find_node(environ: Mapping[str, str], uid: int, override: str | None = None) -> StateDirectory:
    """Returns the state directory of the node that a command means. Unlike a mount's `state_directory`,
    root's default follows the systemd unit. Raises as `state_directory`.
    """
    if uid == 0 and override is None and not environ.get(STATE_DIR_VARIABLE):
        override = str(_roots_node())
    return state_directory(environ, uid, override)


def host_has_node(own: StateDirectory) -> bool:
    """Whether this user or root has a node here, even one that is stopped or closed to this user."""
    states = own.path, ROOT_STATE_DIR, *unit_states(ROOT_CONFIGURATION_DIR)
    return os.path.exists(own.lock) or any(map(_identity, states))


def _roots_node() -> Path:
    """Returns the only node that a unit names, if the default directory has no node or a stopped copy of it.

    So a command never reaches another cluster merely because the default node is stopped.
    """
    named = {path: _identity(path) for path in unit_states(ROOT_CONFIGURATION_DIR)}
    if not named or os.path.exists(StateDirectory(ROOT_STATE_DIR).control_socket):
        return ROOT_STATE_DIR
    default = _identity(ROOT_STATE_DIR)
    nodes = [path for path, identity in named.items() if identity and default in (None, identity)]
    return nodes[0] if len(nodes) == 1 else ROOT_STATE_DIR


def _identity(state: Path) -> bytes | Path | None:
    """Returns a value that is equal only for copies of one node, or None if the directory has no node."""
    try:
        return (state / "cluster.json").read_bytes()
    except FileNotFoundError:
        return None
    except OSError:  # it is closed to this user
        return state


def users_socket(state: Path, owner: int) -> Path:
    """Returns the socket for other users of the node that `owner` runs in the state directory `state`.

    It lies outside the state directory, which is closed to them.
    """
    above = ROOT_USERS_DIR if owner == 0 else Path(f"/tmp/aspenfs-users-{owner}")
    return above / f"{zlib.crc32(os.fsencode(state)):08x}.sock"


def choose_socket(environ: Mapping[str, str], uid: int, override: str | None = None) -> Path:
    """Returns the socket on which user `uid` reaches keys, events and topics. Raises as `state_directory`.

    That is the control socket of the user's state directory, or the users' socket if the node is another
    user's. A user who names no state directory and has no node gets root's node.
    """
    if uid == 0 or override is not None or environ.get(STATE_DIR_VARIABLE):
        state = find_node(environ, uid, override).path
    else:
        with contextlib.suppress(errors.InvalidArgument):  # a service may have no home
            if os.path.exists((own_state := state_directory(environ, uid)).lock):
                return own_state.control_socket
        state = _roots_node()
    owner = next(path for path in (state, *state.parents) if os.path.exists(path)).stat().st_uid
    if uid not in (0, owner):
        shared = users_socket(state, owner)
        with contextlib.suppress(OSError):
            if shared.parent.lstat().st_uid == owner == shared.lstat().st_uid:  # anybody can write in /tmp
                return shared
    return find_node(environ, uid, override).control_socket


def default_state_path(environ: Mapping[str, str], uid: int) -> Path:
    """Returns the default state directory of user `uid`. Raises InvalidArgument if the user has no home
    directory.
    """
    return ROOT_STATE_DIR if uid == 0 else _xdg_state_home(environ) / "aspenfs"


def runtime_path(uid: int) -> Path:
    """Returns the directory in which each client mount of user `uid` has a directory of its own.

    For a user it depends on no variable, since mount(8) passes few of them on, and XDG_RUNTIME_DIR is removed
    at the logout, which a mount outlives.
    """
    return ROOT_RUNTIME_DIR if uid == 0 else Path(f"/tmp/aspenfs-{uid}")


def scratch_directory() -> str | None:
    """Returns the `dir` for `tempfile` to put large files in: /var/tmp, since /tmp is often kept in memory.

    Returns None, which leaves the choice to `tempfile`, if TMPDIR is set or /var/tmp is read-only.
    """
    if os.environ.get("TMPDIR") or not os.access("/var/tmp", os.W_OK):
        return None
    return "/var/tmp"


def client_directory(uid: int, mountpoint: str) -> StateDirectory:
    """Returns the directory for the sockets and the log of a client mount. It holds no state."""
    above, name = os.path.split(os.path.abspath(mountpoint))
    path = os.path.join(os.path.realpath(above), name)  # the mount itself may hang
    shown = "".join(character for character in name if character.isascii() and character.isalnum())[:24]
    return StateDirectory(runtime_path(uid) / f"{shown}-{zlib.crc32(os.fsencode(path)):08x}")


def client_directories(uid: int) -> list[StateDirectory]:
    """Returns the directories of this user's client mounts, also of those whose daemon was killed."""
    return [StateDirectory(pid.parent) for pid in sorted(runtime_path(uid).glob("*/daemon.pid"))]


def credentials_directory(environ: Mapping[str, str], uid: int) -> Path:
    """Returns where `aspen attach` saves the credentials of a user's clients."""
    if uid == 0:
        return ROOT_CONFIGURATION_DIR
    return _configuration(environ)


def logins_file(environ: Mapping[str, str]) -> Path:
    """Returns where `aspen login` keeps a user's tokens."""
    return _configuration(environ) / "logins.json"


def user_units_directory(environ: Mapping[str, str]) -> Path:
    """Returns where a user's own units of systemd are."""
    return _xdg_config_home(environ).absolute() / "systemd/user"


def _configuration(environ: Mapping[str, str]) -> Path:
    return _xdg_config_home(environ) / "aspenfs"


def _xdg_config_home(environ: Mapping[str, str]) -> Path:
    return Path(environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"))


def _xdg_state_home(environ: Mapping[str, str]) -> Path:
    """Returns $XDG_STATE_HOME or its default. A relative value is ignored, as the XDG specification
    requires.
    """
    named = Path(environ.get("XDG_STATE_HOME", ""))
    if named.is_absolute():
        return named
    home = Path(environ.get("HOME", ""))
    if not home.is_absolute():
        raise errors.InvalidArgument(
            f"cannot choose a state directory: neither {STATE_DIR_VARIABLE} nor XDG_STATE_HOME nor HOME is "
            "set"
        )
    return home / ".local" / "state"
