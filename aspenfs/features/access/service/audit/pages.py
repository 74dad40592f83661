"""Reads the records that a search selects from this member's files, page by page, the newest first.

A trail continues in its waiting and condensed files (`condensed.py`). Their records keep the numbers that
they had in the trail, so one number says where a search goes on. Of a file outside the searched time, only
the first and the last line are read.
"""

import json
import re
from collections import defaultdict
from collections.abc import Callable, Hashable, Mapping, Sequence
from functools import cache, partial
from itertools import pairwise
from pathlib import Path
from typing import Any, Final, NamedTuple

from aspenfs.features.access.core.audit.chain import read_link
from aspenfs.features.access.core.audit.details import granted_paths
from aspenfs.features.access.core.audit.repeats import JoinedReads, Record, first_time
from aspenfs.features.access.core.audit.targets import Target
from aspenfs.features.access.core.identity.labels import ANONYMOUS
from aspenfs.features.access.service.audit import condensed
from aspenfs.features.access.service.audit.condensed import CONDENSED, DAMAGE, WAITING, numbered
from aspenfs.host.accounts import find_account, user_name
from aspenfs.limits import MIB

PAGE_BYTES: Final = 1 * MIB
_READ_BYTES_MAX: Final = 8 * MIB  # after which a page opens no further file
_TIME: Final = re.compile(rb'"time":"([ -!#-~]*)"')
_READS: Final = b'read"', b'list"'
_VERSION: Final = re.compile(rb',"version":[1-9]')
_ENCRYPTED: Final = re.compile(rb'","encrypted_path":"([^"]+)"')


class AuditQuery(NamedTuple):
    """Selects records. Without a `name` it selects everybody's.

    `ids` are those of the entity that has the name now, and `account` is its local user. The times are
    written as in records. `holders` are its other names and its tokens' accessors, in lower case. `gid`
    adds the processes of that primary group. `target` adds what anybody has done to that person or group.

    `paths` and `acts` serve the search for a path, which asks what anybody did there, and so has no name.
    It selects each record that is about one of `paths`, grants access to one, or has one of `acts`.
    The paths are spelt as in a record's field "path".
    """

    name: str = ""
    ids: Sequence[str] = ()
    account: str = ""
    since: str = ""
    until: str = "~"  # which sorts after every time
    holders: Sequence[str] = ()
    paths: Sequence[str] = ()
    acts: Sequence[str] = ()
    gid: int | None = None
    target: Target = Target()

    def selects(self, record: Mapping[str, Any], uid: int | None) -> bool:
        """Whether a record is wanted. `uid` is that of `account` on the host that wrote it."""
        # A record about the trail itself has no path, such as the one that begins each file.
        if "path" not in record or record["time"] < self.since or first_time(record) >= self.until:
            return False
        if self.paths or self.acts:
            paths = record["path"], *granted_paths(record)
            return record.get("act") in self.acts or any(path in self.paths for path in paths)
        return self._is_of_holder(record, uid) or self.target.is_changed_by(record)

    def _is_of_holder(self, record: Mapping[str, Any], uid: int | None) -> bool:
        """Whether a record concerns the searched holder. An entity's id counts before its name."""
        if self.gid is not None and self.gid == record["gid"]:
            return True
        if not self.name or self.name in (record["token"], record.get("client"), record.get("entity_id")):
            return True
        if self.name == record.get("details", {}).get("accessor"):  # a request about that token
            return True
        if uid is not None and uid == record.get("login_uid"):  # also under another uid, as through sudo
            return True
        entities = {record[key] for key in ("entity_id", "owner_id") if key in record} if self.ids else None
        if entities:
            return not entities.isdisjoint(self.ids)  # a former holder of the name is somebody else
        if uid is not None and uid == record["uid"]:
            return True
        return self._is_named_in(record)

    def _is_named_in(self, record: Mapping[str, Any]) -> bool:
        """Whether a record has one of the holder's names. A record with no name or uid is anonymous."""
        names = {record.get(key, "").lower() for key in ("entity", "holder", "client", "token")} - {""}
        if not names and record["uid"] is None:
            return self.name == ANONYMOUS
        names = {name.removeprefix("batch token ") for name in names}
        return not names.isdisjoint((self.name.lower(), *self.holders))


