"""The condensed files of an audit trail, and the child process that writes them.

    0000000000000001.waiting                a file that has left the trail, unchanged, until it is condensed
    condensed/0000000000000001.condensed    what stays of it: its repeated reads joined, and all else

Condensed files form a hash chain of their own, with their own numbers (`core/audit/chain.py`). A record has
its former number as `source`. The first line of a file adds the fields of `Origin`.

A file appears whole, by a rename, before its source is deleted. So a crash loses nothing, and the next run
only deletes that source. This module imports no library, so that the process starts quickly.
"""

import fcntl
import json
import os
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from aspenfs.features.access.core.audit.chain import ChainLink, ChainVerifier, read_link
from aspenfs.features.access.core.audit.repeats import JoinedReads, Record, first_time
from aspenfs.host import presence

WAITING: Final = ".waiting"
CONDENSED: Final = ".condensed"
FOLDER: Final = "condensed"
LINE_BYTES_MAX: Final = 256 * 1024  # far more than a record
FILE_BYTES_MIN: Final = 16 * 1024  # that a file counts as, which bounds their number
_DEFECTS_MAX: Final = 10  # that are kept of one file
DAMAGE: Final = ValueError, KeyError, TypeError, AttributeError  # of parsing a changed line


class Origin(NamedTuple):
    """What a condensed file says of its source. Times are as in records.

    The source had records from `time` to `until`, and ended with the link `source_record`, `source_chain`.
    `defects` are those of its chain when it was condensed, at `condensed_s`: the new chain must not hide
    them.
    """

    time: str
    until: str
    source_record: int
    source_chain: str
    condensed_s: int
    defects: Sequence[str]


def numbered(directory: Path, suffix: str) -> list[Path]:
    """Returns the files of one kind, oldest first."""
    return sorted((file for file in directory.glob(f"*{suffix}") if file.stem.isdecimal()), key=str)


def condensed_files(directory: Path) -> list[Path]:
    return numbered(directory / FOLDER, CONDENSED)


