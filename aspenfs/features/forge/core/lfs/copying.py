"""What imports and mirrors share when they let git-lfs copy objects from or to a remote.

git-lfs knows the remote's protocols and the user's credentials. It works in a scratch repository, on a few
objects at a time, so the disk needs no room for all of them. That repository has no .lfsconfig: a file in
the copied history must not choose where requests go.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from aspenfs import errors
from aspenfs.features.forge.core import remotes
from aspenfs.features.forge.core.lfs.pointers import OBJECT_BYTES_MAX, Pointer
from aspenfs.limits import GIB

GROUP_BYTES_MAX: Final = GIB  # unless one object is larger
GROUP_OBJECTS_MAX: Final = 1_000  # their oids fit a command line
FETCH: Final = ("lfs", "fetch", "--all", "other", "refs/heads/wanted")  # after `commit_of`
PUSH: Final = ("lfs", "push", "--object-id", "other")  # and oids
NO_PROGRAM: Final = "git-lfs is not installed on this host"


def options(address: str) -> list[str]:
    """Returns the options of git for `FETCH` and `PUSH`. Raises NotSupported if git-lfs cannot reach it."""
    host, _, name = address.removeprefix("aspen://").partition("/")
    if address.startswith("aspen://"):
        if ":" not in host:  # git-lfs would connect to an SSH host called aspen
            raise errors.NotSupported("git-lfs does not support aspen:// addresses: use a path or HTTPS")
        address = f"https://{host}/forge/{name}"  # as git-remote-aspen does
    settings = (f"remote.other.url={address}", "lfs.storage=lfs", "lfs.locksverify=false")
    return [word for setting in settings for word in ("-c", setting)]


def is_path(address: str) -> bool:
    return address.startswith(("/", "file://"))


def config_for_paths(home: bytes) -> bytes:
    """Returns a .gitconfig with which git-lfs can use a bare repository by its path, also with git 3.0.

    git-lfs runs git inside that repository without any variable GIT_*, so only another HOME can allow it.
    The file includes the settings of the real `home`, such as safe.directory.
    """
    quoted = home.replace(b"\\", b"\\\\").replace(b'"', b'\\"')
    included = b'[include]\npath = "%b/.config/git/config"\npath = "%b/.gitconfig"\n' % (quoted, quoted)
    return included + b"[safe]\nbareRepository = all\n"


def groups(wanted: Iterable[Pointer]) -> Iterator[list[Pointer]]:
    """Yields the pointers in groups to copy at once, without those whose objects are too large to store."""
    group = list[Pointer]()
    size = 0
    for pointer in wanted:
        if pointer.size <= OBJECT_BYTES_MAX:
            if group and (size + pointer.size > GROUP_BYTES_MAX or len(group) == GROUP_OBJECTS_MAX):
                yield group
                group = []
                size = 0
            group.append(pointer)
            size += pointer.size
    if group:
        yield group


def commit_of(group: Sequence[Pointer]) -> bytes:
    """Returns the input of `git fast-import` for a commit with these pointers.

    git-lfs fetches only by commit.
    """
    files = (
        b"M 644 inline %d\ndata %d\n%b" % (at, len(pointer.text), pointer.text)
        for at, pointer in enumerate(group)
    )
    return b"commit refs/heads/wanted\ncommitter aspenfs <> 0 +0000\ndata 0\n" + b"".join(files)


def describe_missing(missing: Sequence[Pointer], cause: str) -> str:
    """Returns a phrase that counts objects which were not copied, and names the first."""
    cause = " ".join(remotes.without_credentials(cause).split())
    count = f"{len(missing)} in all of the history, such as {missing[0].oid}"
    return f"the content of Git LFS files ({count}): {cause}"
