"""The audit trail's files: restarts, rotation, full disks, names of commands."""

import errno
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from aspenfs import errors
from aspenfs.features.access.core.audit.records import AuditRecord
from aspenfs.features.access.service.audit.directories import files
from aspenfs.features.access.service.audit.trail import AuditTrail
from aspenfs.limits import KIB
from tests.features.access.service.audit.place import FILE_BYTES, Place
from tests.support.trio_loop import in_trio
from tests.support.waiting import until


@pytest.fixture
def place(tmp_path: Path) -> Place:
    return Place(tmp_path / "audit")


def record(trail: AuditTrail, path: str = "hmac-sha256:00", **fields: Any) -> None:
    trail.check_room()
    trail.write(AuditRecord("read", path, **fields))


def test_a_record_says_who_did_what(place: Place) -> None:
    trail = place.open()
    assert not place.directory.exists()
    record(trail, "hmac-sha256:ab", uid=1000, gid=100, pid=os.getpid(), token="acc", version=3, revision=7)
    record(trail, result="AccessDenied")
    _, first, second = place.records()
    name = Path("/proc/self/comm").read_text().rstrip("\n")
    del first["chain"], second["chain"]
    assert first == {
        "record": 2,
        "time": "2023-11-14T22:13:20.000000Z",
        "uid": 1000,
        "gid": 100,
        "pid": os.getpid(),
        "command": name,
        "token": "acc",
        "remote": "",
        "operation": "read",
        "path": "hmac-sha256:ab",
        "version": 3,
        "result": "ok",
        "revision": 7,
    }
    assert (second["uid"], second["pid"], second["command"], second["version"]) == (None, None, "", None)
    assert second["result"] == "AccessDenied"
    assert place.directory.stat().st_mode & 0o777 == 0o700
    assert files(place.directory)[0].stat().st_mode & 0o777 == 0o600


def test_a_trail_goes_on_after_a_restart_behind_a_line_that_was_cut(place: Place) -> None:
    trail = place.open()
    for _ in range(5):
        record(trail)
    with files(place.directory)[0].open("ab") as file:
        file.write(b'{"record":7,"time":"20')
    again = place.open()
    record(again)
    assert place.findings(again.head.link) == []
    assert again.head.link.record == 7


def test_files_follow_each_other_and_the_oldest_go(place: Place) -> None:
    trail = place.open(files_max=3)
    while trail.head.first == 1:
        record(trail)
        assert sum(file.stat().st_size for file in files(place.directory)) <= 3 * FILE_BYTES
    assert len(files(place.directory)) == 3
    assert int(files(place.directory)[0].stem) == trail.head.first
    assert place.findings(trail.head.link) == []


def test_a_missing_end_is_found_at_the_next_start_and_stays_to_be_seen(place: Place) -> None:
    async def main() -> None:
        trail = place.open()
        for _ in range(9):
            record(trail)
        await synced(trail)
        await trail.publish()
        file = files(place.directory)[0]
        file.write_bytes(b"".join(file.read_bytes().splitlines(keepends=True)[:5]))
        assert place.findings(trail.head.link) == ["the end is missing: records 6 to 10 are not there"]
        again = place.open()
        record(again)
        assert place.findings(again.head.link) == ["records 6 to 10 are missing"]

    trio.run(main)


@pytest.mark.parametrize("damage", [b"", b"\0" * 5000, b"x\n" * 30])
def test_a_damaged_file_does_not_stop_the_trail(place: Place, damage: bytes) -> None:
    record(place.open())
    files(place.directory)[0].write_bytes(damage)
    trail = place.open()
    record(trail)
    record(trail)
    assert len(place.findings(trail.head.link)) >= (1 if damage else 0)
    assert len(files(place.directory)) == 2


async def synced(trail: AuditTrail) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trail.run)
        await until(lambda: trail.synced == trail.head, 20)
        nursery.cancel_scope.cancel()


def test_the_cluster_is_told_of_records_that_are_on_disk_only(place: Place) -> None:
    async def main() -> None:
        trail = place.open()
        record(trail)
        await trail.publish()
        assert place.heads.read() is None
        await synced(trail)
        record(trail)
        await trail.publish()
        known = place.heads.read()
        assert known is not None
        assert known.link.record == 2 == trail.head.link.record - 1

    trio.run(main)


