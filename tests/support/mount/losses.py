"""Models what the programs of `residents.py` may lose on a client: the table in docs/reference/clients.md.

`failovers.py` and `tests/mount/clients/test_failover.py` judge by it.
"""

import contextlib
import errno
from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple

from tests.support.mount.clients import ClientHost
from tests.support.mount.residents import APPEND, LATE_APPEND, LOCKED, MEMORY, NAME, WRITE, Failure
from tests.support.waiting import DEADLINE_S, wait_for

# The columns of the table.
DEATH: Final = "the member dies or is cut off"
STOP: Final = "the member is unmounted or sealed"
DISMISSAL: Final = "the member evicts the client"
RESTART: Final = "restart of the member"
OWN_RESTART: Final = "restart of the client"
OWN_CRASH: Final = "crash of the client"
DEFERS: Final = [APPEND, WRITE]  # for `Job.defers`
_LATE_S: Final = 0.1  # in which a killed daemon may still read a request


class Event(NamedTuple):
    """A fault, until the client is connected again. The times are those of `time.monotonic`."""

    column: str
    begun: float
    ended: float


@contextlib.contextmanager
def reconnecting(host: ClientHost) -> Iterator[None]:
    """Waits after the body until the client has another connection, or another daemon with one."""

    def connection() -> tuple[int, int]:
        return host.pid, host.figure("connections_total")

    before = connection()
    yield
    assert wait_for(lambda: connection() != before, DEADLINE_S), host.call("status")
    host.wait_connected()


def excuse(failure: Failure, events: Iterable[Event], *, has_lost_lock: bool) -> str:
    """Returns the cell of the table that allows this failure, or "" if there is none."""
    before = [event for event in events if event.begun <= failure.ended]
    if failure.errno == errno.ESTALE and "unlinked" in failure.program:
        return "an unlinked open file" if any(event.column == DISMISSAL for event in before) else ""
    if failure.errno != errno.EIO:
        return ""
    recent = {event.column for event in before if failure.since <= event.ended}
    during = {event.column for event in before if failure.begun - _LATE_S <= event.ended}
    crashes = [event for event in before if event.column == OWN_CRASH]
    if sum(failure.begun - _LATE_S <= event.ended for event in crashes) > 1:
        return "a call that two crashes interrupted"
    if failure.kind in (NAME, APPEND) and OWN_CRASH in during:
        return "an append or a change of a name under way"
    if failure.kind in (WRITE, APPEND, LOCKED) and OWN_CRASH in recent:
        is_behind = "in kv" not in failure.program
        return "unsynced writes at a crash of the client" if is_behind else ""
    if failure.kind == LOCKED and recent & {DEATH, DISMISSAL}:  # another host may have taken it
        return "a lost lock"
    if has_lost_lock and DEATH in recent and failure.kind in (WRITE, APPEND, NAME):
        return "a change that a lost lock may guard"
    is_draft_lost = failure.kind == MEMORY and (
        recent & {DISMISSAL, OWN_CRASH} or (has_lost_lock and DEATH in recent)
    )
    return "a secret whose copy or lock is lost" if is_draft_lost else ""


def judged(
    told: Iterable[Any], events: list[Event], *, has_lost_lock: bool = False
) -> Iterator[tuple[str, str]]:
    """Yields each error and wrong result that the programs have told, with its excuse or ""."""
    has_session = all(event.column not in (DEATH, DISMISSAL) for event in events)
    for word, rest in told:
        if word == "failed":
            failure = Failure(*rest)
            text = f"{failure.program}: {failure.call} gives {errno.errorcode[failure.errno]}"
            if events and failure.since > events[-1].ended:
                text += " after the reconnection"
            yield text, excuse(failure, events, has_lost_lock=has_lost_lock)
        elif rest.endswith(LATE_APPEND):
            yield rest, LATE_APPEND if any(event.column == OWN_CRASH for event in events) else ""
        else:  # these programs make no write that would tell them
            is_lock = (
                rest.startswith(("holder", "first contender", "second contender")) and "ended" not in rest
            )
            yield rest, "a lost lock" if is_lock and not has_session else ""
