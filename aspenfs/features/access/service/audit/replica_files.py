"""The files of a *replica*: one member's copy of another's audit trails. `replication.py` fills them.

    audit/members/NODE-ID/                laid out like `audit/`, with the same names and bytes
        accounts.json                     the source's uids by name, for those that its records have
        final                             exists if nothing has followed the pull before a removal
        NUMBER.DIGEST.diverged            a file that the source has continued differently

The newest file of a trail is the only cursor. The holder condenses and trims by itself, so a source can
delete nothing. All functions block, and raise OSError.
"""

import json
import os
import re
from collections.abc import Mapping
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import Final, NamedTuple

from aspenfs.features.access.core.audit.chain import read_link
from aspenfs.features.access.core.audit.names import TRAILS
from aspenfs.features.access.service.audit.condensed import (
    LINE_BYTES_MAX,
    WAITING,
    condensed_files,
    last_line,
    numbered,
    write_whole,
)
from aspenfs.features.access.service.audit.directories import directory_of
from aspenfs.features.access.service.audit.pages import FileExtent, searched_files
from aspenfs.host import presence
from aspenfs.host.accounts import user_name
from aspenfs.limits import MIB

FOLDER: Final = "members"
PIECE_BYTES: Final = 1 * MIB  # of one pull
_ACCOUNTS: Final = "accounts.json"
_FINAL: Final = "final"
_DIVERGED: Final = ".diverged"
_PLAIN_FILES: Final = 2  # of each trail; older ones are condensed
_TAIL_BYTES: Final = 80  # a line's end, with its hash
_UID: Final = re.compile(rb'uid":(\d{1,10})')


class Cursor(NamedTuple):
    """The end of a copy: its newest file's number, size and last bytes, and the number of its last record."""

    file: int = 0
    offset: int = 0
    tail: bytes = b""
    record: int = 0


class Piece(NamedTuple):
    """Whole lines of one file, which follow a cursor, and the uids in them by name."""

    file: int = 0
    lines: bytes = b""
    accounts: Mapping[str, int] = {}
    is_last: bool = True
    has_diverged: bool = False  # the source does not have the cursor's record


class CopyExtent(NamedTuple):
    """The numbers of the first and the last record in the copy of a trail, and the last one's time."""

    first: int = 0
    last: int = 0
    time: str = ""
    is_final: bool = False
    has_diverged: bool = False


def replica_of(top: Path, node: int) -> Path:
    return top / FOLDER / f"{node:d}"


def replicas(top: Path) -> dict[int, Path]:
    """Returns the folders of all replicas, by node id."""
    return {int(folder.name): folder for folder in sorted(top.glob(f"{FOLDER}/*")) if folder.name.isdecimal()}


def diverged_files(directory: Path) -> list[Path]:
    return sorted(directory.glob(f"*{_DIVERGED}"))


# --- the source ---


def read_piece(directory: Path, cursor: Cursor) -> Piece:
    """Returns what follows `cursor` in one of this member's own trails. It passes over condensed files."""
    files = {int(path.stem): path for kind in (".jsonl", WAITING) for path in numbered(directory, kind)}
    # A file is named by its first record. If the cursor's file is gone, all others must begin after it.
    reuses_numbers = cursor.file not in files and any(number <= cursor.record for number in files)
    if reuses_numbers:
        return Piece(is_last=False, has_diverged=True)
    for number in sorted(first for first in files if first >= cursor.file):
        start = cursor if number == cursor.file else Cursor(number)
        with files[number].open("rb") as file:
            file.seek(start.offset - len(start.tail))
            if file.read(len(start.tail)) != start.tail:
                return Piece(is_last=False, has_diverged=True)
            data = file.read(PIECE_BYTES)
            if lines := data[: data.rfind(b"\n") + 1]:
                os.fdatasync(file)  # or a power loss could take back what the copy has
                uids = map(int, set(_UID.findall(lines)))
                accounts = {name: uid for uid in uids if (name := user_name(uid)) and name.isprintable()}
                is_last = number == max(files) and len(data) < PIECE_BYTES
                return Piece(number, lines, accounts, is_last)
    return Piece()


# --- the holder ---


