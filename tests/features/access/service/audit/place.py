"""The directory of an audit trail with small files."""

import json
from pathlib import Path
from typing import Any

import trio

from aspenfs.features.access.core.audit.chain import ChainLink, ChainVerifier
from aspenfs.features.access.core.audit.records import TrailHeads
from aspenfs.features.access.service.audit.directories import files
from aspenfs.features.access.service.audit.trail import AuditTrail
from aspenfs.limits import KIB
from aspenfs.state_machine.memory_store import MemoryStore
from tests.support.state_machine.subject import FakeClock, FakeEntropy

FILE_BYTES = 300 * KIB


class Place:
    """A directory, and the cluster's memory of its trail."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.clock = directory, FakeClock()
        self.heads = TrailHeads(MemoryStore(self.clock, FakeEntropy(), trio.Event))

    def open(self, **options: int) -> AuditTrail:
        return AuditTrail(self.directory, self.clock, self.heads, **{"file_bytes": FILE_BYTES, **options})

    def records(self) -> list[dict[str, Any]]:
        lines = [line for file in files(self.directory) for line in file.read_bytes().splitlines()]
        return [json.loads(line) for line in lines]

    def findings(self, *heads: ChainLink) -> list[str]:
        verifier = ChainVerifier(heads)
        found = []
        for file in files(self.directory):
            found += [text for _, text in verifier.read(file.read_bytes().splitlines(keepends=True))]
        return found + [text for _, text in verifier.end()]
