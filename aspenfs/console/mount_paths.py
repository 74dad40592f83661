"""Translates the paths that users type into paths of the cluster."""

import os
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from aspenfs.client.connection import ControlClient
from aspenfs.console.output import Failure, escape_bytes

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
    """Translates a path that a user typed to one that begins with its tree, unless `trees` matches it.
    Returns "" for one outside the mount. It need not exist. Its last component is not followed, because a
    symbolic link can be restored too.

    `times` are the snapshots in which the command uses the path, and None for the present. Raises Failure if
    it has two meanings. If the command `destroys`, a second meaning that is not in this cluster counts too.

    Two meanings arise in two ways, which are checked in turn. A path such as `files/a` may begin with a tree,
    or with a folder of that name in the working directory (`is_near`). And a symbolic link may mean itself or
    its target, and may have led elsewhere in a snapshot.
    """
    if not given:  # an unset shell variable must not mean the working directory
        return ""
    status = client.call("status").result
    here = _working_directory()
    now, *views = (
        _MountView(status["mountpoint"], status["subtree"], snapshot) for snapshot in (None, *times)
    )
    local = os.path.join(here, given)
    meanings = []
    if trees.match(given):
        meanings.append(path := os.path.normpath(given))
        tree = given.split("/")[0]
        folder = os.path.join(here, tree)
        local = now.local(given)
        if not now.in_cluster(here):  # perhaps another cluster's mount
            behind = now.in_cluster(os.path.realpath(folder))
            is_near = os.path.lexists(given) and behind != tree and (destroys or bool(behind))
        else:
            is_near = _IN_SNAPSHOT.sub("", now.in_cluster(folder)) != tree and (
                (destroys and path == tree != now.in_cluster(here))  # a whole tree is too much for a guess
                or any(os.path.lexists(view.shown(folder)) for view in (now, *views))
                or is_in_trash(now.in_cluster(folder))
            )
        if is_near:
            near = os.path.join(here, path)
            way = f"write {local}" if local else "run the command in another directory"
            other = f"; for the second, write ./{given}" if now.in_cluster(here) else ""
            raise _two_meanings(given, f"{path} of the cluster", near, f"For the first, {way}{other}.")
        # A final slash or `..` makes the meaning depend on symbolic links, which the loop below resolves.
        if not local or not (given.endswith(("/", "/.")) or ".." in given.split("/")):
            return path
    for view in views:
        itself, behind = (view.in_cluster(view.resolve(spelling)) for spelling in (local.rstrip("/"), local))
        # Completion puts a slash behind a link to a directory. A branch of forge/ is meant either way.
        meanings += [itself] if itself.startswith("forge/") else [itself or behind, behind]
    first, *others = dict.fromkeys(meanings)
    if others:
        advice = "It is or was reached by a symbolic link: give the one that you mean."
        raise _two_meanings(given, first, others[0], advice)
    return first


def _two_meanings(given: str, one: str, other: str, advice: str) -> Failure:
    both = " or ".join(escape_bytes(os.fsencode(path)) or "a path outside the mount" for path in (one, other))
    return Failure(f"{given!r} is ambiguous: it can mean {both}", advice=advice, name="InvalidArgument")


def _working_directory() -> str:
    try:
        return os.getcwd()
    except FileNotFoundError:  # its removal may be the reason for the command
        return os.readlink("/proc/self/cwd").removesuffix(" (deleted)")


class _MountView:
    """This host's absolute paths, with the mount as a snapshot has it, or for None as it is."""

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
        """Returns where to look at a resolved path."""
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
    return (new_top.rstrip("/") + path[len(top) :] or "/") if f"{path}/".startswith(f"{top}/") else ""
