"""Finds the fields of KV secrets that still have a value which the person has read or written.

Version numbers cannot tell that: an edit of another field, a rollback and a copy all keep a password under a
new number. So this reads the versions that the trail names, and compares their values with the present ones.
"""

from collections import defaultdict
from collections.abc import Iterator
from datetime import datetime, timedelta
from functools import cache
from posixpath import basename
from typing import Final, NamedTuple

from aspenfs.features.access.cli.exposure.evidence import WRITES, Evidence, time_ns
from aspenfs.features.access.cli.exposure.findings import Exposed, Findings
from aspenfs.features.access.cli.exposure.values import Parts, parts_of, texts_in
from aspenfs.features.access.core.audit.repeats import Record, caller_of, first_time
from aspenfs.features.access.core.request import JSON

KEYS: Final = "keys/"
_MOVE: Final = timedelta(minutes=5)  # the time that mv(1) may take between copying a secret and deleting it


class _Secret(NamedTuple):
    mount: str
    name: str
    has_versions: bool

    def __str__(self) -> str:
        return self.mount + self.name

    def path(self, section: str) -> str:
        return f"{self.mount}{section}/{self.name}" if self.has_versions else str(self)


class _Version(NamedTuple):
    parts: Parts
    created_ns: int = 0


class _Doubt(NamedTuple):
    """Why a secret cannot be compared. It holds for each field that has not changed after `since_ns`."""

    why: str
    since_ns: int


def has_versions(mount: JSON) -> bool:
    return bool(mount["options"]["version"] != "1")