def first_line(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.readline(LINE_BYTES_MAX)


def last_line(path: Path) -> bytes:
    """Returns the last whole line, or nothing."""
    with path.open("rb") as file:
        file.seek(max(0, os.fstat(file.fileno()).st_size - LINE_BYTES_MAX))
        lines = file.read().rsplit(b"\n", 2)
    return lines[-2] + b"\n" if len(lines) > 1 else b""


def origin_of(path: Path) -> Origin | None:
    """Returns None for a file that is damaged, or is no condensed one."""
    with suppress(*DAMAGE):
        fields = json.loads(first_line(path))
        origin = Origin._make(fields[name] for name in Origin._fields)
        bytes.fromhex(origin.source_chain)  # raises if it is damaged
        if tuple(map(type, origin)) == (str, str, int, str, int, list):
            return origin
    return None


def condense_waiting(
    directory: Path, known: ChainLink, bytes_max: int, free_bytes_min: int
) -> tuple[ChainLink, int]:
    """Condenses the waiting files. Returns the chain's newest link, and the number in its oldest file's name.

    `known` is a link that the chain has reached. Going on from there keeps a deleted end visible. The files
    take at most `bytes_max`, and stop growing while the disk has less than `free_bytes_min`. Raises OSError.
    """
    (directory / FOLDER).mkdir(mode=0o700, exist_ok=True)
    folder = os.open(directory / FOLDER, os.O_RDONLY)
    try:
        fcntl.flock(folder, fcntl.LOCK_EX)  # the child of a crashed daemon may still be at work
        files = condensed_files(directory)
        former_bytes = sum(map(counted_bytes, files))
        last_link = read_link(last_line(files[-1])) if files else None
        link = last_link if last_link is not None and last_link.record > known.record else known
        for source in numbered(directory, WAITING):
            target = directory / FOLDER / f"{source.stem}{CONDENSED}"
            if not presence.exists(target):
                previous_origin = origin_of(files[-1]) if files else None
                content, link = _condense(source, link, previous_origin)
                write_whole(target, content)
                files.append(target)
            os.fsync(folder)
            source.unlink(missing_ok=True)
        disk = os.fstatvfs(folder)
        is_scarce = disk.f_bavail * disk.f_frsize < free_bytes_min
        bytes_allowed = min(former_bytes, bytes_max) if is_scarce else bytes_max
        return link, _trim(files, bytes_allowed)
    finally:
        os.close(folder)


def _condense(source: Path, link: ChainLink, before: Origin | None) -> tuple[bytes, ChainLink]:
    """Returns the content of a condensed file that follows `link`, and its last link."""
    with source.open("rb") as file:
        lines = list(file)
    joined = JoinedReads()
    for line in reversed(lines):
        # Damaged lines are left out, and `_origin` records them. So is a file's first line, which has no
        # operation.
        with suppress(*DAMAGE):
            record = json.loads(line)
            if isinstance(record["time"], str) and record["record"] and not joined.join(record):
                joined.append(record)
    origin = _origin(int(source.stem), lines, joined.records, before)._asdict()
    began = json.dumps(origin.pop("time"))[1:-1]  # escaped, without the quotes
    line, link = link.begin_file(began, "," + _fields(origin))
    written = [line]
    for record in reversed(joined.records):
        record.pop("chain", None)
        record["source"] = record.pop("record")
        line, link = link.add(_fields(record))
        written.append(line)
    return b"".join(written), link


def _origin(first: int, lines: list[bytes], records: list[Record], before: Origin | None) -> Origin:
    """Verifies and describes a source whose first record is number `first`. It follows that of `before`."""
    verifier = ChainVerifier(
        after=before and ChainLink(before.source_record, bytes.fromhex(before.source_chain))
    )
    defects = [finding.text for finding in verifier.read(lines)]
    last = verifier.last or ChainLink(first)
    ended = before.until if before else ""
    return Origin(
        time=min(map(first_time, records), default=ended),
        until=max((record["time"] for record in records), default=ended),
        source_record=last.record,
        source_chain=last.chain.hex(),
        condensed_s=int(time.time()),
        defects=defects[:_DEFECTS_MAX],
    )


def _fields(record: Record) -> str:
    """Returns JSON without braces. A search expects the encrypted path right behind the hashed one."""
    ordered = {}
    for name, value in record.items():
        ordered[name] = value
        if name == "path" and "encrypted_path" in record:
            ordered["encrypted_path"] = record["encrypted_path"]
    return json.dumps(ordered, separators=(",", ":"))[1:-1]


def write_whole(target: Path, content: bytes) -> None:
    """Writes and syncs a file under another name and then renames it, so that it is never seen in part."""
    unfinished = target.with_name("unfinished")
    try:
        with open(os.open(unfinished, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file)
        unfinished.rename(target)
    finally:
        unfinished.unlink(missing_ok=True)


def counted_bytes(path: Path) -> int:
    return max(path.stat().st_size, FILE_BYTES_MIN)


def _trim(files: list[Path], bytes_max: int) -> int:
    """Deletes the oldest files beyond the bound, never the newest. Returns the oldest one's number, or 0."""
    total = sum(map(counted_bytes, files))
    for path in files:
        if total <= bytes_max or path == files[-1]:
            return int(path.stem)
        total -= counted_bytes(path)
        path.unlink()
    return 0


def main() -> None:
    """Runs `condense_waiting` with the program's arguments, and prints its result."""
    directory, record, chain, bytes_max, free_bytes_min = sys.argv[1:]
    known = ChainLink(int(record), bytes.fromhex(chain))
    try:
        link, first = condense_waiting(Path(directory), known, int(bytes_max), int(free_bytes_min))
    except OSError as error:
        sys.exit(str(error))
    sys.stdout.write(f"{link.record} {link.chain.hex()} {first}\n")
