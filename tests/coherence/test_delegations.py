"""Taking inodes, working ahead of the log, and giving up, counted in log entries and requests."""

from functools import partial

import pytest
import trio

from aspenfs import errors, limits
from aspenfs.chunks.core.rows import CHUNK_PREFIX
from aspenfs.features.files.core import layout
from aspenfs.features.files.core.delegations import grants
from aspenfs.features.files.core.delegations import ids as marks
from aspenfs.features.files.core.delegations.recalls import COMMIT, RECALL
from aspenfs.state_machine.types import add, merge, patch, put
from aspenfs.vfs.locks.table import Lock
from tests.coherence.holding import QUIET_S, workers
from tests.support.coherence.hosts import Hosts, run, together

IDLE_S = (limits.GRANT_IDLE_MS + limits.GRANT_RENEW_MS) / 1000


def test_only_what_a_nowsync_host_holds_keeps_an_open_from_the_tap() -> None:
    async def test(hosts: Hosts) -> None:
        a, b, d = await workers(hosts)
        held, inner = await a.create(d, b"held"), await a.mkdir(b"inner", d)
        await a.publish()
        own = await b.create(layout.ROOT, b"own")
        await b.publish()
        assert b.tree.may_change_ahead(held, list)
        assert not b.tree.may_change_ahead(own, lambda: [(layout.ROOT, b"own", own)])
        assert b.tree.may_change_ahead(own, lambda: [(inner, b"link", own), (d, b"inner", inner)])

    run(test)


def test_work_in_a_held_directory_does_not_wait_for_the_log() -> None:
    async def test(hosts: Hosts) -> None:
        a, b, d = await workers(hosts)
        entries = len(hosts.log)
        below = await a.mkdir(b"below", d)
        file = await a.create(below, b"f", b"x" * 20_000)
        await a.rename(below, b"f", d, b"g")
        await a.names.link(file, d, b"h")
        await a.tree.attributes.change(file, {"mode": 0o4700})
        await a.tree.attributes.drop_privileges(file, set_ids=True)
        await a.tree.attributes.set(file, b"user.a", b"1")
        assert await a.tree.attributes.write_atimes({file: 1 << 62})
        await a.names.unlink(d, b"g")
        await a.names.rmdir(d, b"below")
        assert len(hosts.log) == entries
        assert [a.delegations.is_under_way(ino) for ino in (d, file, layout.ROOT)] == [True, True, False]
        assert await b.listing(d) == [b"h"]
        assert b.volume.inode(file) == a.volume.inode(file)
        assert not a.delegations.is_under_way(file)
        assert a.holds(file)

    run(test)


def test_a_change_that_is_not_covered_comes_behind_accepted_work() -> None:
    async def test(hosts: Hosts) -> None:
        a, _, d = await workers(hosts)
        one, two = await a.mkdir(b"one", d), await a.mkdir(b"two", d)
        await a.mkdir(b"replaced", two)
        await a.publish()
        unrelated = await a.mkdir(b"unrelated")
        await a.rename(d, b"one", two, b"replaced")
        assert not a.delegations.is_under_way(unrelated)
        assert a.volume.inode(one).parent == two

    run(test)


def test_nothing_is_accepted_on_an_inode_that_a_proposal_in_doubt_may_change() -> None:
    async def test(hosts: Hosts) -> None:
        a, _, d = await workers(hosts)
        await a.mkdir(b"moved")
        await a.publish()
        a.store.cut, a.store.belated = True, []
        with trio.move_on_after(0.01):
            await a.rename(layout.ROOT, b"moved", d, b"name")
        a.store.cut = False

        async def arrive() -> None:
            a.store.go_on()

        hosts.nursery.start_soon(arrive)
        with pytest.raises(errors.AlreadyExists):
            await a.create(d, b"name")
        assert a.delegations.is_under_way(await a.create(d, b"next"))

    run(test)