def read_page(
    directory: Path,
    query: AuditQuery,
    before: int,
    count: int,
    joins: bool = False,
    only_changes: bool = False,
    accounts: Mapping[str, int] | None = None,
) -> dict[str, Any]:
    """Returns the answer to one request (`search.py`). It blocks, and raises OSError.

    For a replica, `accounts` has the uids of its source by name, since this host may number them otherwise.
    """
    if accounts is None:
        account = find_account(query.account)
        uid = account.uid if account else None
        name_of: Callable[[int], str] = cache(user_name)
    else:
        uid = accounts.get(query.account)
        name_of = defaultdict(str, {number: name for name, number in accounts.items()}).__getitem__
    has_account = uid is not None
    if query.account.isdecimal():
        uid = int(query.account)
    try:
        answer = _Page(query, uid, count, joins, only_changes, name_of).read(directory, before)
    except FileNotFoundError:  # a file has left the trail, or was condensed, since it was listed
        answer = _Page(query, uid, count, joins, only_changes, name_of).read(directory, before)
    return answer | {"has_account": has_account}


def searched_files(directory: Path) -> list[Path]:
    """Returns all files of a trail, the newest first."""
    # A file moves through these three kinds. Listing them in that order misses none that moves meanwhile.
    files = [
        *numbered(directory, ".jsonl"),
        *numbered(directory, WAITING),
        *condensed.condensed_files(directory),
    ]
    by_name = {file.stem: file for file in files}
    return [by_name[name] for name in sorted(by_name, reverse=True)]


def _time_in(line: bytes) -> str:
    match = _TIME.search(line)
    return match[1].decode() if match else ""


class FileExtent(NamedTuple):
    """The times of a file's records, and the number of its last one. A damaged file has the defaults."""

    first: str = ""
    last: str = "~"
    record: int | None = None

    @classmethod
    def of(cls, file: Path) -> FileExtent:
        if file.suffix == CONDENSED:
            origin = condensed.origin_of(file)
            return cls(origin.time, origin.until, origin.source_record) if origin else cls()
        line = condensed.last_line(file)
        link = read_link(line)
        first = _time_in(condensed.first_line(file))
        last = _time_in(line)
        is_in_order = first <= last  # unless the clock was set back
        return cls(first, last, link.record) if link and is_in_order else cls()


