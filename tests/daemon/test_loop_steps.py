"""Long steps of the event loop are counted, and logged with what has caused them."""

import logging
import socket
import sys
import time

import trio
import trio.testing

from aspenfs.daemon.loop_steps import LOGGED_S, LoopSteps, _describe
from aspenfs.fuse.loop import LoopHook
from aspenfs.host.loop import polling
from tests.support.waiting import DEADLINE_S


def test_waits_are_no_steps_and_the_log_is_not_flooded(caplog):
    caplog.set_level(logging.INFO)
    steps = LoopSteps()
    for wait in ((0, 100), (100.01, 200), (201, 201), (201.5, 300)):
        steps.note_wait(*wait)
    assert steps.figures() == {"loop_longest_step_seconds": 1, "loop_long_steps_total": 2}
    assert caplog.text.count("slow step") == 1


def test_a_long_step_is_logged_with_its_function(caplog, monkeypatch):
    monkeypatch.setattr("aspenfs.daemon.loop_steps._LOG_PAUSE_S", 0)
    caplog.set_level(logging.INFO)
    steps = LoopSteps()

    def block_the_loop():
        steps.note_wait(began_s := time.monotonic(), began_s)
        # Not by `wait_for`, which would be the function that is logged.
        while steps._sample[0] != began_s or time.monotonic() <= began_s + LOGGED_S:
            assert time.monotonic() < began_s + DEADLINE_S

    async def main():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(steps.run)
            await trio.testing.wait_all_tasks_blocked()
            block_the_loop()
            nursery.cancel_scope.cancel()

    trio.run(main)
    assert "block_the_loop" in caplog.text


def test_a_callback_is_not_blamed_on_the_last_request_of_the_mount():
    hook, samples = LoopHook(0), []
    leader, peer = socket.socketpair()

    def apply_entries():
        samples.append(_describe(sys._getframe()))
        return True

    async def worker():
        leader.send(b"entries")
        polling.current_poller().dispatch(0)  # as it does while it waits for the next request

    async def main():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(polling.serve, peer.fileno(), apply_entries)
            await trio.testing.wait_all_tasks_blocked()
            async with hook.open_nursery() as session:
                session.start_soon(worker)

    with leader, peer:
        trio.run(main)
    assert "WorkerTurns._steps" in samples[0]
    assert samples[0].startswith("in ")
