"""Suggests what the user may have meant by a path that a command took literally.

For example, a key may be spelled with the mountpoint before it. The advice comes when the command finds
nothing, when it has created something under that name, or at once for a search. A new key that
is spelled with a mountpoint is refused, since it would escape the protection of the place that was meant.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Final

import click

from aspenfs.console.output import Failure, escape_bytes, failures, with_state_dir
from aspenfs.console.path_types import PathType, Use
from aspenfs.formats.text import shell_word
from aspenfs.host.mount_table import aspen_mounts
from aspenfs.vfs.spellings import Place, likely_meaning

_MISSES: Final = ("NotFound", "AccessDenied", "InvalidArgument")  # a policy also refuses a misspelled name
# Maps a tree to what it holds, the command that shows one, and the command that lists a folder.
_TREES: Final = {
    "kv": ("key", "kv get", "kv ls"),
    "secrets": ("secret", "secrets get", "secrets ls"),
    "forge": ("repository", "forge show", "forge list"),
    "topics": ("topic", "topic show", "topic show"),
}


@contextmanager
def advising(context: click.Context, paths: Sequence[tuple[PathType, str]]) -> Iterator[None]:
    """Adds advice about `paths` to the command in the block, without changing its stdout."""
    hints = []
    warnings = []
    for kind, name in paths:
        meant = likely_meaning(kind.tree, name, _mountpoints(name))
        if meant is None or meant.tree not in _TREES:
            continue
        if kind.use is not Use.FIND and _is_meant(context, kind, name):
            continue
        if kind.use is Use.SEARCH:  # at once, since a watch never ends
            _say(f"note: {name} is taken literally; {_hint(kind, meant)}")
            continue
        if kind.use is Use.CREATE and kind.tree == "kv":
            if name.startswith("/"):
                raise _refusal(name, meant)
            continue  # the daemon refuses the other spellings, unless kv/ has that folder
        hints.append((meant.name, _hint(kind, meant)))
        if kind.use is Use.CREATE:
            warnings.append(_warning(kind.tree, name, meant))
    try:
        yield
    except Failure as failure:
        # Some commands look for the other name themselves.
        unsaid = [_printable(hint) for name, hint in hints if not failure.advice.endswith(f" {name}")]
        if unsaid and failure.name in _MISSES:
            failure.advice = "; ".join(filter(None, [unsaid[0], failure.advice]))
        raise
    for lines in filter(None, warnings):
        _say(*lines)


def _mountpoints(name: str) -> list[str]:
    with suppress(OSError):  # a container may lack /proc
        if name.startswith("/"):
            return [mount.mountpoint for mount in aspen_mounts()]
    return []


def _is_meant(context: click.Context, kind: PathType, name: str) -> bool:
    try:
        with failures():
            return kind.is_meant(context, name)
    except Failure:
        return False


def _quoted(name: str) -> str:
    return shell_word(name.encode(errors="surrogateescape"))


def _printable(text: str) -> str:
    return escape_bytes(with_state_dir(text).encode(errors="surrogateescape"))


def _say(*lines: str) -> None:
    click.echo("aspen: " + "\n       ".join(map(_printable, lines)), err=True)


def _hint(kind: PathType, meant: Place) -> str:
    noun, shows, lists = _TREES[meant.tree]
    name = _quoted(meant.name)
    if meant.tree == kind.tree:
        return f"you may mean {name}"
    is_folder = kind.use is Use.SEARCH or meant.name.endswith("/")
    return f"for a {noun}, use `aspen {lists if is_folder else shows} {name}`"


def _refusal(name: str, meant: Place) -> Failure:
    if meant.tree == "kv":
        advice = f"for that key, run `aspen kv put {_quoted(meant.name)} VALUE`"
    elif meant.tree == "secrets":
        advice = f"for that secret, run `aspen secrets put {_quoted(meant.name)} NAME=VALUE`"
    else:
        advice = "write that file with the shell"
    return Failure(
        _printable(f"{name} was not stored: it is a path in a mount, and not the name of a key"),
        advice=_printable(f"{advice}; for a key with exactly this name, use `aspen kv put --key-base64`"),
        name="InvalidArgument",
    )


def _warning(tree: str, name: str, meant: Place) -> list[str]:
    """Returns the warning that `name` was created where `meant` is likely, with the commands to fix that."""
    wrong = _quoted(name)
    right = _quoted(meant.name)
    noun, _, _ = _TREES[tree]
    heading = f"warning: the {noun} {wrong} is taken literally. If you meant {right}:"
    match tree, meant.tree:
        case "secrets", "secrets":
            return [
                heading,
                f"run `aspen secrets put {right} NAME=VALUE` and `aspen secrets rm {wrong} --all`",
            ]
        case "forge", "forge":
            return [heading, f"run `aspen forge rename {wrong} {right}`"]
    return []
