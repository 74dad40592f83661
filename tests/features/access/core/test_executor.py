"""The port that engines do long work through."""

import threading

import trio

from aspenfs.features.access.core.executor import Executor, run_inline


def test_threads_of_trio_are_a_place_for_work() -> None:
    async def threads_of(work: Executor) -> bool:
        return await work(threading.get_ident) == threading.get_ident()

    async def main() -> None:
        assert await threads_of(run_inline)
        assert not await threads_of(trio.to_thread.run_sync)

    trio.run(main)
