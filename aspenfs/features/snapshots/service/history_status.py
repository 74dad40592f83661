"""Reports the size and the reach of the history of files, for the status and the metrics."""

from contextlib import suppress
from typing import Final

from aspenfs import errors
from aspenfs.features.snapshots.core.history import second_of
from aspenfs.features.snapshots.core.history_cuts import Cause, last_cut
from aspenfs.features.snapshots.core.history_space import HistorySpace
from aspenfs.formats.display import utc
from aspenfs.limits import MIB
from aspenfs.monitoring import conditions
from aspenfs.state_machine.history.snapshots import HISTORY_SETTINGS

_REACH_S_MIN: Final = 86_400


class HistoryStatus:
    def __init__(self, space: HistorySpace) -> None:
        self._space = space
        self._history = space.history

    def reach(self) -> tuple[int, int] | None:
        """Returns the time of the oldest moment, and that from which no version was lost to a limit."""
        oldest = self._history.oldest()
        if oldest is None:
            return None
        return second_of(oldest), max(second_of(oldest), last_cut(self._history.store).until_s)

    def figures(self) -> dict[str, float]:
        figures: dict[str, float] = {}
        with suppress(errors.Corrupt, errors.Diverged):  # the status reports those
            if not self._history.is_on:
                return figures
            figures["files_history_budget_bytes"] = self._space.budget_bytes()
            if (size := self._space.size) is not None:
                figures["files_history_bytes"] = size.total_bytes
                figures["files_history_counted_bytes"] = size.counted_bytes
            if (reach := self.reach()) is not None:
                oldest_s, complete_s = reach
                figures["files_history_oldest_timestamp_seconds"] = oldest_s
                figures["files_history_complete_timestamp_seconds"] = complete_s
        return figures

    def warnings(self) -> list[conditions.Finding]:
        history = self._history
        cut = last_cut(history.store)
        settings_row = history.store.get(HISTORY_SETTINGS)
        is_answered = settings_row is None or settings_row.mod_revision > cut.revision  # by other settings
        if is_answered or history.now_s() - cut.until_s >= min(_REACH_S_MIN, history.settings().keep_s):
            return []
        lost = "its oldest states" if cut.owner is None else f"versions, most of them of uid {cut.owner}"
        remedy = "raise the budget with `aspen files keep --budget SIZE`"
        if cut.cause == Cause.BUDGET:
            reason = f"to stay within its budget of {self._space.budget_bytes() // MIB:,} MiB"
        elif cut.cause == Cause.ROWS:
            reason = (
                "because names, small files and the ends of growing files may take only "
                f"{self._space.row_bytes_max() / MIB:,.1f} MiB, at most an eighth of its budget"
            )
        else:
            reason = "because a member's disk was full"
            remedy = "if that disk is still short of space, free some or enlarge it"
        cause = (
            f"the history of files is complete only since {utc(cut.until_s * 10**9)[:19]}Z: it lost {lost}"
        )
        advice = (
            f"{remedy}; "
            "`aspen trash exempt DIR` lets the versions in a directory of caches or dumps be deleted first; "
            "this warning ends a day after that time, or with `aspen mute file_history_short`"
        )
        return [conditions.FILE_HISTORY_SHORT(f"{cause}, {reason}", advice, subject=conditions.HOST)]
