"""Which items a directory gets back. `tests/mount/files/test_quotas_and_trash.py` has real programs."""

import os
import struct
import sys

import pytest
import trio

from aspenfs import errors
from aspenfs.features.client_mounts.service.member.permissions import ExportUser
from aspenfs.features.files.core import layout
from aspenfs.features.files.core.trash import manager, steps
from aspenfs.features.files.core.trash import rows as trash_rows
from aspenfs.fuse.extra_requests import RawCaller
from aspenfs.host.local_user import GROUP_OBJ, OTHER, USER_OBJ
from aspenfs.state_machine.types import put
from aspenfs.vfs import acl
from tests.support.coherence.hosts import Hosts, run
from tests.support.files.administration import HOUR_MS, Admin, admins, alone_and_in_a_cluster

_BEYOND_PID_MAX = 1 << 23
_VALUE_OF_0_2_0 = struct.Struct("<q?Q")


class Program:
    """A process that /proc does not show."""

    def __init__(self, a: Admin, number: int) -> None:
        self._a, self._caller = a, RawCaller(0, 0, _BEYOND_PID_MAX + number, 0)

    async def make(self, *paths: bytes) -> None:
        for path in paths:
            await trio.sleep(0.01)
            place = await self._a.place(path.rstrip(b"/"))
            if path.endswith(b"/"):
                await self._a.files.mkdir(*place, 0o755, self._caller)
            else:
                await (await self._a.files.create(*place, 0o644, os.O_WRONLY, self._caller))[1].release()

    async def remove(self, *paths: bytes) -> None:
        for path in paths:
            await trio.sleep(0.01)
            remove = self._a.files.rmdir_by if path.endswith(b"/") else self._a.files.unlink_by
            await remove(*await self._a.place(path.rstrip(b"/")), self._caller)

    async def use(self, *paths: bytes) -> None:
        for path in paths:
            await self.make(path)
            await self.remove(path)


class Command(Program):
    """An `rm`, as a client reports it."""

    def __init__(self, a: Admin, number: int) -> None:
        self._a, self._caller = a, ExportUser(0, 0, remover=(number, True, False))


async def _programs(a: Admin, *paths: bytes) -> list[Program]:
    """The first one has made p/ and the paths."""
    await a.call("trash.keep", retention_ms=HOUR_MS)
    programs = [Program(a, number) for number in range(4)]
    await programs[0].make(b"p/", *paths)
    return programs


async def _restored(a: Admin, path: bytes = b"p", **params: object) -> list[bytes]:
    """The names that a restore reports, after a dry run that reports the same and changes nothing."""
    before = a.walk()
    planned = await a.restore(path, names=True, dry_run=True, **params), a.items
    assert a.walk() == before
    assert (await a.restore(path, names=True, **params), a.items) == planned
    names = sorted(item["path"].removeprefix(b"files/") for item in a.items if "reason" not in item)
    assert names == sorted(a.walk().keys() - before.keys())
    return names


@alone_and_in_a_cluster
async def test_removals_come_back_one_by_one_and_journals_only_by_their_own_path(a: Admin) -> None:
    app, first, second, script = await _programs(a, b"p/a", b"p/b", b"p/c", b"p/db", b"p/job.lock")
    await app.use(b"p/db-journal")
    await first.remove(b"p/a")
    await second.remove(b"p/b")
    await app.use(b"p/db-journal")
    await second.remove(b"p/c")
    await app.use(b"p/db-journal", b"p/tmp123")
    await script.remove(b"p/job.lock")
    assert await _restored(a) == [b"p/b", b"p/c"]
    assert await _restored(a) == [b"p/a"]
    assert await _restored(a) == [b"p/tmp123"]
    with pytest.raises(errors.NotFound, match="give its own path"):
        await a.restore(b"p")
    assert await _restored(a, since_ms=HOUR_MS) == [b"p/job.lock"]
    assert await _restored(a, b"p/db-journal") == [b"p/db-journal"]


@alone_and_in_a_cluster
async def test_a_program_that_removes_its_own_tree_gets_it_back_without_its_work_files(a: Admin) -> None:
    app, *_ = await _programs(a, b"p/db", b"p/Cargo.lock")
    await app.use(b"p/scratch")
    await app.make(b"p/db-wal", b"p/notes")
    await app.use(b"p/busy/", b"p/busy/", b"p/busy/", b"p/index.lock")
    await app.remove(b"p/db-wal", b"p/Cargo.lock", b"p/db", b"p/notes", b"p/")
    assert await _restored(a) == [b"p", b"p/Cargo.lock", b"p/db", b"p/db-wal", b"p/notes"]