def test_a_change_fails_if_its_directory_was_taken_unseen() -> None:
    async def test(hosts: Hosts) -> None:
        a, b, d = await workers(hosts, "wsync")
        await a.delegations.release(a.delegations.own.current, [d])
        await a.publish()
        file = await b.create(layout.ROOT, b"f")
        b.store.paused = True
        await a.create(d, b"takes")
        await a.create(d, b"name")

        async def catch_up() -> None:
            await trio.sleep(0.005)
            b.store.go_on()

        linked, _ = await together(partial(b.names.link, file, d, b"name"), catch_up)
        assert isinstance(linked, errors.AlreadyExists)

    run(test)


def test_a_change_fails_if_its_inode_was_created_unseen() -> None:
    async def test(hosts: Hosts) -> None:
        a, b, d = await workers(hosts, "wsync")
        b.store.delay = lambda: 0.1
        key = layout.inode_key(await a.create(d, b"f"))
        await a.delegations.wait_committed()
        assert not (await b.volume.txn([], [merge(key, patch(layout.UID, layout.U32(7)))])).succeeded

    run(test)


def test_a_change_of_the_root_leaves_the_holder_its_subtree() -> None:
    async def test(hosts: Hosts) -> None:
        a, b, d = await workers(hosts)
        assert a.holds(layout.ROOT)
        own = await b.mkdir(b"other")
        await b.publish()
        assert (a.holds(layout.ROOT), a.holds(d), b.holds(own)) == (False, True, True)

    run(test)


def test_two_hosts_in_one_directory_pay_two_commits_a_file() -> None:
    async def test(hosts: Hosts) -> None:
        a, b, d = await workers(hosts, "wsync")
        entries = len(hosts.log)
        for n in range(60):
            worker = (a, b)[n % 2]
            file = await worker.create(d, b"%d" % n, b"one")
            await worker.append(file, b"two")
            await worker.publish()
        assert len(hosts.log) - entries <= 2 * 60 + 2
        assert a.sent[RECALL] + b.sent[RECALL] == 1
        await trio.sleep(QUIET_S)
        await b.create(d, b"later")
        assert b.holds(d)

    run(test)


def test_the_consumer_of_a_spool_does_not_recall_each_file() -> None:
    async def test(hosts: Hosts) -> None:
        a, b, d = await workers(hosts, "wsync")
        for _ in range(60):
            await a.create(d, b"new", b"job")
            await a.rename(d, b"new", d, b"ready")
            await a.publish()
            await b.names.unlink(d, b"ready")
            await trio.sleep(0.02)
        assert b.sent[RECALL] == limits.GRANT_RECALLS_MAX
        large = await a.create(d, b"large")
        for _ in range(5):
            await a.append(large, b"more")
        assert a.holds(large)

    run(test)


