"""Finds the mount that a path is in, and the moments of its history, by the links in `.snapshots`.

docs/dev/design/file-history.md lists those links. Here a moment is the second in its name.
"""

import errno
import os
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from functools import cached_property
from typing import Final

from aspenfs.console.mount_paths import working_directory
from aspenfs.console.output import Failure, escape_bytes, failures, local_time
from aspenfs.features.files.cli.undo.trees import AbsentTree, Names, Tree
from aspenfs.host import presence
from aspenfs.host.mount_table import MountInfo, aspen_mounts
from aspenfs.stored.hidden_attributes import OWNERS_XATTR

_RETRY_S: Final = 0.5
_PRESENT_WAIT_S_MAX: Final = 60.0  # the cluster grants a moment each ten seconds
_OTHER_TREES: Final = {
    b"kv": "for keys, use `aspen kv history` and `aspen kv rollback`",
    b"secrets": "for secrets, use `aspen secrets history` and `aspen secrets rollback`",
    b"forge": "for branches, use `aspen forge reflog` and `aspen forge rollback`",
    b".snapshots": "specify the path as it is outside of .snapshots",
}
_NO_MOMENT_YET: Final = (
    "it begins within a minute after it is turned on or exported, needs release 0.10.0 on all members, "
    "and leaves out an export's read-only paths; a snapshot in .snapshots/ or the trash may have the file"
)


def time_text(moment: int) -> str:
    """Returns the value of --before that selects a moment."""
    local = datetime.fromtimestamp(moment)  # noqa: DTZ006 – it tells whether the local time is ambiguous
    if local.fold:  # the hour that repeats when the clocks go back
        return local.astimezone().isoformat(" ")
    return local_time(moment * 10**9)


def _name(moment: int) -> str:
    return f"~{datetime.fromtimestamp(moment, UTC):%Y-%m-%dT%H%M%SZ}"


class History:
    """The history of the mount at `mountpoint`."""

    def __init__(self, mountpoint: str) -> None:
        self.mountpoint = mountpoint

    def live(self) -> Tree:
        return Tree(self.mountpoint, is_live=True, maps_owners=self.maps_owners)

    def tree(self, moment: int) -> Tree:
        """Returns the files of a moment. Raises FileNotFoundError if it has expired."""
        try:
            return Tree(self.directory(moment), is_live=False, maps_owners=self.maps_owners)
        except FileNotFoundError:
            if self.at(moment) != moment:
                raise
            return AbsentTree(moment, maps_owners=self.maps_owners)

    def directory(self, moment: int) -> str:
        return f"{self.mountpoint}/.snapshots/{_name(moment)}"

    @cached_property
    def maps_owners(self) -> bool:
        """Whether the mount is a client without trust."""
        with suppress(OSError):
            return bool(os.getxattr(f"{self.mountpoint}/.snapshots", OWNERS_XATTR))
        return False

    def trusts_root(self) -> bool:
        """Whether root has its rights in this mount. Most clients take root for an ordinary user."""
        try:
            os.removexattr(f"{self.mountpoint}/.snapshots", "trusted.none")  # refused either way
        except OSError as error:
            return error.errno != errno.EOPNOTSUPP
        return True

    def at(self, time_s: int) -> int | None:
        """Returns the latest moment at or before a time."""
        return self._follow(f"~{time_s:09}")

    def oldest(self) -> int:
        return self._require("~oldest")

    def newest(self) -> int:
        return self._require("~latest")

    def between(self, first: int, last: int) -> int | None:
        """Returns a moment between two others, if possible near the middle."""
        if (self.at(last - 1) or 0) <= first:
            return None
        time_s = first
        while time_s < last - 1:  # the first half may be empty, and then the first half of the rest
            time_s = (time_s + last) // 2
            moment = self.at(time_s)
            if moment is not None and moment > first:
                return moment
        return None

    def keep_present(self, on_wait: Callable[[], None]) -> int:
        """Returns a moment that has the present state. Raises Failure if the cluster takes none."""
        request = "~next" + _name(self.newest())
        deadline_s = time.monotonic() + _PRESENT_WAIT_S_MAX
        while True:
            try:
                return self._require(request)
            except OSError as error:
                if error.errno != errno.EAGAIN or time.monotonic() > deadline_s:
                    raise Failure(
                        "nothing was rolled back, since the history cannot save the current state: "
                        f"{error.strerror}",
                        advice="`aspen status` shows what is wrong; you can still copy files out of "
                        f"{self.mountpoint}/.snapshots/~TIME/",
                    ) from None
            on_wait()
            time.sleep(_RETRY_S)

    def _require(self, link: str) -> int:
        if (moment := self._follow(link)) is None:
            cause = f"the history of files has no saved state yet for the mount at {self.mountpoint}"
            raise Failure(cause, advice=_NO_MOMENT_YET, name="NotFound")
        return moment

    def _follow(self, link: str) -> int | None:
        try:
            name = os.readlink(f"{self.mountpoint}/.snapshots/{link}")
        except FileNotFoundError:
            return None
        except OSError as error:
            if error.errno != errno.EOPNOTSUPP:
                raise
            raise Failure(
                "the history of files is off",
                advice="root can turn it on, on a member, with `aspen files keep 7d`; a snapshot in "
                f"{self.mountpoint}/.snapshots/ or the trash may have the file",
                name="NotSupported",
            ) from None
        return int(datetime.fromisoformat(name.removeprefix("~")).timestamp())