def test_who_is_refused_cannot_fill_the_trail(place: Place) -> None:
    trail = place.open(file_bytes=4 << 20)
    for _ in range(3_000):
        record(trail, uid=1000, result="AccessDenied")
    record(trail, uid=0)
    assert [one.get("left_out") for one in place.records()[-2:]] == [None, 2_000]
    for _ in range(30):
        place.clock.advance_ms(1_000)
        for _ in range(100):
            record(trail)  # nobody, by network
    record(trail, token="accessor")
    assert len(place.records()) == 1 + 1_000 + 1 + 300 + 1
    assert place.findings(trail.head.link) == []


def test_a_file_that_somebody_replaces_is_left_and_that_is_logged(
    place: Place, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        trail = place.open()
        record(trail)
        file = files(place.directory)[0]
        file.with_suffix(".new").write_bytes(file.read_bytes())
        file.with_suffix(".new").rename(file)
        record(trail)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trail.run)
            await until(lambda: "replaced" in caplog.text, 20)
            nursery.cancel_scope.cancel()
        record(trail)
        assert place.findings(trail.head.link) == ["record 3 is missing"]

    trio.run(main)


# --- a full disk ---


@pytest.fixture
def small(tmp_path: Path) -> Iterator[Path]:
    """A disk of 2 MiB."""
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=2m", "tmpfs", tmp_path], check=True)
    yield tmp_path
    subprocess.run(["umount", "-l", tmp_path], check=True)


@pytest.mark.mount
def test_a_trail_of_acts_leaves_a_scarce_disk_to_the_secrets_and_counts_what_it_loses(small: Path) -> None:
    place, act = Place(small / "audit/admin"), AuditRecord("update", "cluster", uid=0)
    trail = place.open(name="admin")
    (small / "other").write_bytes(bytes(os.statvfs(small).f_bavail * os.statvfs(small).f_frsize))
    trail.offer(act)
    assert "left out: its disk is full" in trail.losses()[0].cause
    (small / "other").unlink()
    trail.offer(act)
    assert (place.records()[-1]["left_out"], trail.losses()) == (1, [])
    for _ in range(1000):
        trail.offer(act)
    assert (len(files(place.directory)), place.findings(trail.head.link)) == (2, [])


@pytest.mark.mount
def test_a_full_disk_is_announced_then_refuses_before_anything_is_done_and_recovers(small: Path) -> None:
    place = Place(small / "audit")
    trail = place.open()
    record(trail)
    assert trail.problem() is None
    other = small / "other"
    other.write_bytes(bytes(1500 * KIB))
    problem = trail.problem()
    assert problem is not None
    assert "nearly full" in problem.cause
    record(trail)  # there is room in this file
    count = 0
    with pytest.raises(errors.NoSpace, match="disk is full") as refused:  # noqa: PT012 – the last one of many
        while True:
            trail.check_room()
            trail.write(AuditRecord("read", "hmac-sha256:00"))
            count += 1
    assert str(place.directory) in str(refused.value)
    assert count > 50
    assert "is full" in trail.problem().cause  # type: ignore[union-attr]
    other.unlink()
    record(trail)
    assert trail.problem() is None
    assert place.findings(trail.head.link) == []


# --- names of commands ---


