"""Keys are generated at a low priority, and everything else keeps the daemon's."""

import os
import threading

from aspenfs.features.access.core.executor import KeyGeneration
from aspenfs.features.access.service.engine_work import NICENESS_STEP, EngineWork
from tests.support.trio_loop import in_trio


def niceness():
    return os.getpriority(os.PRIO_PROCESS, threading.get_native_id())


@in_trio
async def test_a_key_is_generated_at_a_low_priority_which_no_later_computation_inherits():
    work = EngineWork()
    assert await work(KeyGeneration(niceness)) == min(19, niceness() + NICENESS_STEP)
    assert await work(niceness) == niceness()
