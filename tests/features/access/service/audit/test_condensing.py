"""Files that leave the audit trail are condensed, and searches and `aspen audit verify` go on in them."""

import errno
import json
from pathlib import Path
from unittest.mock import Mock

import pytest
import trio

from aspenfs.features.access.cli import audit
from aspenfs.features.access.core.audit.chain import ChainLink
from aspenfs.features.access.core.audit.records import AuditRecord
from aspenfs.features.access.core.audit.repeats import newest_of_each
from aspenfs.features.access.core.request import CallerIdentity
from aspenfs.features.access.service.audit import condenser
from aspenfs.features.access.service.audit.condensed import (
    FILE_BYTES_MIN,
    WAITING,
    condense_waiting,
    condensed_files,
    numbered,
)
from aspenfs.features.access.service.audit.directories import files
from aspenfs.features.access.service.audit.pages import AuditQuery, read_page
from aspenfs.features.access.service.audit.search import AuditSearch
from aspenfs.features.access.service.inquiry import Inquiry
from aspenfs.features.access.service.rpc import audit_commands
from aspenfs.limits import AUDIT_FILE_BYTES, AUDIT_FILES_MAX
from tests.features.access.service.audit.place import Place
from tests.support.control.calling import REFUSED, Aspen
from tests.support.secrets.memory_trail import audited
from tests.support.sizes import long_only
from tests.support.trio_loop import in_trio

READ = AuditRecord("read", "forge/db", version=1, uid=33, gid=33)
ALL = 2**62


@pytest.fixture
def place(tmp_path):
    return Place(tmp_path / "audit")


def write(place, trail, *records):
    for record in records:
        place.clock.advance_ms(1000)
        trail.check_room()
        trail.write(record._replace(revision=trail.head.link.record))


def aged(place, *first, reads=1000):
    """Returns a trail of two files, from which `first` and most reads have gone to waiting files."""
    trail = place.open(files_max=2)
    write(place, trail, *first, *[READ] * reads)
    return trail


def found(place, **query):
    records = []
    before = ALL
    while before:
        page = read_page(place.directory, AuditQuery(**query), before, 7)
        records += map(json.loads, page["records"])
        before = page["before"]
    return records[::-1]


def test_each_read_stays_counted_and_all_that_differs_stays_a_record(place):
    differences = {
        "uid": 34,
        "remote": "::1",
        "path": "other",
        "version": 2,
        "result": "NotFound",
        "token": "t",
    }
    others = [READ._replace(**{name: value}) for name, value in differences.items()]
    others += [READ._replace(operation="update", version=0)] * 2
    trail = aged(place, *others)
    before = found(place)
    waiting = {file: file.read_bytes() for file in numbered(place.directory, WAITING)}
    for _ in range(2):
        for file, content in waiting.items():  # the second time, as after a crash before their deletion
            file.write_bytes(content)
        trio.run(trail.condenser.condense)
        after = found(place)
        assert [one | {"chain": ""} for one in after[:8]] == [one | {"chain": ""} for one in before[:8]]
        assert sum(one.get("count", 1) for one in after) == len(before) == 1008
    assert len(read_page(place.directory, AuditQuery(), ALL, ALL, only_changes=True)["records"]) == 2
    joined = after[8]
    assert (joined["first_time"], joined["time"]) == (before[8]["time"], before[7 + joined["count"]]["time"])
    assert len(list(place.directory.rglob("*.jsonl"))) == 2
    assert not numbered(place.directory, WAITING)


def falsify(file):
    file.write_bytes(file.read_bytes().replace(b'"uid":33', b'"uid":34', 1))


@pytest.mark.parametrize(
    ("harm", "at", "finding"),
    [
        (falsify, 1, "was changed"),
        (Path.unlink, 0, "files before it"),
        (Path.unlink, 1, "are missing"),
        (Path.unlink, -1, "the end is missing"),
    ],
)
def test_verify_checks_the_condensed_chain_against_the_cluster(place, monkeypatch, harm, at, finding):
    trio.run(aged(place).condenser.condense)
    restarted = place.open(files_max=2)
    restarted.check_room()
    heads = trio.run(audit_commands(restarted)["audit.heads"].handler, None)
    monkeypatch.setattr(audit, "_heads", lambda _: {"secrets": heads})
    aspen = Aspen(place.directory.parent)
    assert "look back to" in aspen("audit verify")
    harm(condensed_files(place.directory)[at])
    assert finding in aspen("audit verify", REFUSED)


