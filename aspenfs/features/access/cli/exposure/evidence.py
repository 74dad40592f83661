"""Fetches what the lists are made from: audit records, and answers of Vault's API."""

import json
from collections.abc import Iterator, Mapping
from functools import cached_property
from typing import Any, Final

from aspenfs import errors
from aspenfs.console.options import GlobalOptions
from aspenfs.console.output import Failure
from aspenfs.features.access.cli.exposure.findings import Findings
from aspenfs.features.access.cli.requests import ask, report
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.audit.names import OK
from aspenfs.features.access.core.audit.repeats import Record, first_time
from aspenfs.features.access.core.request import JSON

WRITES: Final = ("create", "update", "patch")
_JOINED_MAX: Final = 10_000  # the most records among which a search joins repeated reads


def time_ns(text: str) -> int:
    """Converts a time of a record or of the API. Their texts do not compare, since their decimals differ."""
    return fields.time_ns({"time": text}, "time")


class Evidence:
    """The audit records of the person in `findings`, and access to the API. All methods raise Failure.

    `records` are the person's successful requests, oldest first, and `result` is the summary of that search.
    """

    def __init__(self, settings: GlobalOptions, findings: Findings) -> None:
        self.settings = settings
        self._findings = findings
        self.mounts: Mapping[str, JSON] = self.read("sys/mounts")  # by path, with its final slash
        self.records, self.result = self._search(name=findings.name)

    def read(self, path: str, operation: str = "read", /, **data: Any) -> JSON:
        """Returns an answer's data, or nothing if there is nothing at `path`."""
        try:
            return ask(self.settings, operation, path, data)["data"] or {}
        except Failure as failure:
            if failure.name != errors.NotFound.__name__:
                raise
            return {}

    def mount_of(self, path: str) -> str:
        """Returns the key of `mounts` that `path` begins with, or ""."""
        return max((mount for mount in self.mounts if path.startswith(mount)), key=len, default="")

    def records_in(self, engine: str) -> Iterator[tuple[str, Record]]:
        """Yields the person's records in engines of this type, each after the engine's path."""
        for record in self.records:
            if (mount := self.mount_of(record["path"])) and self.mounts[mount]["type"] == engine:
                yield mount, record

    @cached_property
    def changes(self) -> list[Record]:
        """Everybody's changes since the person's first record, except new versions of secrets."""
        return self.search(since=min(map(first_time, self.records)), only_changes=True)

    def search(self, **wanted: Any) -> list[Record]:
        """Returns the successful requests that `audit.search` finds, oldest first."""
        records, _ = self._search(**wanted)
        return records

    def _search(self, **wanted: Any) -> tuple[list[Record], JSON]:
        # A loop of reads can have left millions of records, so the first search has a limit, within which it
        # joins repetitions. Only if it reaches that limit does a second one follow without any.
        for count in (_JOINED_MAX, 0):
            answer = report(self.settings, "audit.search", count=count, join=True, **wanted)
            records = [json.loads(text) for page in answer.items for text in page or ()]
            if len(records) < _JOINED_MAX:
                break
        for member in answer.result["missing"]:
            if (cause := f"{member} does not answer") not in self._findings.failed:
                self._findings.failed.append(cause)
        succeeded = [record for record in records if record["result"] == OK]
        return sorted(succeeded, key=lambda record: (record["time"], record["record"])), answer.result