class _Page:
    """Collects at most `count` records. With `joins`, repeated reads are one record."""

    def __init__(
        self,
        query: AuditQuery,
        uid: int | None,
        count: int,
        joins: bool,
        only_changes: bool,
        name_of: Callable[[int], str],
    ) -> None:
        self._query = query
        self._uid = uid
        self._count = count
        self._joins = joins
        self._only_changes = only_changes
        self._user_name = name_of
        self._found = JoinedReads()
        self._found_bytes = 0
        # By `_sameness`: the found record of a read. Further such lines only raise its count, unparsed.
        self._repeated: dict[Hashable, Record] = {}

    def read(self, directory: Path, before: int) -> dict[str, Any]:
        """Returns the page of the records whose numbers are below `before`. A file's name is its first."""
        files = searched_files(directory)
        begins = FileExtent.of(files[-1]).first if files else ""
        gaps = [("", begins)] if files and int(files[-1].stem) > 1 else []
        read_bytes = 0
        goes_on = 0  # the `before` of the next page, or 0 if there is none
        for newer, file in pairwise([None, *files]):
            assert file is not None
            if int(file.stem) >= before:
                continue
            extent = FileExtent.of(file)
            if newer and extent.record and extent.record + 1 < int(newer.stem):  # records are missing between
                gaps.append((extent.last, FileExtent.of(newer).first))
            if extent.last < self._query.since and file.suffix == CONDENSED:
                break  # thousands of still older ones may follow
            if extent.last < self._query.since or extent.first >= self._query.until:
                continue
            whole = file.read_bytes()
            read_bytes += len(whole)
            goes_on = self._take(whole, before)
            if not goes_on and read_bytes >= _READ_BYTES_MAX:
                goes_on = int(file.stem)
            if goes_on:
                break
        records = [json.dumps(record) for record in self._found.records]
        return {"records": records, "before": goes_on, "begins": begins, "gaps": gaps}

    def _take(self, whole: bytes, before: int) -> int:
        """Adds a file's records. Returns the number of the last one if that has filled the page, else 0."""
        lines = self._candidates(whole)
        if self._only_changes:
            lines = list(filter(_may_be_administration, lines))
        encrypted = cache(partial(_encrypted_paths, whole))  # most files have no wanted record
        for line in reversed(lines):
            try:
                if self._repeated and self._counts_repetition(line):
                    continue
                record = json.loads(line)
                # A condensed record has its number in the trail as `source`.
                record["record"] = record.pop("source", record["record"])
                if record["record"] >= before or not self._query.selects(record, self._uid):
                    continue
                record["encrypted_path"] = encrypted().get(record["path"], "")
                is_for_table = self._only_changes or self._joins  # others get the records as they are stored
                if is_for_table and record["uid"] is not None:
                    record["account"] = self._user_name(record["uid"])
                    record["login"] = self._user_name(record.get("login_uid", record["uid"]))
                if self._joins and (newer := self._found.join(record)):
                    self._repeated[_sameness(line.split(b",", 5))] = newer
                    continue
                self._found.append(record)
            except DAMAGE:  # `aspen audit verify` reports it
                continue
            self._found_bytes += len(line) + len(record["encrypted_path"])
            if len(self._found.records) == self._count or self._found_bytes > PAGE_BYTES:
                return int(record["record"])
        return 0

    def _counts_repetition(self, line: bytes) -> bool:
        """Counts a line of the trail that repeats a found read. Condensed lines differ by their `source`."""
        fields = line.split(b",", 5)
        newer = self._repeated.get(_sameness(fields))
        if newer is None:
            return False
        time = fields[1][len(b'"time":"') : -1].decode()  # the second field is "time":"…"
        if self._query.since <= time < self._query.until:
            newer["count"] += 1
            newer["first_time"] = time
            newer["pid"] = None
        return True

    def _candidates(self, whole: bytes) -> list[bytes]:
        """Returns the lines that have a word of the query. That is far quicker than parsing each."""
        query = self._query
        wanted = (*query.paths, *query.acts) or (query.name, *query.ids, *query.holders, *query.target.words)
        words = [json.dumps(word)[1:-1].lower().encode() for word in wanted]
        if b"" in words:
            return whole.split(b"\n")
        if self._uid is not None:
            words.append(b'uid":%d' % self._uid)
        if query.gid is not None:
            words.append(b'"gid":%d' % query.gid)
        if query.name == ANONYMOUS:
            words.append(b'"uid":null')
        lowered = whole.lower()
        end = whole.rfind(b"\n") + 1  # the rest is still being written
        lines: dict[int, bytes] = {}  # by their offsets
        for word in set(words):
            after = 0
            while (at := lowered.find(word, after, end)) >= 0:
                start = whole.rfind(b"\n", 0, at) + 1
                after = whole.index(b"\n", at) + 1
                lines[start] = whole[start:after]
        return [lines[start] for start in sorted(lines)]


def _may_be_administration(line: bytes) -> bool:
    """Rules out the bulk of a trail without parsing it: reads, and the writes of secrets' versions."""
    if _VERSION.search(line) and b'"details":' not in line:
        return False
    return not line.partition(b'"operation":"')[2].startswith(_READS)


def _sameness(fields: list[bytes]) -> Hashable:
    """Returns a line without what differs between repeated reads: number, time, pid, revision and hash.

    `fields` is the line, split at its first five commas.
    """
    _, _, uid, gid, _, rest = fields
    head, _, tail = rest.partition(b',"revision":')
    return uid, gid, head, tail[tail.find(b",") : tail.rfind(b",")]


def _encrypted_paths(whole: bytes) -> dict[str, str]:
    """Returns the encrypted paths of a file by their hashes. Only one record of each path has it."""
    by_hash = {}
    for match in _ENCRYPTED.finditer(whole):
        hashed = whole[whole.rfind(b'"', 0, match.start()) + 1 : match.start()]
        by_hash[hashed.decode(errors="replace")] = match[1].decode(errors="replace")
    return by_hash
