"""Loaded by the Python of a daemon under test: looking for the topic `sluggish` blocks its event loop. So do
fallocate(2), an open with O_NOATIME, and the seal's status.
"""

import os
import sys
import time

if "ASPEN_MOUNT_OPTIONS" in os.environ and "daemon" in sys.orig_argv[-1]:
    from aspenfs.daemon import loop_steps
    from aspenfs.features.access.core.router import AccessCore
    from aspenfs.features.topics.core.catalog import TopicCatalog
    from aspenfs.fuse.extra_requests import ExtraRequests
    from aspenfs.vfs.kernel.answers import Answers

    run, running = loop_steps.LoopSteps.run, []

    async def run_noted(self):
        running.append(self)
        await run(self)

    def slow_down(owner, name, is_slow):
        function = getattr(owner, name)

        def call_slowly(*arguments):
            for steps in running if is_slow(arguments) else ():
                time.sleep(loop_steps.LOGGED_S)
                while steps._sample[0] != steps._began_s and time.monotonic() < steps._began_s + 20:
                    time.sleep(0.01)
            return function(*arguments)

        setattr(owner, name, call_slowly)

    loop_steps.LoopSteps.run, loop_steps._LOG_PAUSE_S = run_noted, 0
    slow_down(TopicCatalog, "find", lambda arguments: "sluggish" in arguments)
    slow_down(AccessCore, "_answer_sealed", lambda arguments: "sys/seal-status" in arguments)
    slow_down(ExtraRequests, "fallocate", lambda _: True)
    slow_down(Answers, "open", lambda arguments: arguments[2] & os.O_NOATIME)