def locate(given: str) -> tuple[History, Names]:
    """Returns the history of a path that a user has typed, and its names below the mount. Raises Failure.

    The path need not exist. Its last name is not followed, since a symbolic link has versions too.
    """
    with failures():
        path = _resolved(given)
    shown = escape_bytes(os.fsencode(path))
    mounts = aspen_mounts()
    around = [mount for mount in mounts if f"{path}/".startswith(mount.mountpoint.rstrip("/") + "/")]
    if not around:
        advice = _advice_outside(given, mounts)
        raise Failure(f"{shown} is not in an aspenfs mount", advice=advice, name="InvalidArgument")
    mount = max(reversed(around), key=lambda mount: len(mount.mountpoint))
    if mount.root != "/":
        advice = "use the path in the mount that it was bound from"
        raise Failure(f"{shown} is in a bind mount, which has no history", advice=advice, name="NotSupported")
    names = tuple(filter(None, os.fsencode(path.removeprefix(mount.mountpoint)).split(b"/")))
    tree = names[0] if names else b""
    is_subtree = ":/" in mount.source
    if tree == b".snapshots" or (not is_subtree and (not tree or tree in _OTHER_TREES)):
        advice = _OTHER_TREES.get(tree, f"specify a path in {mount.mountpoint}/files")
        raise Failure(f"{shown} is not in files/", advice=advice, name="InvalidArgument")
    return History(mount.mountpoint), names


def _resolved(given: str) -> str:
    if not given:  # an unset shell variable must not mean the working directory
        raise Failure("the path must not be empty", name="InvalidArgument")
    above, name = os.path.split(os.path.join(working_directory(), given).rstrip("/"))
    path = os.path.normpath(os.path.join(os.path.realpath(above or "/"), name))
    # The shell completes a link to a directory with a slash.
    if given.endswith("/") and presence.is_symlink(path):
        target = escape_bytes(os.fsencode(os.path.realpath(path)))
        raise Failure(
            f"{given!r} is ambiguous: it can mean a symbolic link, or {target}",
            advice="for the link, leave the slash out; for its target, give that path",
            name="InvalidArgument",
        )
    return path


def _advice_outside(given: str, mounts: list[MountInfo]) -> str:
    if not mounts:
        return "run this command on a member or a client that has the files mounted"
    mountpoints = list(dict.fromkeys(mount.mountpoint for mount in mounts))
    if len(mountpoints) == 1 and given.split("/")[0] == "files":
        return f"specify the path in this host's mount, such as {mountpoints[0]}/{given}"
    return f"specify a path below {' or '.join(mountpoints)}"
