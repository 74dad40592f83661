"""Scans a stopped node's state database for damage, for about a second, on behalf of `aspen status`.

The scan is read-only and takes no lock. Only `aspen check --offline` reads the log, the chunks and the whole
of a large state.
"""

from typing import Final

from aspenfs import errors
from aspenfs.cli.status.status_diagnosis import is_locked
from aspenfs.cluster.state import quarantine, scrubber
from aspenfs.cluster.state.check import is_unfinished
from aspenfs.host.state_directory.paths import StateDirectory
from aspenfs.host.state_directory.state_swap import STATE_DIRECTORY
from aspenfs.monitoring import conditions
from aspenfs.monitoring.problem import ClusterProblem

_CHECK: Final = "`aspen check --offline` shows what is affected, and how to repair it"


def find_damage(directory: StateDirectory) -> list[ClusterProblem]:
    try:
        problems = _scan(directory)
    except errors.Corrupt as error:
        problems = [conditions.STATE_DAMAGED(f"the state is damaged: {error.file}: {error.finding}", _CHECK)]
    except errors.AspenError, OSError:  # it cannot be read just now, or by this user or release
        return []
    return [] if is_locked(directory) else problems  # a daemon that has started meanwhile changes the file


def _scan(directory: StateDirectory) -> list[ClusterProblem]:
    if (marker := quarantine.read(directory.path)) is not None:
        return [
            conditions.STATE_DAMAGED(marker.cause, "mount it: it then fetches the state of another member")
        ]
    state = directory.path / STATE_DIRECTORY
    try:
        summary = scrubber.before_start(state)
    except errors.Corrupt:
        if not is_unfinished(str(state / "data.mdb")):
            raise
        advice = f"a node that was killed at its very first start can just be mounted; otherwise {_CHECK}"
        return [conditions.STATE_DAMAGED("the state is damaged or unfinished: its file is empty", advice)]
    if summary is None or not summary.damaged:
        return []
    return [conditions.STATE_DAMAGED(f"the state has damaged rows: {len(summary.damaged):,}", _CHECK)]