@pytest.mark.parametrize("files_each", [5, 150])
def test_an_old_tree_is_removed_in_few_commits(files_each: int) -> None:
    async def test(hosts: Hosts) -> None:
        a, _, d = await workers(hosts)
        tree = {b"%d" % n: await a.mkdir(b"%d" % n, d) for n in range(300 // files_each)}
        for directory in tree.values():
            for n in range(files_each):
                await a.create(directory, b"%d" % n)
        await trio.sleep(IDLE_S)
        assert not a.holds(d)
        assert a.delegations.figures()["delegations_held"] == 0
        assert len(list(hosts.rows(layout.GRANT_PREFIX))) == 2  # the unused current one of each host
        entries = len(hosts.log)
        for name, directory in sorted(tree.items()):
            for each in await a.listing(directory):
                await a.tree.unlink(directory, each)
            await a.names.rmdir(d, name)
        assert len(hosts.log) - entries < 40
        await trio.sleep(8)
        assert a.volume.inode_count() == 2

    run(test)


def test_an_orphan_may_be_opened_and_is_not_deleted_before_its_unlink_is_committed() -> None:
    async def test(hosts: Hosts) -> None:
        a, d = await workers(hosts, count=1)
        file = await a.create(d, b"f")
        await a.names.unlink(d, b"f")
        a.tree.orphans.removed(file)
        a.tree.orphans.state_replaced()
        assert a.tree.orphans.may_open(file)
        assert await a.tree.reap() == 0
        assert a.delegations.is_under_way(file)
        await trio.sleep(3)
        assert a.volume.inode_count() == 2

    run(test)


def test_the_next_block_of_ids_is_there_in_time() -> None:
    async def test(hosts: Hosts) -> None:
        a, _ = await workers(hosts, count=1)
        ids = {await a.volume.new_id() for _ in range(limits.INODE_BLOCK // 2)}
        await trio.sleep(0.1)
        a.store.cut = True
        ids |= {await a.volume.new_id() for _ in range(limits.INODE_BLOCK)}
        assert len(ids) == limits.INODE_BLOCK * 3 // 2

    run(test)


def test_refusals_do_not_miss_the_finished_work_of_a_nowsync_holder() -> None:
    async def test(hosts: Hosts) -> None:
        a, b, d = await workers(hosts)
        one, two, three, four = [await a.mkdir(b"%d" % n, d) for n in range(4)]
        file = await a.create(d, b"file")
        await a.create(two, b"f")
        await a.create(three, b"f")
        await b.create(d, b"recalls")
        await a.create(one, b"f")
        await b.names.unlink(one, b"f")  # not ENOENT
        await a.names.unlink(two, b"f")
        await b.create(two, b"f")  # not EEXIST
        await a.names.unlink(three, b"f")
        await b.names.rmdir(d, b"2")  # not ENOTEMPTY
        await a.create(four, b"f")
        await b.rename(four, b"f", d, b"f")
        await a.tree.attributes.set(file, b"user.a", b"")
        await b.tree.attributes.remove(file, b"user.a")  # not ENODATA

    run(test)


def test_a_wsync_holder_is_asked_only_on_demand() -> None:
    async def test(hosts: Hosts) -> None:
        a, b, d = await workers(hosts, "wsync")
        await a.create(d, b"open")
        assert await b.listing(d) == []
        await b.delegations.barrier((d,), every_holder=True)
        assert await b.listing(d) == [b"open"]
        assert b.sent == {COMMIT: 1}

    run(test)


@pytest.mark.parametrize("is_busy", [False, True])
def test_a_nowsync_holder_gives_up_what_others_keep_reading(is_busy: bool) -> None:
    async def test(hosts: Hosts) -> None:
        a, b, d = await workers(hosts)
        for n in range(3 * limits.GRANT_READS_MAX):
            await b.listing(layout.ROOT)
            if is_busy:
                await a.create(d, b"%d" % n)
        assert b.sent[COMMIT] < 2 * limits.GRANT_READS_MAX
        assert a.holds(d) == is_busy

    run(test)


def test_a_copy_of_a_chunk_that_this_node_lacks_waits_for_its_commit() -> None:
    async def test(hosts: Hosts) -> None:
        a, d = await workers(hosts, count=1)
        data = b"x" * 20_000
        await a.create(d, b"source", data)
        copy, digest = await a.create(d, b"copy"), hosts.chunk_store.put(data)
        await a.publish()
        hosts.chunk_store.delete([digest])
        extent = layout.pack_extent(layout.Extent(0, 1, None, 0, digest))
        sizes = merge(layout.inode_key(copy), patch(layout.SIZE, layout.I64(1) * 2))
        count = merge(CHUNK_PREFIX + digest, add(0, 1))
        await a.volume.txn([], [put(layout.extent_key(copy, 0), extent), sizes, count])
        assert not a.delegations.is_under_way(copy)
        hosts.chunk_store.put(data)

    run(test)


def test_the_check_finds_and_mends_stray_grants_and_marks() -> None:
    async def test(hosts: Hosts) -> None:
        a, d = await workers(hosts, count=1)
        a.host.rounds = False
        stray = [put(layout.grant_key(7), grants.ROW.pack(9, False, False)), put(layout.grant_key(8), b"?")]
        await a.store.txn([], [*stray, marks.write(d, 1 << 40)], origin=a.volume)
        problems = hosts.problems()
        assert sorted(problem.where for problem in problems) == ["grant 7", "grant 8", f"inode {d}"]
        for problem in problems:
            await a.store.txn([], problem.mend)

    run(test)


def test_a_host_that_takes_over_does_not_wait_for_the_quiet_time() -> None:
    async def test(hosts: Hosts) -> None:
        a, b, d = await workers(hosts)
        file = await a.create(d, b"f", b"a")
        await a.publish()
        entries = len(hosts.log)
        for _ in range(50):
            await b.append(file, b"b")
        for n in range(50):
            await b.create(d, b"%d" % n)
        assert len(hosts.log) - entries < 30

    run(test)


@pytest.mark.parametrize("is_cut_off", [False, True])
def test_writes_under_a_lock_are_accepted_and_fenced(is_cut_off: bool) -> None:
    async def test(hosts: Hosts) -> None:
        a, b, d = await workers(hosts, "wsync")
        file, lock = await a.create(d, b"db"), Lock(0, 1, True, True, 0, 1 << 62, 1, 1, 0)
        await a.tree.lock(file, lock, waits=False)
        assert not a.delegations.is_under_way(file)
        await a.append(file, b"page")
        assert a.delegations.is_under_way(file)
        if is_cut_off:
            a.store.cut = True
        else:
            await a.tree.unlock(file, lock)
            assert not a.delegations.is_under_way(file)
        await b.tree.lock(file, lock, waits=True)
        a.store.go_on()
        await trio.sleep(15)
        assert await b.read(file) == (b"" if is_cut_off else b"page")
        assert [type(loss.error) for loss in a.losses] == [errors.LockLost] * is_cut_off

    run(test)


def test_a_backup_has_the_work_of_each_nowsync_holder_that_answers() -> None:
    async def test(hosts: Hosts) -> None:
        a, b, c, d = await workers(hosts, count=3)
        file = await a.create(d, b"f")
        c.store.cut = True
        await b.delegations.ask_all()
        assert b.volume.inode(file) == a.volume.inode(file)
        assert b.delegations.recalls.revocations == 0

    run(test)


def test_a_holder_without_a_read_lease_pays_a_barrier_and_no_commit() -> None:
    async def test(hosts: Hosts) -> None:
        a, d = await workers(hosts, count=1)
        a.store.is_current = lambda inodes: False
        assert a.delegations.is_under_way(await a.create(d, b"f"))
        a.store.cut = True
        with pytest.raises(errors.NoQuorum):
            await a.create(d, b"g")

    run(test)


def test_an_open_orphan_in_the_middle_of_a_removed_tree_stays_and_delays_no_other() -> None:
    async def test(hosts: Hosts) -> None:
        a, b, d = await workers(hosts)
        files = [await a.create(d, b"%d" % n, b"data") for n in range(100)]
        await a.publish()
        await b.host.mounted.open(b"d/5")
        for n in range(100):
            await a.tree.unlink(d, b"%d" % n)
        await trio.sleep(4)
        assert a.volume.inode_count() == 3
        assert await b.read(files[5]) == b"data"

    run(test)


def test_cutting_a_chunk_that_this_node_lacks_waits_for_its_commit() -> None:
    async def test(hosts: Hosts) -> None:
        a, d = await workers(hosts, count=1)
        data = b"x" * 20_000
        ino = await a.create(d, b"f", data)
        await a.publish()
        hosts.chunk_store.delete([hosts.chunk_store.put(data)])
        await a.tree.content.truncate(ino, 10_000)
        assert not a.delegations.is_under_way(ino)
        hosts.chunk_store.put(data)

    run(test)


def test_without_room_on_a_majority_only_changes_with_chunks_wait_for_their_commit() -> None:
    async def test(hosts: Hosts) -> None:
        a, d = await workers(hosts, count=1)
        a.volume.chunks.replicas.poll_room = lambda: False
        large, small = await a.create(d, b"large", b"x" * 20_000), await a.create(d, b"small", b"x")
        assert [a.delegations.is_under_way(ino) for ino in (large, small)] == [False, True]

    run(test)