class SecretComparison:
    def __init__(self, evidence: Evidence, findings: Findings) -> None:
        self._evidence = evidence
        self._findings = findings
        self._version = cache(self._read_version)
        self._touched: dict[_Secret, list[Record]] = defaultdict(list)  # the person's reads and writes
        self._known: dict[str, set[_Secret]] = defaultdict(set)  # each text that they know, and from where
        self._doubts: dict[_Secret, _Doubt] = {}
        self._renamed: set[_Secret] = set()

    def run(self, *, finds_copies: bool) -> None:
        """Adds to the findings. Without `finds_copies`, it reads only touched secrets and their new names."""
        self._sort_records()
        if not self._touched:
            return
        departure_ns = max(time_ns(records[-1]["time"]) for records in self._touched.values())
        for secret, records in self._touched.items():
            with self._findings.examining(str(secret)):
                learn = self._learn_versions if secret.has_versions else self._learn_only_value
                if why := learn(secret, records):
                    self._doubts[secret] = _Doubt(why, departure_ns)
        followed = self._follow_renames()
        for secret in sorted(followed.union(self._all_secrets() if finds_copies else ())):
            with self._findings.examining(str(secret)):
                if present := self._version(secret, 0):
                    self._judge(secret, present.parts)
                elif secret in followed and secret not in self._renamed:
                    self._findings.notes.append(
                        f"{secret} was deleted, but its values may be valid elsewhere"
                    )

    def _sort_records(self) -> None:
        """Fills `_touched`, and lists the paths that have nothing to compare."""
        unknown = {}
        for record in self._evidence.records:
            path = record["path"]
            if record["operation"] not in ("read", *WRITES):
                continue
            if path.startswith(KEYS):
                unknown[path] = "changes in kv/ are not in the trail: see `aspen kv history`"
            elif (secret := self._secret_at(path)) and (record["version"] or _was_wrapped(record, secret)):
                self._touched[secret].append(record)
            elif record["version"] and not self._evidence.mount_of(path) and "/" in path:
                unknown[path] = "its engine was moved or removed"
        self._findings.unknown += (Exposed(path, why) for path, why in unknown.items())

    def _secret_at(self, path: str) -> _Secret | None:
        top = self._evidence.mount_of(path)
        if not top or (mount := self._evidence.mounts[top])["type"] != "kv":
            return None
        below = path.removeprefix(top)
        if not has_versions(mount):
            return _Secret(top, below, has_versions=False)
        if below.startswith("subkeys/"):  # it shows no values
            return None
        # The path has no data/ if the engine was of version 1 then.
        return _Secret(top, below.removeprefix("data/"), has_versions=True)

    def _read_version(self, secret: _Secret, number: int) -> _Version | None:
        """Returns a version, or for 0 the present one; None if it is deleted or gone."""
        if not secret.has_versions:
            fields = self._evidence.read(str(secret))
            return _Version(parts_of(fields)) if fields else None
        answer = self._evidence.read(secret.path("data"), version=number)
        if answer.get("data") is None:
            return None
        return _Version(parts_of(answer["data"]), time_ns(answer["metadata"]["created_time"]))

    # --- what the person knows ---

    def _learn(self, secret: _Secret, version: _Version) -> None:
        for text in texts_in(version.parts):
            self._known[text].add(secret)

    def _learn_versions(self, secret: _Secret, records: list[Record]) -> str:
        """Learns the versions in `records`. Returns why some are unknown, or ""."""
        why = ""
        for record in records:
            if not record["version"]:
                why = f"the trail lacks the version of {secret} that they have read"
                continue
            version = self._version(secret, record["version"])
            # A secret that is erased and made again uses the same numbers. One record can stand for reads
            # before and after that.
            if version and version.created_ns <= time_ns(record["time"]):
                self._learn(secret, version)
            if not version or version.created_ns > time_ns(first_time(record)):
                why = f"version {record['version']} of {secret}, which they knew, is gone"
        return why

    def _learn_only_value(self, secret: _Secret, records: list[Record]) -> str:
        """Like `_learn_versions`, for KV version 1. Only the trail tells whether its value was replaced."""
        if (present := self._version(secret, 0)) is None:
            return f"the value of {secret} that they knew is gone"
        last = records[-1]["time"]
        later = self._evidence.search(name=f"secrets/{secret}", since=last)
        written = [record["time"] for record in later if _is_write(record) and record["time"] > last]
        if written:
            return f"written at {written[-1][:19]}Z, but KV version 1 keeps no former value to compare"
        self._learn(secret, present)
        return ""

    # --- where that may be now ---

    def _follow_renames(self) -> set[_Secret]:
        """Returns the touched secrets with all their later names, which inherit their doubts."""
        since = {secret: min(map(first_time, records)) for secret, records in self._touched.items()}
        for deletion in (record for record in self._evidence.changes if record["operation"] == "delete"):
            source = self._secret_at(deletion["path"])
            if source is None or source not in since or deletion["time"] < since[source]:
                continue
            for target in self._targets_of(deletion) - {source}:
                self._renamed.add(source)
                self._renamed.discard(target)
                # "~" sorts after every time, so a new target gets the time of the deletion.
                since[target] = min(since.get(target, "~"), deletion["time"])
                if doubt := self._doubts.get(source):
                    # The rename itself changes the target's fields, and is no rotation.
                    self._doubts[target] = _Doubt(doubt.why, max(doubt.since_ns, time_ns(deletion["time"])))
        return set(since)

    def _targets_of(self, deletion: Record) -> set[_Secret]:
        """Returns the secrets to which the deleting process has just moved the value."""
        start = datetime.fromisoformat(deletion["time"]) - _MOVE
        before = self._evidence.search(since=f"{start:%Y-%m-%dT%H:%M:%S}", until=deletion["time"])
        writes = [
            record for record in before if _is_write(record) and _process_of(record) == _process_of(deletion)
        ]
        renames = [write for write in writes if write["revision"] == deletion["revision"]]
        # mv(1) copies the secrets of a folder under their names, and also a secret that leaves its engine.
        namesakes = [write for write in writes if basename(write["path"]) == basename(deletion["path"])]
        copies = writes[-1:] if deletion["command"] == "mv" else []
        moves = renames or namesakes or copies  # the surest kind that there is
        return {target for write in moves if (target := self._secret_at(write["path"]))}

    def _all_secrets(self) -> Iterator[_Secret]:
        mounts = self._evidence.mounts.items()
        folders = [_Secret(top, "", has_versions(mount)) for top, mount in mounts if mount["type"] == "kv"]
        while folders:
            folder = folders.pop()
            names = ()
            with self._findings.examining(str(folder)):
                names = self._evidence.read(folder.path("metadata"), "list").get("keys", ())
            for name in names:
                entry = folder._replace(name=folder.name + name)
                if name.endswith("/"):
                    folders.append(entry)
                else:
                    yield entry

    # --- the verdict ---

    def _judge(self, secret: _Secret, present: Parts) -> None:
        """Reports the fields that have a known text as current, and those under a `_Doubt` as unknown."""
        known_texts = {text for text in texts_in(present) if text in self._known}
        current = sorted(name for name, texts in present.items() if texts & known_texts)
        if current:
            self._findings.current.append(Exposed(str(secret), self._how_known(secret, known_texts), current))
        if doubt := self._doubts.get(secret):
            earlier = self._texts_until(secret, doubt.since_ns)
            if unchanged := {name for name, texts in present.items() if texts & earlier}.difference(current):
                self._findings.unknown.append(Exposed(str(secret), doubt.why, sorted(unchanged)))

    def _how_known(self, secret: _Secret, texts: set[str]) -> str:
        sources = {source for text in texts for source in self._known[text]}
        if secret not in sources:
            return f"known from {min(sources)}"
        last = self._touched[secret][-1]
        return f"{'written' if _is_write(last) else 'read'} at {last['time'][:19]}Z"

    def _texts_until(self, secret: _Secret, until_ns: int) -> set[str]:
        """Returns the texts of the kept versions up to a time. The oldest stands for those that are gone."""
        numbers = []
        if secret.has_versions:
            numbers = sorted(map(int, self._evidence.read(secret.path("metadata")).get("versions", ())))
        # 0 is the present version.
        versions = [version for number in (*numbers, 0) if (version := self._version(secret, number))]
        earlier = [version for version in versions if version.created_ns <= until_ns] or versions[:1]
        return {text for version in earlier for text in texts_in(version.parts)}


def _was_wrapped(record: Record, secret: _Secret) -> bool:
    """Whether a record without a version is a wrapped read, for which releases up to 0.7.0 noted none."""
    is_by_api = bool(record["token"]) and "client" not in record  # a mount also records opens of new files
    return is_by_api and (record["operation"], record["path"]) == ("read", secret.path("data"))


def _is_write(record: Record) -> bool:
    return record["operation"] in WRITES and bool(record["version"])  # an open for writing has no version


def _process_of(record: Record) -> object:
    return record["member"], record["pid"], caller_of(record)
