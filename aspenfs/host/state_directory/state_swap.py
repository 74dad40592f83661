"""Atomically replaces parts of a state directory, for a state transfer, a restore or a new cluster.

The new parts are built next to the old ones, under names that end in `.new`, and made durable. Then `commit`
records the plan; from then on it is carried out, even after a crash.

    swap.json   {"format": 1, "replace": names, "remove": names, "log_index": number or null}

1. Only `.new` names exist: `recover` removes them, and the directory is as it was.
2. swap.json is durable: each NAME of `replace` that has a NAME.new is replaced by it, each name of `remove`
   is removed, and the directory is synced.
3. With a `log_index`, the owner of the log resets it to that index and syncs it.
4. `finish` removes swap.json, durably.

Each step can be repeated from its beginning. Not here: building the parts. All functions block, and need the
lock on the state directory.

Between steps 2 and 4 nothing may be appended to a log that is reset, because a repeated reset would lose it.
"""

import contextlib
import json
from typing import Final, NamedTuple, Protocol

from aspenfs.errors import Corrupt
from aspenfs.host.state_directory import state_json
from aspenfs.seams import Disk

FORMAT: Final = 1
MARKER: Final = "swap.json"
WAL_DIRECTORY: Final = "wal"
STATE_DIRECTORY: Final = "state"
PARTS: Final = ("cluster.json", WAL_DIRECTORY, STATE_DIRECTORY, "blobs")  # what can be replaced
NEW: Final = ".new"

_ADVICE = (
    "restore this file: it records which of the parts ending in .new, if any, must replace the current ones"
)


class Swap(NamedTuple):
    """The plan of a swap. Names are those of files and directories in the state directory."""

    replace: tuple[str, ...]  # of PARTS; each has its NAME.new, durable with all that is in it
    remove: tuple[str, ...] = ()
    log_index: int | None = None  # the index after which the log, emptied, goes on; None: it stays as it is


class SwapDisk(Disk, Protocol):
    """A disk on which whole directories can be removed."""

    def remove_directory(self, path: str) -> None:
        """Removes an empty directory."""


def commit(disk: SwapDisk, swap: Swap) -> None:
    """Records `swap` durably, so that `carry_out` or the next start performs it. No other may be
    under way.
    """
    names = set(disk.list(""))
    assert MARKER not in names, "a swap is under way"
    assert all(name in PARTS and name + NEW in names for name in swap.replace), (swap, names)
    disk.sync_directory("")  # the `.new` names
    content = json.dumps({"format": FORMAT, **swap._asdict()}).encode() + b"\n"
    draft = disk.open(MARKER + NEW, create=True)
    try:
        draft.pwrite(content, 0)
        draft.truncate(len(content))
        draft.datasync()
    finally:
        draft.close()
    disk.rename(MARKER + NEW, MARKER)
    disk.sync_directory("")


def carry_out(disk: SwapDisk) -> int | None:
    """Performs the committed swap durably. Returns the index to reset the log to before `finish`, or None."""
    swap = _read(disk)
    assert swap is not None, "no swap was committed"
    for name in swap.replace:
        if name + NEW in disk.list(""):  # else it was done before
            remove_tree(disk, name)
            disk.rename(name + NEW, name)
    for name in swap.remove:
        remove_tree(disk, name)
    disk.sync_directory("")
    return swap.log_index


def finish(disk: SwapDisk) -> None:
    """Ends a swap by removing swap.json durably. Idempotent."""
    with contextlib.suppress(FileNotFoundError):
        disk.unlink(MARKER)
    disk.sync_directory("")


def pending(disk: Disk) -> bool:
    """Whether a swap was committed and is not finished."""
    return MARKER in disk.list("")


def recover(disk: SwapDisk) -> int | None:
    """Completes a committed swap, or deletes the files of an uncommitted one. Call it before opening
    anything.

    If it returns an index, the caller must reset the log to it, sync it and call `finish` before any append.
    Raises Corrupt if swap.json is malformed.
    """
    if _read(disk) is None:
        for name in (*PARTS, MARKER):
            remove_tree(disk, name + NEW)
        return None
    log_index = carry_out(disk)
    if log_index is None:
        finish(disk)
    return log_index


def remove_tree(disk: SwapDisk, path: str) -> None:
    """Removes a file, or a directory recursively. A missing path is no error."""
    try:
        names = disk.list(path)
    except FileNotFoundError:
        return
    except NotADirectoryError:
        disk.unlink(path)
        return
    for name in names:
        remove_tree(disk, f"{path}/{name}")
    disk.remove_directory(path)


def sync_tree(disk: Disk, path: str) -> None:
    """Syncs a file, or a directory recursively. It does not sync the parent directory of `path`."""
    try:
        names = disk.list(path)
    except NotADirectoryError:
        file = disk.open(path)
        try:
            file.datasync()
        finally:
            file.close()
        return
    for name in names:
        sync_tree(disk, f"{path}/{name}")
    disk.sync_directory(path)


def _read(disk: Disk) -> Swap | None:
    try:
        file = disk.open(MARKER)
    except FileNotFoundError:
        return None
    try:
        content = file.pread(file.size(), 0)
    finally:
        file.close()
    try:
        fields = state_json.parse(content, MARKER, FORMAT)
        swap = Swap(tuple(fields["replace"]), tuple(fields["remove"]), fields["log_index"])
    except (ValueError, KeyError, TypeError) as error:
        raise Corrupt(MARKER, 0, f"invalid swap file: {error!r}", _ADVICE) from error
    named = all(type(name) is str and name and "/" not in name for name in swap.replace + swap.remove)
    if not named or not {*swap.replace} <= {*PARTS}:
        raise Corrupt(MARKER, 0, "the swap file names files that are not part of a state directory", _ADVICE)
    if swap.log_index is not None and (type(swap.log_index) is not int or swap.log_index < 0):
        raise Corrupt(MARKER, 0, f"invalid log index {swap.log_index!r}", _ADVICE)
    return swap