@alone_and_in_a_cluster
async def test_a_journal_that_a_removal_took_comes_back_with_its_database(a: Admin) -> None:
    _, earlier, rm, _ = await _programs(a, b"p/old", b"p/db", b"p/db-journal")
    await earlier.remove(b"p/old")
    await rm.remove(b"p/db-journal", b"p/db", b"p/")
    assert await _restored(a, to=b"files/q") == [b"q", b"q/db", b"q/db-journal"]


@alone_and_in_a_cluster
async def test_a_directory_that_commands_emptied_comes_back_without_finished_jobs(a: Admin) -> None:
    _, worker, *_ = await _programs(a, b"p/a", b"p/job", b"p/job.lock")
    rm, script, rmdir = (Command(a, number) for number in (4, 5, 6))
    await worker.remove(b"p/job")
    await rm.remove(b"p/a")
    await script.remove(b"p/job.lock")
    await rmdir.remove(b"p/")
    assert await _restored(a) == [b"p", b"p/a"]
    assert await _restored(a) == [b"p/job"]


def test_one_process_id_on_two_hosts_is_two_removers_unless_they_remove_a_tree_together() -> None:
    async def test(hosts: Hosts) -> None:
        a, b = await admins(hosts, "wsync")
        _, here, *_ = await _programs(a, b"p/a", b"p/b", b"p/c", b"p/d")
        there = Program(b, 1)
        await here.remove(b"p/a")
        await there.remove(b"p/b")
        await a.store.barrier()
        assert await _restored(a) == [b"p/b"]
        await b.store.barrier()
        for program, path in ((there, b"p/b"), (here, b"p/c"), (there, b"p/d"), (here, b"p/")):
            await program.remove(path)
        assert await _restored(a) == [b"p", b"p/a", b"p/b", b"p/c", b"p/d"]

    run(test)


@alone_and_in_a_cluster
async def test_the_items_of_release_0_2_0_are_restored(a: Admin) -> None:
    _, rm, *_ = await _programs(a, b"p/a")
    await rm.remove(b"p/a", b"p/")
    await trio.sleep(5)
    for key, row in a.store.range(layout.TRASH_PREFIX, b"f/u"):
        item = trash_rows.unpack(key, row)
        expires_ns, *_ = _VALUE_OF_0_2_0.unpack_from(row.value)
        await a.store.txn([], [put(key, _VALUE_OF_0_2_0.pack(expires_ns, False, 0) + item.directory_row)])
    assert await a.restore(b"p") == (2, 0)
    assert a.items == []  # its command would take each name for a skipped one


@alone_and_in_a_cluster
async def test_unknown_removers_bring_no_journal_to_a_database_that_stayed(a: Admin) -> None:
    removed = (b"p/db-journal", b"p/index.lock", b"p/other", b"p/other-wal")
    await _programs(a, b"p/db", *removed)
    for path in removed:
        await a.unlink(path)
    assert await _restored(a) == [b"p/other", b"p/other-wal"]


@alone_and_in_a_cluster
async def test_what_an_unknown_remover_may_have_deleted_earlier_is_named(a: Admin) -> None:
    app, *_ = await _programs(a, b"p/scratch", b"p/db")
    await a.unlink(b"p/scratch")
    await app.make(b"p/db-journal")
    for path in (b"p/db-journal", b"p/db"):
        await trio.sleep(0.01)
        await a.unlink(path)
    assert await _restored(a) == [b"p/db", b"p/db-journal", b"p/scratch"]
    assert [item["path"] for item in a.items if not item.get("doubtful")] == [b"files/p/db"]


@alone_and_in_a_cluster
async def test_a_consumer_at_work_gets_back_only_the_jobs_that_the_directory_still_had(a: Admin) -> None:
    _, consumer, rm, _ = await _programs(a, b"p/done", b"p/a", b"p/b")
    for program, path in ((consumer, b"p/done"), (rm, b"p/a"), (consumer, b"p/b"), (rm, b"p/")):
        await program.remove(path)
    assert await _restored(a) == [b"p", b"p/a", b"p/b"]


@alone_and_in_a_cluster
async def test_a_dry_run_reports_a_name_in_use(a: Admin) -> None:
    app, rm, *_ = await _programs(a, b"p/a", b"p/b")
    await rm.remove(b"p/a", b"p/b")
    await app.make(b"p/a")
    assert await _restored(a) == [b"p/b"]
    assert {"path": b"files/p/a", "reason": "the name 'a' is in use"} in a.items
    with pytest.raises(errors.InvalidArgument, match="true or false"):
        await a.restore(b"p", dry_run="no")


