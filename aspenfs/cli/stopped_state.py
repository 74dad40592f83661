"""Damage in the state of a node that does not run, as far as `aspen status` can find it in about a second.

It only reads, and takes no lock. Not here: the log, the chunks, and the rest of a large state, which
`aspen check --offline` reads.
"""

from typing import Final

from aspenfs import errors
from aspenfs.cli.unanswered import is_locked
from aspenfs.daemon.paths import StateDirectory
from aspenfs.runtime.machine.swap import STATE_DIRECTORY
from aspenfs.runtime.membership.cluster_view import Problem
from aspenfs.runtime.state import quarantine, scrubbing
from aspenfs.runtime.state.check import is_unfinished

_CHECK: Final = "`aspen check --offline` shows what is affected, and how to repair it"


def damage(directory: StateDirectory) -> list[Problem]:
    try:
        found = _look(directory)
    except errors.Corrupt as error:
        found = [Problem(f"the state is damaged: {str(error).partition('; ')[0]}", _CHECK)]
    except (errors.AspenError, OSError):  # it cannot be read just now, or by this user or release
        return []
    return [] if is_locked(directory) else found  # a daemon that has started meanwhile changes the file


def _look(directory: StateDirectory) -> list[Problem]:
    if (marker := quarantine.read(directory.path)) is not None:
        return [Problem(marker.cause, "mount it: it then fetches the state of another member")]
    state = directory.path / STATE_DIRECTORY
    try:
        summary = scrubbing.before_start(state)
    except errors.Corrupt:
        if not is_unfinished(str(state / "data.mdb")):
            raise
        advice = f"a node that was killed at its very first start can just be mounted; otherwise {_CHECK}"
        return [Problem("the state is damaged or unfinished: its file is empty", advice)]
    if summary is None or not summary.damaged:
        return []
    return [Problem(f"the state has damaged rows: {len(summary.damaged):,}", _CHECK)]
