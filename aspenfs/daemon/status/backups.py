"""Reports the age of the cluster's last good backup, and a schedule on this host that fails.

Only `aspen backup` knows that a backup has reached its disk, so it reports that. The members ask each other
for the time and keep it in the file `last-backup`, so they still warn when the host with the schedule is
gone. It is no row, since a backup must work without writing to the cluster.
"""

from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import trio

from aspenfs import errors
from aspenfs.backup import schedule
from aspenfs.control.command import Call
from aspenfs.host import identity
from aspenfs.host.periodic import repeat
from aspenfs.seams import Clock, PeerRequests

KIND: Final = "backup.last"
OLD_DAYS: Final = 8  # a weekly backup is never that old
_ASK_S, _ANSWER_S = 30.0, 2.0
_AHEAD_NS: Final = 3600 * 10**9  # a later time comes from a wrong clock, and would hide all real backups


class BackupStatus:
    def __init__(self, state: Path, peers: PeerRequests, clock: Clock) -> None:
        self._state, self._file, self._peers, self._clock = state, state / "last-backup", peers, clock
        self._last_ns, self._saving = 0, trio.Lock()
        with suppress(OSError, ValueError):
            self._last_ns = int(self._file.read_bytes())
        peers.handle(KIND, self._answer)

    async def handle(self, call: Call) -> None:
        """Handles `backup.done`, with the `created_ns` of a backup that is complete."""
        await self._note(call.params.get("created_ns"))

    async def run(self) -> None:
        await repeat(_ASK_S, self.ask_members)

    async def ask_members(self) -> None:
        for node in sorted(self._peers.connected()):
            with suppress(errors.AspenError):  # it is gone, or has an older release
                await self._note(await self._peers.request(node, KIND, None, timeout_s=_ANSWER_S))

    async def _answer(self, sender: Any, body: Any) -> int:
        return self._last_ns

    def _credible(self, time_ns: object) -> int:
        return time_ns if isinstance(time_ns, int) and time_ns < self._clock.time_ns() + _AHEAD_NS else 0

    async def _note(self, created_ns: object) -> None:
        async with self._saving:
            if (time_ns := self._credible(created_ns)) > self._credible(self._last_ns):
                self._last_ns = time_ns
                with suppress(OSError):
                    await trio.to_thread.run_sync(identity.write_file, self._file, b"%d\n" % time_ns)

    def warnings(self) -> list[tuple[str, str]]:
        now_ns, advice = self._clock.time_ns(), "fix that; `aspen backup schedule --run` tries it again"
        try:
            plan = schedule.read(self._state)
        except errors.InvalidArgument as error:
            return [("the schedule of backups is damaged", str(error))]
        if plan is not None and plan.failure:
            return [(f"the scheduled backup has failed: {plan.failure}", advice)]
        if plan is not None and plan.is_overdue(now_ns):
            advice = f"check its timer or cron job; `aspen backup schedule {plan.directory}` sets it up again"
            return [("the scheduled backup is overdue", advice)]
        if self._last_ns and (days := (now_ns - self._last_ns) // (86_400 * 10**9)) >= OLD_DAYS:
            return [
                (f"the last backup is {days} days old", "`aspen backup schedule DIR` takes one every night")
            ]
        return []

    def figures(self) -> dict[str, int]:
        return {
            "backup_last_timestamp_seconds": self._last_ns // 10**9,
            "backup_overdue": len(self.warnings()),
        }