def resume(directory: Path) -> Cursor:
    """Returns the end of a trail's copy, after dropping a line that a crash or a full disk has cut."""
    for path in reversed(numbered(directory, ".jsonl")):
        with path.open("r+b") as file:
            start = file.seek(max(0, path.stat().st_size - PIECE_BYTES - LINE_BYTES_MAX))
            lines, newline, cut = file.read().rpartition(b"\n")
            size = start + len(lines) + len(newline)
            if cut:
                file.truncate(size)
        if line := last_line(path):
            link = read_link(line)
            return Cursor(int(path.stem), size, line[-_TAIL_BYTES:], link.record if link else 0)
        path.unlink()  # it has no whole line
    # No plain file is left, so the copy goes on with any file after the newest of the older ones.
    older = [*numbered(directory, WAITING), *condensed_files(directory)]
    return Cursor(max((int(file.stem) + 1 for file in older), default=0))


def store_piece(replica: Path, trail: str, cursor: Cursor, piece: Piece) -> None:
    """Stores the answer to `cursor` durably."""
    for folder in (replica.parent.parent, replica.parent, replica):
        folder.mkdir(mode=0o700, exist_ok=True)
    directory = directory_of(replica, trail)
    if piece.has_diverged:
        # The source was rewound or edited. This file is the evidence, and the next pull gets the new one.
        path = directory / f"{cursor.file:016d}.jsonl"
        path.rename(path.with_suffix(f".{sha256(cursor.tail).hexdigest()[:16]}{_DIVERGED}"))
    if not piece.lines:
        return
    (replica / _FINAL).unlink(missing_ok=True)  # the removal was refused
    known = accounts_of(replica)
    has_new_accounts = not piece.accounts.items() <= known.items()
    if has_new_accounts:
        write_whole(replica / _ACCOUNTS, json.dumps({**known, **piece.accounts}).encode())
    directory.mkdir(mode=0o700, exist_ok=True)
    is_new = piece.file != cursor.file or not cursor.offset
    flags = os.O_WRONLY | (os.O_CREAT | os.O_EXCL if is_new else os.O_APPEND)
    with open(os.open(directory / f"{piece.file:016d}.jsonl", flags, 0o600), "ab") as file:
        file.write(piece.lines)
        file.flush()
        os.fsync(file)


def mark_final(replica: Path) -> None:
    (replica / _FINAL).touch(0o600)


def retire_old_files(directory: Path) -> bool:
    """Makes the older files of a trail's copy wait to be condensed. Returns whether any file waits."""
    for old in numbered(directory, ".jsonl")[:-_PLAIN_FILES]:
        old.rename(old.with_suffix(WAITING))
    return bool(numbered(directory, WAITING))


def delete(replica: Path, file: Path) -> None:
    """Deletes a file of a replica, which then no longer counts as complete."""
    (replica / _FINAL).unlink(missing_ok=True)
    file.unlink(missing_ok=True)


def accounts_of(replica: Path) -> dict[str, int]:
    with suppress(FileNotFoundError, ValueError):
        return dict(json.loads((replica / _ACCOUNTS).read_bytes()))
    return {}


def missing_records(directory: Path) -> list[range]:
    """Returns the numbers that a trail's copy lacks before its end: they were trimmed, or never pulled."""
    missing = []
    last: int | None = 0  # None after a damaged file
    for file in reversed(searched_files(directory)):
        if last is not None and (skipped := range(last + 1, int(file.stem))):
            missing.append(skipped)
        last = FileExtent.of(file).record
    return missing


def is_unbroken(replica: Path) -> bool:
    return not any(missing_records(directory_of(replica, trail)) for trail in TRAILS)


def extents_of(replica: Path) -> dict[str, CopyExtent]:
    """Returns the extent of each trail, or nothing if there is no such replica."""
    if not presence.is_dir(replica):
        return {}
    is_final = presence.exists(replica / _FINAL)
    extents = dict.fromkeys(TRAILS, CopyExtent(is_final=is_final))
    for trail in TRAILS:
        directory = directory_of(replica, trail)
        if files := searched_files(directory):
            newest = FileExtent.of(files[0])  # they are sorted newest first
            extents[trail] = CopyExtent(
                first=int(files[-1].stem),
                last=newest.record or int(files[0].stem),
                time=newest.last if newest.record else "",
                is_final=is_final,
                has_diverged=bool(diverged_files(directory)),
            )
    return extents
