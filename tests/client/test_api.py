"""`aspenfs.client.Client` against a real control server that restarts and loses answers."""

import contextlib
import os
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

import pytest

from aspenfs import errors
from aspenfs.client import Client, If, Op, connection, locks
from aspenfs.state_machine.levels import LOWEST_SERVED
from aspenfs.state_machine.memory_store import MemoryStore
from tests.support.control.controlled import Daemon, short_directory
from tests.support.waiting import DEADLINE_S


class Troubled(MemoryStore):
    """Applies each transaction, and then loses as many answers as `losses` says."""

    losses = 0

    async def txn(self, *arguments, **options):
        result = await super().txn(*arguments, **options)
        if self.losses:
            self.losses -= 1
            raise errors.NoQuorum("no leader")
        return result

    async def lease_keepalive(self, lease):
        self.renewed.release()
        return await super().lease_keepalive(lease)


@pytest.fixture
def daemon(monkeypatch):
    monkeypatch.setattr(connection, "_RETRY_SECONDS", 0.01)
    with short_directory() as directory, Daemon(directory / "ctl.sock", store=Troubled) as daemon:
        daemon.store.renewed = threading.Semaphore(0)
        yield daemon


@pytest.fixture
def aspen(daemon):
    with Client(daemon.path.parent) as client:
        yield client


def revoke(daemon, lease):
    with connection.ControlClient(str(daemon.path)) as other:
        other.call("lease.revoke", lease=lease)


@pytest.mark.parametrize(("umask", "mode"), [(0o022, 0o644), (0o027, 0o640), (0o077, 0o600)])
def test_a_new_key_follows_the_present_umask(daemon, aspen, umask, mode):
    former = os.umask(umask)
    try:
        with patch.object(os, "umask", side_effect=AssertionError("other threads would get that umask")):
            aspen.put("new", "value")
    finally:
        os.umask(former)
    assert daemon.store.get(b"k/new").attributes.get("mode", 0o644) == mode


def test_it_imports_neither_click_nor_trio_and_the_command_imports_little_of_it():
    script = """if True:
        import sys, aspenfs.client.connection
        print([name for name in sys.modules if name.startswith("aspenfs.client.")])
        from aspenfs.client import *
        print({"click", "trio", "lmdb", "aspenfs.features"} & set(sys.modules))"""
    output = subprocess.check_output([sys.executable, "-c", script], text=True)
    assert output == "['aspenfs.client.connection']\nset()\n"


def test_a_transaction_returns_a_large_result_and_compares_a_prefix(daemon, aspen):
    engine = daemon.store.engine
    engine.submit(engine.level_command(LOWEST_SERVED))  # no request is running yet
    revision = aspen.put("large/a", bytes(70_000))
    done = aspen.txn([If.absent("large/a")], [Op.put("large/a", "")], [Op.get("large/a")])
    assert done.results[0].records[0].value == bytes(70_000)
    unchanged = [If.mod_revision("large/", "<", revision + 1, prefix=True)]
    assert [aspen.txn(unchanged, [Op.put("large/b", "")]).succeeded for _ in range(2)] == [True, False]


def test_each_compare_and_operation_means_what_it_says(aspen):
    revision = aspen.put("é/a", "1")
    holding = [If.exists("é/a"), If.absent("b"), If.empty("b"), If.value("é/a", "<", "2")]
    holding += [If.version("é/a", "=", 1), If.create_revision("é/a", "=", revision)]
    done = aspen.txn(holding, [Op.append("é/a", "2"), Op.put("é/b", ""), Op.ls("é/", limit=1)])
    assert [one.value for one in done.results[2].records] == [b"12"]
    done = aspen.txn([If.empty("é")], [], [Op.delete_prefix("é/b")])
    assert (done.succeeded, done.results[0].key_count) == (False, 1)
    assert (aspen.delete("é/a"), aspen.delete("é/a")) == (True, False)
    with pytest.raises(errors.InvalidArgument):
        aspen.delete_prefix("")