def test_the_new_chain_hides_no_change_of_its_source(place):
    trail = aged(place)
    falsify(numbered(place.directory, WAITING)[0])
    trio.run(trail.condenser.condense)
    assert "record 2 was changed" in Aspen(place.directory.parent)("audit verify", REFUSED)


def test_a_failure_to_condense_refuses_no_read_and_a_search_names_the_gap(place, monkeypatch):
    trail = aged(place)
    trio.run(trail.condenser.condense)
    (place.directory / "condensed/unfinished").mkdir()
    write(place, trail, *[READ] * 2000)
    with pytest.raises(OSError, match=r"cannot be condensed.*Is a directory"):
        trio.run(trail.condenser.condense)
    assert len(numbered(place.directory, WAITING)) == condenser.WAITING_MAX

    def allocate_on_full_disk(*_):
        if numbered(place.directory, WAITING):
            raise OSError(errno.ENOSPC, "full")

    monkeypatch.setattr("aspenfs.features.access.service.audit.trail._allocate", allocate_on_full_disk)
    write(place, trail, *[READ] * 400)
    ((start, end),) = read_page(place.directory, AuditQuery(), ALL, ALL)["gaps"]
    assert "" < start < end


@pytest.mark.parametrize(("bytes_max", "free_bytes_min", "kept"), [(2 * FILE_BYTES_MIN, 0, 2), (ALL, ALL, 1)])
def test_the_oldest_go_at_the_bound_and_on_a_scarce_disk(place, bytes_max, free_bytes_min, kept):
    aged(place)
    condense_waiting(place.directory, ChainLink(), bytes_max, free_bytes_min)
    assert len(condensed_files(place.directory)) == kept
    assert read_page(place.directory, AuditQuery(), ALL, 1)["gaps"] == [("", found(place)[0]["first_time"])]


def test_a_search_reads_only_the_files_of_its_time(place, monkeypatch):
    trio.run(aged(place).condenser.condense)
    records = found(place)
    reading = Mock(side_effect=Path.read_bytes)
    monkeypatch.setattr(Path, "read_bytes", lambda path: reading(path))
    assert found(place, since=records[-1]["time"]) == records[-1:]
    assert found(place, until=records[0]["time"]) == records[:1]
    assert [call.args[0] for call in reading.call_args_list] == [
        files(place.directory)[-1],
        condensed_files(place.directory)[0],
    ]


def test_a_clients_records_are_its_owners_without_any_state(place):
    laptop = CallerIdentity(name="token t", token="t", makers=["entity:id-of-ann"])
    write(place, place.open(), AuditRecord("read", "db", client="laptop").by(laptop))
    assert len(found(place, name="ann", ids=["id-of-ann"])) == 1
    assert not found(place, name="bob", ids=["id-of-bob"], holders=["t"])


@in_trio
async def test_no_frequent_caller_hides_another(tmp_path):
    secrets, _ = await audited()
    place = Place(tmp_path)
    core = secrets.core
    core.audit = aged(place, READ._replace(uid=1000), *[READ._replace(operation="update")] * 20)
    await core.audit.condenser.condense()
    records = []

    async def keep(page):
        records.extend(map(json.loads, page))

    params = {"name": "forge/db", "count": 3, "join": True, "each_caller": True}
    inquiry = Inquiry(params, keep, core.local.subject(0, 0), lambda: core.user_subject(0, 0), True)
    result = await AuditSearch(core, None, dict).handle(inquiry)
    shown = newest_of_each(records[::-1], 3)
    assert [(one["uid"], one.get("count")) for one in shown] == [(1000, None), (33, None), (33, 1000)]
    assert result["looks_back_to"] == shown[0]["time"]


@long_only
def test_as_many_files_as_a_year_of_reads_fills_displace_no_record(place):
    """A file condenses to the same size however many repetitions it has, so these are short."""
    trail = place.open(files_max=2)
    count = 365 * 86_400 * 400 // AUDIT_FILE_BYTES  # a record has under 400 bytes
    for version in range(1, count + 1):
        write(place, trail, READ._replace(operation="update", uid=1000, version=version), *[READ] * 180)
        if version % 5 == 0:
            condense_waiting(place.directory, ChainLink(), AUDIT_FILES_MAX * AUDIT_FILE_BYTES, 0)
    assert len(condensed_files(place.directory)) >= count
    assert [one["version"] for one in found(place, name="ann", account="1000")] == list(range(1, count + 1))
    assert "none is missing" in Aspen(place.directory.parent)("audit verify")
