# mypy: allow-untyped-defs, allow-untyped-calls, no-check-untyped-defs
"""Callbacks for readable descriptors, with the poller and through plain trio."""

import gc
import socket
import threading
import weakref
from contextlib import suppress
from functools import partial

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from aspenfs.host.loop import polling
from tests.support.waiting import trio_pause


@pytest.fixture(params=["poller", "trio"])
def run(request, monkeypatch):
    """Runs a test with the two ends of a socket pair."""
    if request.param == "trio":
        monkeypatch.setattr(polling, "private_parts_missing", lambda: "another trio")

    async def main(test):
        assert (polling.current_poller() is None) == (request.param == "trio")
        ours, theirs = socket.socketpair()
        with ours, theirs, trio.fail_after(20):
            await test(ours, theirs)

    return partial(trio.run, main)


def test_a_true_result_ends_the_calls_and_the_rest_stays_unread(run):
    async def test(ours, theirs):
        read = []
        theirs.send(b"ab.cd.e")
        for _ in range(2):
            await polling.serve(ours.fileno(), lambda: read.append(ours.recv(1)) or read[-1] == b".")
        assert (b"".join(read), ours.recv(9)) == (b"ab.cd.", b"e")

    run(test)


@pytest.mark.parametrize("cancels", [False, True])
def test_the_error_of_a_callback_is_raised_in_its_task(run, cancels):
    async def test(ours, theirs):
        def fail():
            if cancels:
                scope.cancel()
            raise KeyError

        theirs.send(b"a")
        with pytest.raises(KeyError), trio.CancelScope() as scope:
            await polling.serve(ours.fileno(), fail)

    run(test)


def test_a_failed_callback_is_freed_without_the_garbage_collector(run):
    async def test(ours, theirs):
        def fail():
            raise KeyError

        theirs.send(b"a")
        alive = weakref.ref(fail)
        gc.disable()
        try:
            with suppress(KeyError):
                await polling.serve(ours.fileno(), fail)
            del fail
            assert alive() is None
        finally:
            gc.enable()

    run(test)


def test_timers_tasks_and_threads_go_on_beside_a_descriptor_that_is_always_readable(run):
    async def test(ours, theirs):
        calls, woken = [], trio.Event()
        theirs.send(b"a")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(polling.serve, ours.fileno(), lambda: calls.append(None))
            await trio_pause(0.01)
            threading.Timer(0.01, trio.lowlevel.current_trio_token().run_sync_soon, [woken.set]).start()
            await woken.wait()
            nursery.cancel_scope.cancel()
        count = len(calls)
        await trio_pause(0.01)
        assert len(calls) == count > 0

    run(test)


@pytest.mark.parametrize("by", ["event", "deadline"])
def test_a_callback_wakes_a_task_at_once(run, by):
    async def test(ours, theirs):
        woken = trio.Event()

        def wake():
            ours.recv(1)
            if by == "event":
                woken.set()
            else:
                scope.relative_deadline = 0.001

        async with trio.open_nursery() as nursery:
            nursery.start_soon(polling.serve, ours.fileno(), wake)
            await wait_all_tasks_blocked()
            theirs.send(b"a")
            next_timer = trio.current_effective_deadline()  # the test's own
            with trio.CancelScope() as scope:
                await woken.wait()
            assert trio.current_time() < next_timer
            nursery.cancel_scope.cancel()

    run(test)


def test_a_reader_that_another_callback_has_cancelled_is_not_called():
    async def main():
        called, pair = [], socket.socketpair()

        def cancel_both():
            called.append(None)
            nursery.cancel_scope.cancel()

        with pair[0], pair[1]:
            async with trio.open_nursery() as nursery:
                for end in pair:
                    nursery.start_soon(polling.serve, end.fileno(), cancel_both)
                await wait_all_tasks_blocked()
                for end in pair:
                    end.send(b"a")
        assert len(called) == 1

    trio.run(main)


def test_another_task_may_wait_until_the_same_descriptor_is_writable(run):
    async def test(ours, theirs):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(polling.serve, ours.fileno(), lambda: ours.recv(1))
            await wait_all_tasks_blocked()
            await trio.lowlevel.wait_writable(ours)
            assert len(nursery.child_tasks) == 1
            theirs.send(b"a")

    run(test)