class Named:
    """A process that calls itself each of the names in turn."""

    def __init__(self, *names: bytes) -> None:
        octal = ["".join(f"\\{byte:03o}" for byte in name) for name in names]
        script = "".join(f"read x; printf '{name}' >/proc/$$/comm; echo\n" for name in octal) + "read x"
        self.process = subprocess.Popen(
            ["/bin/sh", "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        self.pid = self.process.pid

    def next(self) -> None:
        """It has the next name when this returns; behind the last one it has ended."""
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        self.process.stdin.write(b"\n")
        self.process.stdin.flush()
        if not self.process.stdout.readline():
            self.process.communicate()


@pytest.mark.parametrize(
    ("name", "shown"),
    [(b'a"}\n{"uid":0', 'a"}\n{"uid":0'), (b"\x1b[2Jx\x7f", "\x1b[2Jx\x7f"), (b"\xff\xfe", "\\xff\\xfe"),
     ("käse".encode(), "käse"), (b"\\", "\\")],
)  # fmt: skip
def test_a_process_may_call_itself_what_it_likes(place: Place, name: bytes, shown: str) -> None:
    process = Named(name)
    process.next()
    trail = place.open()
    record(trail, pid=process.pid)
    process.next()
    assert place.records()[1]["command"] == shown
    raw = files(place.directory)[0].read_bytes()
    assert raw.count(b"\n") == 2
    assert raw.replace(b"\n", b"").isascii()
    assert not any(byte < 32 or byte == 127 for byte in raw.replace(b"\n", b""))


def test_a_process_that_changes_its_name_or_ends_is_named_as_it_is_now(place: Place) -> None:
    process, trail = Named(b"before", b"after"), place.open()
    for _ in range(3):
        process.next()
        record(trail, pid=process.pid)
    assert [one["command"] for one in place.records()[1:]] == ["before", "after", ""]


@pytest.mark.parametrize("error", [errors.NoSpace, errors.Unavailable])
def test_a_torn_record_is_refused_and_leaves_the_chain_whole(place: Place, error: type[Exception]) -> None:
    trail, write = place.open(), os.write
    record(trail, "before")

    def tear(descriptor: int, line: bytes) -> int:
        if b'"path":"torn"' not in bytes(line):
            return write(descriptor, line)
        count = write(descriptor, line[:20])
        if error is errors.Unavailable:
            raise OSError(errno.EIO, "Input/output error")
        return count

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "write", tear)
        with pytest.raises(error) as refused:
            record(trail, "torn")
    assert trail.place in str(refused.value)
    record(trail, "after")
    assert [one["path"] for one in place.records() if "path" in one] == ["before", "after"]
    assert place.findings(trail.head.link) == []


@in_trio
async def test_a_full_file_is_synced_and_closed_and_the_head_waits_for_a_quorum(
    place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("aspenfs.features.access.service.audit.trail.SYNC_S", 0)
    monkeypatch.setattr("aspenfs.features.access.service.audit.trail.HEAD_S", 3600)
    write = AsyncMock(side_effect=[errors.NoQuorum(), None])
    monkeypatch.setattr(place.heads, "write", write)
    trail = place.open()
    while len(files(place.directory)) < 2:
        record(trail, "a" * 1000)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trail.run)
        await until(lambda: trail.synced == trail.head)
        nursery.cancel_scope.cancel()
    assert not trail._replaced
    for _ in range(3):
        await trail.publish()
    assert [call.args for call in write.await_args_list] == [(trail.head,)] * 2
    os.close(trail._file)


@in_trio
async def test_a_successor_syncs_the_last_records_of_the_previous_daemon(
    place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("aspenfs.features.access.service.audit.trail.SYNC_S", 0)
    record(previous := place.open())
    trail = place.open()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trail.run)
        await until(lambda: trail.synced == previous.head)
        nursery.cancel_scope.cancel()


def replace_os(monkeypatch: pytest.MonkeyPatch, **functions: Any) -> None:
    monkeypatch.setattr(
        "aspenfs.features.access.service.audit.trail.os", SimpleNamespace(**vars(os) | functions)
    )


def test_a_file_whose_first_line_is_cut_short_is_removed(
    place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    trail = place.open()
    replace_os(monkeypatch, write=lambda descriptor, line: os.write(descriptor, line[:9]))
    with pytest.raises(errors.NoSpace):
        trail.check_room()
    assert not files(place.directory)
    monkeypatch.undo()
    record(trail)
    assert place.findings(trail.head.link) == []


@in_trio
async def test_a_node_starts_with_a_trail_that_it_cannot_write(
    place: Place, caplog: pytest.LogCaptureFixture
) -> None:
    (place.directory / f"{1:016d}.jsonl").mkdir(parents=True)
    trail = place.open()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trail.run)
        await wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert "no secret is read or written: Is a directory" in caplog.text
    with pytest.raises(errors.Unavailable):
        trail.check_room()


def test_an_access_is_recorded_if_the_name_of_its_command_cannot_be_read(
    place: Place,
) -> None:
    with subprocess.Popen(["true"]) as ended:
        ended.wait()
    record(place.open(), uid=0, pid=ended.pid)
    assert place.records()[-1]["command"] == ""