@alone_and_in_a_cluster
async def test_a_database_and_its_journal_return_together_or_not_at_all(a: Admin) -> None:
    app, rm, other, _ = await _programs(a, b"p/db-wal", b"p/db")
    await rm.remove(b"p/db", b"p/db-wal")
    await app.make(b"p/db")
    assert await _restored(a) == []
    await a.rename(b"p/db", b"p/db-journal")
    assert await _restored(a) == []
    await a.rename(b"p/db-journal", b"elsewhere")
    await a.limit(b"p", inodes=2)
    assert await a.usage() == {b"p": (0, 1)}
    with pytest.raises(errors.QuotaExceeded):
        await a.restore(b"p")
    assert await a.names(b"p") == []
    await a.limit(b"p", inodes=3)
    assert await _restored(a, b"p/db", to=b"files/p/old") == [b"p/old", b"p/old-wal"]
    await other.remove(b"p/old-wal")
    await a.write(b"p/old", b"newer")
    assert await _restored(a, since_ms=HOUR_MS) == []


@alone_and_in_a_cluster
async def test_what_git_has_removed_stays_away_and_head_returns_last(a: Admin) -> None:
    repository = b"p/g/", b"p/g/HEAD", b"p/g/objects/", b"p/g/refs/", b"p/g/refs/kept"
    _, rm, git, later = await _programs(a, b"p/notes", *repository, b"p/g/refs/packed")
    await rm.remove(b"p/notes")
    await git.remove(b"p/g/refs/packed")
    assert await _restored(a) == [b"p/notes"]
    await later.remove(*reversed(repository))
    assert await _restored(a, since_ms=HOUR_MS) == [path.rstrip(b"/") for path in repository]
    assert a.items[-1] == {"path": b"files/p/g/HEAD"}
    assert await _restored(a, b"p/g") == [b"p/g/refs/packed"]
    await later.remove(b"p/g/refs/packed", *reversed(repository), b"p/notes", b"p/")
    await git.make(b"p/", *repository)
    assert b"q/g/refs/kept" in await _restored(a, to=b"files/q")


_GIT = b"p/g/", b"p/g/HEAD", b"p/g/logs/", b"p/g/logs/HEAD", b"p/g/objects/", b"p/g/refs/", b"p/g/packed-refs"


@alone_and_in_a_cluster
async def test_a_git_directory_has_its_name_only_when_it_is_whole(a: Admin) -> None:
    _, *removers = await _programs(a, *_GIT)
    whole = a.walk().keys()
    for rm, path in zip(removers, (b"p", b"p/g"), strict=False):
        await rm.remove(*reversed(_GIT))
        for inodes in range(1, len(whole)):
            await a.limit(b"p", inodes=inodes)
            await a.usage()
            with pytest.raises(errors.QuotaExceeded):
                await a.restore(path)
            assert b"g" not in await a.names(b"p")
        await a.limit(b"p", inodes=len(whole))
        await a.restore(path)
        assert a.walk().keys() == whole


@alone_and_in_a_cluster
async def test_a_git_directory_with_a_skipped_file_does_not_get_its_name(a: Admin) -> None:
    _, rm, *_ = await _programs(a, *_GIT)
    await a.link(b"p/g/packed-refs", b"outside")
    await rm.remove(*reversed(_GIT))
    await a.limit(b"p", inodes=100)
    await a.restore(b"p/g")
    assert await a.names(b"p") == [b".aspen-incomplete-g"]
    await a.call("quota.remove", path=b"files/p")
    await a.restore(b"p/g")
    assert (await a.names(b"p"), await a.exists(b"p/g/packed-refs")) == ([b"g"], True)


@alone_and_in_a_cluster
async def test_nothing_of_a_removed_repository_returns_into_a_newer_one(a: Admin) -> None:
    _, rm, git, _ = await _programs(a, *_GIT)
    await rm.remove(*reversed(_GIT[1:]))
    await git.make(*_GIT[1:-1])
    assert await _restored(a, b"p/g") == []
    assert "newer repository" in a.items[0]["reason"]


@alone_and_in_a_cluster
async def test_a_database_of_an_unknown_remover_returns_with_its_log_but_no_spent_journal(a: Admin) -> None:
    await _programs(a, b"p/db", b"p/db-wal", b"p/db-journal")
    for path in (b"p/db-journal", b"p/db-wal", b"p/db"):
        await trio.sleep(0.01)
        await a.unlink(path)
    assert await _restored(a, b"p/db") == [b"p/db", b"p/db-wal"]


async def _made_anew(a: Admin, old: tuple[bytes, ...], new: tuple[bytes, ...]) -> Program:
    """p/ is removed. The returned program makes it again, and removes a temporary file there."""
    site, *_ = await _programs(a, *old)
    await Command(a, 9).remove(*reversed(old), b"p/")
    await site.make(b"p/", *new)
    await trio.sleep(60)
    await site.use(b"p/part")
    return site


