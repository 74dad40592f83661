"""Ages an audit trail by a year of one read a second, and looks for every other record afterwards.

The real trail, its condensing process and the search run with their real sizes; only the clock is set. Each
hour somebody else writes a secret. It is a fault if one of those records is gone, if the counts do not add up
to the reads, or if `aspen audit verify` fails. A year needs 1.2 GB of disk, and some 20 minutes.
"""

import argparse
import json
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import trio

from aspenfs.features.access.core.audit.records import AuditRecord, TrailHeads, hash_path
from aspenfs.features.access.service.audit.condensed import FILE_BYTES_MIN, condensed_files
from aspenfs.features.access.service.audit.pages import AuditQuery, read_page
from aspenfs.features.access.service.audit.trail import AuditTrail
from aspenfs.limits import AUDIT_FILE_BYTES, AUDIT_FILES_MAX
from aspenfs.state_machine.memory_store import MemoryStore
from tests.support.state_machine.subject import FakeClock, FakeEntropy

QUICK = "--days 1 --files 1"
READ = AuditRecord("read", hash_path(b"key", "secret/data/db"), version=1, uid=70_001, gid=70_001)
WRITE = READ._replace(operation="update", uid=70_002)
ALL = 2**62


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--days", type=int, default=365, help="default: %(default)s")
    parser.add_argument(
        "--files", type=int, default=AUDIT_FILES_MAX, help="of the trail; default: %(default)s"
    )


async def age(directory: Path, hours: int, files_max: int) -> None:
    clock = FakeClock()
    heads = TrailHeads(MemoryStore(clock, FakeEntropy(), trio.Event))
    trail = AuditTrail(directory, clock, heads, files_max=files_max)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trail.run)
        for hour in range(hours):
            trail.offer(WRITE._replace(version=hour + 1))
            read = READ._replace(revision=hour)
            for _ in range(3600):
                clock.advance_ms(1000)
                trail.offer(read)
            await trio.lowlevel.checkpoint()
            while any(directory.glob("*.waiting")):  # noqa: ASYNC110, ASYNC240 – a real hour would suffice
                await trio.sleep(0.02)
            while trail.batches.statistics().current_buffer_used:
                trail.batches.receive_nowait()
        nursery.cancel_scope.cancel()


def count(directory: Path, uid: int) -> int:
    began_s = time.process_time()
    total = 0
    before = ALL
    while before:
        page = read_page(directory, AuditQuery(f"uid {uid}", account=str(uid)), before, ALL, joins=True)
        total += sum(json.loads(text).get("count", 1) for text in page["records"])
        before = page["before"]
    print(f"uid {uid}: {total:,} accesses, found in {time.process_time() - began_s:.1f} s of CPU time")
    return total


def run(arguments: argparse.Namespace) -> int:
    hours = 24 * arguments.days
    with tempfile.TemporaryDirectory() as state:
        directory = Path(state, "audit")
        trio.run(age, directory, hours, arguments.files)
        sizes = [file.stat().st_size for file in condensed_files(directory)]
        share = sum(max(size, FILE_BYTES_MIN) for size in sizes) / (AUDIT_FILES_MAX * AUDIT_FILE_BYTES)
        print(f"{len(sizes)} condensed files have {sum(sizes):,} bytes, and use {share:.2%} of the bound")
        is_complete = (count(directory, WRITE.uid), count(directory, READ.uid)) == (hours, 3600 * hours)
        verified = subprocess.run(
            [Path(sys.executable).with_name("aspen"), "--state-dir", state, "audit", "verify"]
        )
    return int(not is_complete or verified.returncode != 0)
