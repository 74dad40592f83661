"""Counts the waits of a running daemon, of this code or of the last release.

A daemon's own figures cannot serve: they include the calls that a client sends without waiting, and the
commits that a timer starts. So a probe is put into the daemon (PEP 768). It appends a byte to a file for
each wait.
"""

import sys
from pathlib import Path

from tests.support.waiting import DEADLINE_S, wait_for

# This probe counts each call to a member whose answer the client waits for.
ROUND_TRIPS = """
try:
    from aspenfs.features.client_mounts.service.client.link import MemberLink
except ImportError:  # COMPAT(0.11.0): it has the module one folder higher
    from aspenfs.features.client_mounts.service.link import MemberLink

class Answer:
    def __init__(self, event):
        self.event = event
        self.is_counted = False

    def __getattr__(self, name):
        return getattr(self.event, name)

    async def wait(self):
        if not self.is_counted and not self.event.is_set():
            self.is_counted = True
            count()
        await self.event.wait()

start = MemberLink.start
MemberLink.start = lambda *arguments, **named: Answer(start(*arguments, **named))
"""
# This probe counts a member's waits for accepted changes, and the transactions that no delegation covers.
COMMITS = """
from aspenfs.features.files.core.delegations.manager import Delegations
from aspenfs.state_machine.speculative.writes import SpeculativeWrites

def counting(method):
    def counted(*arguments, **named):
        if not named.get("is_maintenance"):
            count()
        return method(*arguments, **named)
    return counted

SpeculativeWrites._wait_until = counting(SpeculativeWrites._wait_until)
Delegations._commit = counting(Delegations._commit)
"""


class Waits:
    """Puts a probe into the daemon `pid`, which the benchmark has started. `folder` is empty."""

    def __init__(self, pid: int, probe: str, folder: Path) -> None:
        self._tally = folder / "tally"
        script = folder / "probe.py"
        # The file is opened last, so it appears only if the probe has found all the names that it wraps.
        opening = f"tally = open({str(self._tally)!r}, 'ab', buffering=0)"
        script.write_text(f"def count(): tally.write(b'.')\n{probe}\n{opening}\n")
        sys.remote_exec(pid, script)
        if not wait_for(self._tally.exists, DEADLINE_S):
            sys.exit(f"the daemon {pid} has not run its probe; {__file__} may name code that has moved")

    def total(self) -> int:
        return self._tally.stat().st_size