@alone_and_in_a_cluster
async def test_a_directory_that_was_made_anew_gets_the_old_contents_before_later_deletions(a: Admin) -> None:
    await _made_anew(a, (b"p/1/", b"p/1/a", b"p/2/", b"p/2/b", b"p/2/c"), (b"p/2/", b"p/2/c"))
    await a.write(b"p/2/c", b"newer")
    assert await a.restore(b"p", since_ms=30_000, dry_run=True) == (1, 6)
    assert await a.restore(b"p", since_ms=HOUR_MS, dry_run=True) == (4, 1)
    assert await _restored(a) == [b"p/1", b"p/1/a", b"p/2/b"]
    assert await a.read(b"p/2/c") == b"newer"


@alone_and_in_a_cluster
async def test_one_file_returns_into_directories_that_were_made_anew(a: Admin) -> None:
    await _made_anew(a, (b"p/1/", b"p/1/a", b"p/1/b"), (b"p/1/",))
    assert await _restored(a, b"p/1/a") == [b"p/1/a"]
    assert await _restored(a) == [b"p/1/b"]


@alone_and_in_a_cluster
async def test_a_new_directory_with_another_acl_gets_nothing_of_the_old_one(a: Admin) -> None:
    await _made_anew(a, (b"p/a",), ())
    wide = acl.pack([(tag, 7, 0xFFFFFFFF) for tag in (USER_OBJ, GROUP_OBJ, OTHER)])
    await a.files.setxattr((await a.stat(b"p")).ino, acl.DEFAULT, wide)
    assert "another ACL" in (await a.call("trash.restore", path=b"files/p"))["note"]
    with pytest.raises(errors.AlreadyExists, match="another ACL"):
        await a.restore(b"p")
    assert await a.names(b"p") == [b"part"]


@alone_and_in_a_cluster
async def test_a_directory_that_was_moved_into_place_gets_nothing_of_the_old_one(a: Admin) -> None:
    _, rm, *_ = await _programs(a, b"p/a", b"next/")
    await trio.sleep(10)
    await rm.remove(b"p/a", b"p/")
    await a.rename(b"next", b"p")
    with pytest.raises(errors.AlreadyExists, match="moved there"):
        await a.restore(b"p")


@alone_and_in_a_cluster
async def test_no_repository_or_database_is_mixed_in_a_directory_that_was_made_anew(a: Admin) -> None:
    site = await _made_anew(a, (*_GIT, b"p/db", b"p/db-wal", b"p/a"), (*_GIT[:2], b"p/db"))
    assert await _restored(a) == [b"p/a"]
    await site.make(*_GIT[2:-1])
    with pytest.raises(errors.AlreadyExists, match="newer repository"):
        await a.restore(b"p/g/packed-refs")


async def _lines_of_longest_step(a: Admin, path: bytes) -> int:
    """Restores a path, and returns the most lines of the trash's code that have run without a pause."""
    lines = [0]  # of each step

    async def yield_to_loop() -> None:
        lines.append(0)

    def trace(frame, event, argument):
        if os.path.dirname(frame.f_code.co_filename) != os.path.dirname(steps.__file__):
            return None
        lines[-1] += 1
        return trace

    former_trace = sys.gettrace()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(steps, "_ITEMS_A_STEP", 4)
        patch.setattr(manager, "ITEMS_A_STEP", 2)
        patch.setattr(a.files.volume, "yield_to_loop", yield_to_loop)
        sys.settrace(trace)
        try:
            await a.restore(path)
        finally:
            sys.settrace(former_trace)
    return max(lines)


@pytest.mark.parametrize(("removes_directory", "is_known"), [(True, True), (False, False)])
def test_no_step_of_a_restore_grows_with_the_number_of_items(removes_directory: bool, is_known: bool) -> None:
    async def main(hosts: Hosts) -> None:
        a, _ = await admins(hosts, "alone")
        [maker, *_] = await _programs(a)
        longest = []
        for count in (10, 100):
            top = b"p/%d/" % count
            files = [top + b"%d" % number for number in range(count)]
            await maker.make(top, *files)
            before = a.walk().keys()
            if is_known:
                await Command(a, count).remove(*files)
            else:
                for file in files:
                    await a.unlink(file)
            if removes_directory:
                await Command(a, count + 1).remove(top)
            longest.append(await _lines_of_longest_step(a, top.rstrip(b"/")))
            assert a.walk().keys() == before
        assert longest[1] < longest[0] + 100

    run(main)
