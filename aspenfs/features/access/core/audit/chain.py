"""The hash chain of audit records, and its verification.

Each line ends with the SHA-256 of the previous line's hash followed by the line itself without this field:

    {"record":8,…,"revision":412,"chain":"<sha256(chain of record 7 + the line up to here)>"}

So any changed byte, and any added or removed record, breaks the chain. Somebody with write access could
recompute the whole chain, so its newest link is also kept in the replicated state (`TrailHead`).

Each file begins with a record that repeats the previous hash, so a file can be verified on its own:

    {"record":1001,"time":"…","file":"begins","after":"<chain of record 1000>","chain":"…"}
"""

import json
import re
from collections.abc import Iterable, Iterator
from hashlib import sha256
from typing import Final, NamedTuple

from aspenfs.features.access.core.audit.names import SECRETS, TRAILS

INITIAL_HASH: Final = bytes(32)  # the chain before the first record
_NO_RECORD: Final = "not a valid record: the line was changed or cut"
# The groups: 1, the hashed part of the line; 2, the record's number; 3, `after`, if the record begins a file;
# 4, `chain`.
_LINE: Final = re.compile(
    rb'(\{"record":([1-9]\d{0,18}),(?:"time":"[^"]*","file":"begins","after":"([0-9a-f]{64})")?[^\n]*)'
    rb',"chain":"([0-9a-f]{64})"\}\n'
)


class ChainLink(NamedTuple):
    """A position in the hash chain: the number of a record, and the hash up to and including it."""

    record: int = 0
    chain: bytes = INITIAL_HASH

    def add(self, fields: str) -> tuple[bytes, ChainLink]:
        """Returns the next record's line and its link. `fields` are its other fields, as JSON
        without braces.
        """
        record = self.record + 1
        body = f'{{"record":{record},{fields}'.encode()
        chain = sha256(self.chain + body).digest()
        return b'%b,"chain":"%b"}\n' % (body, chain.hex().encode()), ChainLink(record, chain)

    def begin_file(self, time: str, more: str = "") -> tuple[bytes, ChainLink]:
        return self.add(f'"time":"{time}","file":"begins","after":"{self.chain.hex()}"{more}')


def read_link(line: bytes) -> ChainLink | None:
    """Returns the record number and hash that a line states, unverified; None if it is not a whole record."""
    parts = _LINE.fullmatch(line)
    return ChainLink(int(parts[2]), bytes.fromhex(parts[4].decode())) if parts is not None else None


def trail_of(line: bytes) -> str | None:
    """Returns the trail that a line states, unverified; None if it is not a whole record of any."""
    if read_link(line) is None:
        return None
    try:
        trail = json.loads(line).get("trail", SECRETS)
    except ValueError, RecursionError:
        return None
    return trail if trail in TRAILS else None


class ChainFinding(NamedTuple):
    """A defect in an audit file. `line` counts from 1; 0 means the file as a whole."""

    line: int
    text: str


class ChainVerifier:
    """Verifies the files of one audit trail, which must be passed to `read` oldest first.

    `heads` are links from a trusted source that the trail must contain. `after` is the link before the first
    file, if that is known.
    """

    def __init__(self, heads: Iterable[ChainLink] = (), after: ChainLink | None = None) -> None:
        self._heads = {head.record: head.chain for head in heads if head.record}
        self.last = after  # after an unreadable line, its hash is empty
        self.records = 0

    def read(self, lines: Iterable[bytes]) -> Iterator[ChainFinding]:
        """Yields the defects in the lines of one file, continuing after each one."""
        for number, line in enumerate(lines, 1):
            yield from (ChainFinding(number, text) for text in self.check(line, is_first=number == 1))

    def check(self, line: bytes, *, is_first: bool = False) -> Iterator[str]:
        """Yields the defects of the next line. One that `is_first` must begin a file."""
        parts = _LINE.fullmatch(line)
        before = self.last
        if parts is None:
            yield _NO_RECORD
            self.last = ChainLink(before.record + 1, b"") if before is not None else None
            return
        link = ChainLink(int(parts[2]), bytes.fromhex(parts[4].decode()))
        begins_after = parts[3]
        self.records += 1
        self.last = link
        if is_first and begins_after is None:
            yield "the beginning of the file is missing"
        if before is not None and link.record != before.record + 1:
            yield _gap(before.record, link.record)
            before = None
        if before is None and begins_after is not None:
            before = ChainLink(link.record - 1, bytes.fromhex(begins_after.decode()))
        if before is not None and before.chain and sha256(before.chain + parts[1]).digest() != link.chain:
            yield f"record {link.record} was changed, or the one before it"
        elif self._heads.get(link.record, link.chain) != link.chain:
            yield f"record {link.record} is not the one that the cluster knows: the trail was rewritten"

    def end(self) -> Iterator[ChainFinding]:
        """Yields a defect if the trail ends before the newest trusted link. Call it after the last file."""
        last = self.last.record if self.last is not None else 0
        newest = max(self._heads, default=0)
        if newest > last:
            yield ChainFinding(0, f"the end is missing: {_records(last + 1, newest)} not there")


class DeviceVerifier:
    """Verifies the files of an audit device, which must be passed to `read` oldest first.

    Such a file mixes the records of all trails, and may begin anywhere in each.
    """

    def __init__(self) -> None:
        self._verifiers = {trail: ChainVerifier() for trail in TRAILS}
        self.first_records: dict[str, int] = {}  # by trail, once a record of it was read

    @property
    def records(self) -> int:
        return sum(verifier.records for verifier in self._verifiers.values())

    def read(self, lines: Iterable[bytes]) -> Iterator[ChainFinding]:
        """Yields the defects in the lines of one file, continuing after each one."""
        for number, line in enumerate(lines, 1):
            link = read_link(line)
            trail = trail_of(line)
            if link is None or trail is None:
                yield ChainFinding(number, _NO_RECORD)
                continue
            self.first_records.setdefault(trail, link.record)
            for text in self._verifiers[trail].check(line):
                yield ChainFinding(number, f"trail {trail}: {text}")


def _gap(before: int, record: int) -> str:
    if record <= before:
        return f"record {record} comes after record {before}"
    return f"{_records(before + 1, record - 1)} missing"


def _records(first: int, last: int) -> str:
    return f"record {first} is" if first == last else f"records {first} to {last} are"
