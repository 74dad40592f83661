"""Translates the paths that users type into paths of the cluster."""

import os
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from aspenfs.client.connection import ControlClient
from aspenfs.console.output import Failure, escape_bytes
from aspenfs.host import presence

_IN_SNAPSHOT: Final = re.compile(r"^\.snapshots/[^/]+/")
_LINKS_MAX: Final = 40  # symbolic links in one path, as in Linux


def path_in_cluster(
    client: ControlClient,
    given: str,
    trees: re.Pattern[str],
    *,
    times: Sequence[str | None] = (None,),
    is_in_trash: Callable[[str], bool] = lambda _: False,
    destroys: bool = False,
) -> str:
    """Returns the path in the cluster, such as `files/a`, for a path that a user typed.

    A path that `trees` matches already begins with its tree. Any other is a path of this host, and gives ""
    if it is outside the mount. It need not exist. Its last component is not followed, because a symbolic link
    can be restored too.

    `times` are the snapshots in which the command uses the path, and None for the present. Raises Failure if
    the path has two meanings, which can happen in two ways:

    - `files/a` may begin with the tree, or with a folder called `files` in the working directory.
    - A symbolic link may mean itself or its target, and may have led elsewhere in a snapshot.
    """
    if not given:  # an unset shell variable must not mean the working directory
        return ""
    status = client.call("status").result
    here = working_directory()
    now, *views = (
        _MountView(status["mountpoint"], status["subtree"], snapshot) for snapshot in (None, *times)
    )
    local = os.path.join(here, given)
    meanings = []
    if trees.match(given):
        path = os.path.normpath(given)
        meanings.append(path)
        local = now.local(given)
        if _may_be_relative(given, here, now, views, is_in_trash=is_in_trash, destroys=destroys):
            relative = os.path.join(here, path)
            way = f"write {local}" if local else "run the command in another directory"
            other = f"; for the second, write ./{given}" if now.in_cluster(here) else ""
            raise _two_meanings(given, f"{path} of the cluster", relative, f"For the first, {way}{other}.")
        depends_on_links = given.endswith(("/", "/.")) or ".." in given.split("/")
        if not local or not depends_on_links:
            return path
    for view in views:
        # The shell completes a link to a directory with a slash, so `link/` may mean the link or its target.
        itself = view.in_cluster(view.resolve(local.rstrip("/")))
        target = view.in_cluster(view.resolve(local))
        if itself.startswith("forge/"):  # a branch is meant either way
            meanings.append(itself)
        else:
            meanings += [itself or target, target]
    first, *others = dict.fromkeys(meanings)
    if others:
        advice = "The path is or was reached by a symbolic link: specify the path that you mean."
        raise _two_meanings(given, first, others[0], advice)
    return first


def local_path(status: Mapping[str, Any], path: str) -> str:
    """Returns where the mount of a daemon with this status shows a path of the cluster, or ""."""
    return _MountView(status["mountpoint"], status["subtree"], None).local(path)


def _may_be_relative(
    given: str,
    here: str,
    now: _MountView,
    views: Sequence[_MountView],
    *,
    is_in_trash: Callable[[str], bool],
    destroys: bool,
) -> bool:
    """Whether a path that begins like a tree may also mean something else in the working directory `here`.

    If the command `destroys`, a second meaning that is not in this cluster counts too.
    """
    tree = given.split("/")[0]
    folder = os.path.join(here, tree)
    if not now.in_cluster(here):  # perhaps another cluster's mount
        target = now.in_cluster(os.path.realpath(folder))
        if target == tree or not (destroys or target):
            return False
        try:
            return presence.exists(given, follow_symlinks=False)
        except PermissionError:  # a user can inherit a directory that they cannot enter
            return False
    if _IN_SNAPSHOT.sub("", now.in_cluster(folder)) == tree:
        return False  # at the top of the cluster or of a snapshot, both meanings are the same
    is_whole_tree = os.path.normpath(given) == tree
    if destroys and is_whole_tree and now.in_cluster(here) != tree:
        return True  # that is too much to destroy on a guess
    exists = any(presence.exists(view.shown(folder), follow_symlinks=False) for view in (now, *views))
    return exists or is_in_trash(now.in_cluster(folder))


def _two_meanings(given: str, first: str, second: str, advice: str) -> Failure:
    shown = (escape_bytes(os.fsencode(path)) or "a path outside the mount" for path in (first, second))
    both = " or ".join(shown)
    return Failure(f"{given!r} is ambiguous: it can mean {both}", advice=advice, name="InvalidArgument")


def working_directory() -> str:
    try:
        return os.getcwd()
    except FileNotFoundError:  # its removal may be the reason for the command
        return os.readlink("/proc/self/cwd").removesuffix(" (deleted)")


class _MountView:
    """Resolves this host's absolute paths as if the mount showed a snapshot, or for None the present."""

    def __init__(self, mountpoint: str, subtree: str, snapshot: str | None) -> None:
        self._mountpoint = mountpoint
        self._subtree = os.path.join("/", subtree)
        self._snapshot = snapshot

    def in_cluster(self, path: str) -> str:
        """Returns a resolved path from the top of the cluster, which itself is "."; "" outside the mount."""
        rebased = _rebased(path, self._mountpoint, self._subtree)
        return rebased and (rebased.strip("/") or ".")

    def local(self, path: str) -> str:
        """Returns where the mount shows a path of the cluster, or ""."""
        return _rebased("/" + path, self._subtree, self._mountpoint)

    def shown(self, path: str) -> str:
        """Returns where a resolved path can be read: below .snapshots/, if it is in a snapshot's mount."""
        top = self._mountpoint
        return (self._snapshot and _rebased(path, top, f"{top}/.snapshots/{self._snapshot}/.")) or path

    def resolve(self, path: str) -> str:
        """Follows the symbolic links before the last slash, and `..` as the kernel does."""
        resolved = "/"
        names = path.split("/")[::-1]
        links = 0
        while names:
            resolved = os.path.normpath(os.path.join(resolved, names.pop()))
            with suppress(OSError):  # it is no link
                if names and links < _LINKS_MAX:
                    target = os.readlink(self.shown(resolved))
                    links += 1
                    resolved = "/" if target.startswith("/") else os.path.dirname(resolved)
                    names += target.split("/")[::-1]
        return resolved


def _rebased(path: str, top: str, new_top: str) -> str:
    """Returns `path` with `new_top` in place of `top`, or "" if it is not within that."""
    if not (top and new_top):  # the member has no mount
        return ""
    top = top.rstrip("/")
    if not f"{path}/".startswith(f"{top}/"):
        return ""
    return new_top.rstrip("/") + path[len(top) :] or "/"