def test_a_write_whose_answers_are_lost_is_applied_once_or_reported(daemon, aspen):
    daemon.store.losses = 2
    assert aspen.txn([], [Op.append("log", "a")]).succeeded
    daemon.store.losses = 1_000_000
    with patch.object(connection, "time", wraps=time, CLOCK_BOOTTIME=time.CLOCK_BOOTTIME) as clock:
        clock.monotonic = lambda: 10 * (1_000_000 - daemon.store.losses)  # only a lost answer takes time
        with Client(daemon.path.parent, timeout_s=55) as other, pytest.raises(errors.OutcomeUnknown):
            other.txn([], [Op.append("log", "b")])
        assert clock.monotonic() == 60
    assert aspen.get("log") == b"ab"


def test_a_client_without_a_daemon_fails_at_once_and_works_later(daemon, aspen):
    daemon.stop()
    for request in (lambda: aspen.put("a", ""), lambda: aspen.lock("a"), lambda: aspen.lease(5), aspen.watch):
        with pytest.raises(errors.Unreachable):
            request()
    daemon.start()
    assert aspen.put("a", "")


def test_a_watch_loses_and_repeats_nothing_over_a_restart(daemon, aspen):
    changes, values = aspen.watch("a", exact=True), aspen.follow("a")
    assert next(values) == {}
    revisions = [aspen.put("a", "1")]
    assert (next(changes)[0], next(values)) == (revisions[0], {b"a": b"1"})
    daemon.stop()
    daemon.start()
    aspen.put("ab", "2")
    revisions += [aspen.put("a", "3"), aspen.txn([], [Op.delete("a")]).revision]
    assert [next(changes)[0], next(changes)[0]] == revisions[1:]
    assert [next(values) for _ in range(3)][-1] == {b"ab": b"2"}
    changes.close()
    values.close()


def test_closing_ends_the_loop_of_another_thread(aspen):
    changes = aspen.watch()
    reader = threading.Thread(target=list, args=[changes], daemon=True)
    reader.start()
    aspen.close()
    reader.join(DEADLINE_S)
    assert not reader.is_alive()
    assert list(aspen.follow("")) == []


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_threads_and_forks_share_a_client_and_lose_no_write(aspen):
    def append(_=None):
        aspen.txn([], [Op.append("log", "x")])

    append()
    if not (child := os.fork()):
        try:
            append()
        finally:
            os._exit(0)
    os.waitpid(child, 0)
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(append, range(20)))
    assert aspen.get("log") == b"x" * 22


def test_a_lease_is_renewed_after_a_restart_and_its_loss_is_reported(daemon, aspen):
    lease = aspen.lease(60)
    lease.revoke()
    assert not lease.wait_lost()
    lease = aspen.lease(1)
    daemon.stop()
    daemon.store.renewed = threading.Semaphore(0)
    daemon.start()
    assert daemon.store.renewed.acquire(timeout=DEADLINE_S)
    with contextlib.suppress(errors.LeaseNotFound):  # on a slow machine it has expired
        revoke(daemon, lease.id)
    assert lease.wait_lost(DEADLINE_S)
    with pytest.raises(errors.LeaseNotFound), lease:
        pass


def test_a_lock_excludes_others_over_a_restart_until_it_is_taken_away(daemon, aspen):
    lock = aspen.lock("a", ttl_s=600)
    daemon.stop()
    daemon.start()
    with pytest.raises(errors.WouldBlock, match=f"held by b'pid {os.getpid()}"):
        aspen.lock("a", timeout_s=0)
    (claim,) = aspen.ls("locks/")  # the second has left the queue
    lock.check()
    revoke(daemon, claim.lease)
    assert lock.wait_lost(DEADLINE_S)
    assert not aspen.txn([lock.fence], []).succeeded
    with pytest.raises(errors.LockLost, match="deleted"), lock:
        pass
    with aspen.lock("a") as later:
        assert later.token > lock.token
    with pytest.raises(errors.LockLost, match="released"):
        later.check()


def test_a_lock_that_was_not_renewed_in_time_stays_lost(aspen, monkeypatch):
    lock, now_s = aspen.lock("a", ttl_s=600), locks.now_s
    with monkeypatch.context() as later:
        later.setattr(locks, "now_s", lambda: now_s() + 500)
        assert lock.wait_lost(0)
    with pytest.raises(errors.LockLost, match="renewed in time"), lock:
        pass


@pytest.mark.parametrize("arguments", [{"name": "a//b"}, {"name": "a", "ttl_s": 1}])
def test_a_bad_name_or_ttl_of_a_lock_is_refused(aspen, arguments):
    with pytest.raises(errors.InvalidArgument):
        aspen.lock(**arguments)
