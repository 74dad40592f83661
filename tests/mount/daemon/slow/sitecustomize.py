"""Loaded by the Python of a daemon under test: looking for the topic `sluggish` blocks its event loop."""

import os
import sys
import time

if "ASPEN_MOUNT_OPTIONS" in os.environ and "daemon" in sys.orig_argv[-1]:
    from aspenfs.daemon import loop_steps
    from aspenfs.features.topics.core.catalog import TopicCatalog

    find, run, running = TopicCatalog.find, loop_steps.LoopSteps.run, []

    async def run_noted(self):
        running.append(self)
        await run(self)

    def find_slowly(self, topic):
        for steps in running if topic == "sluggish" else ():
            time.sleep(loop_steps.LOGGED_S)
            while steps._sample[0] != steps._began_s and time.monotonic() < steps._began_s + 20:
                time.sleep(0.01)
        return find(self, topic)

    TopicCatalog.find, loop_steps.LoopSteps.run, loop_steps._LOG_PAUSE_S = find_slowly, run_noted, 0
