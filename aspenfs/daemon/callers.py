"""The daemon's port for questions about callers (`host/callers.py`), and warnings of missing privileges."""

from contextlib import suppress
from functools import partial
from typing import Final

import trio

from aspenfs import errors
from aspenfs.fuse.waiting import own_abandoned
from aspenfs.host import callers, children, conditions, python_child
from aspenfs.host.callers import Callers, Search

_SEARCH_S: Final = 2.0
_UNKNOWN: Final = (
    "their keys and secrets are stored just after close(2), which reports no error, and a killed writer may "
    "leave a part of its value"
)
_SYNC: Final = "or let them end with `sync FILE`, or use `aspen kv put` and `aspen secrets put`"


class DaemonCallers(Callers):
    """Leaves the searches that can wait to a child process, which starts at the first. A thread would keep
    a killed daemon from ending.

    The thread of an interrupted request has gone on, and so does not count as waiting.
    """

    def __init__(self) -> None:
        super().__init__()
        self._child = children.Answerer(
            partial(python_child.prepare_bare, callers.__name__, imports=[callers.__name__])
        )
        self._turn = trio.Lock()

    def _system_call(self, thread: int) -> tuple[int, int] | None:
        return None if own_abandoned() else super()._system_call(thread)

    async def writers(self, search: Search) -> list[str] | None:
        try:
            return search._replace(waiting=0 if own_abandoned() else search.waiting).run(is_short=True)
        except BlockingIOError:
            pass
        except OSError:
            return None
        with trio.move_on_after(_SEARCH_S), suppress(OSError, errors.Unavailable):
            async with self._turn:
                descriptors: list[str] | None = await self._child.request(tuple(search))
                return descriptors
        return None


def warnings(has_other_users: bool, *, has_hidden_callers: bool = True) -> list[conditions.Finding]:
    """Returns what this daemon cannot know of its callers, each with the remedy. The status leaves out a PID
    namespace until a program outside it has used the mount.
    """
    able = callers.abilities()
    findings = []
    if not able.has_proc:
        cause = f"/proc is not that of the daemon's PID namespace, so it sees no caller: {_UNKNOWN}"
        return [
            conditions.CALLERS_HIDDEN(cause, f"mount /proc in that namespace (unshare --mount-proc), {_SYNC}")
        ]
    if has_hidden_callers and not able.sees_all:
        cause = f"the daemon cannot see programs outside its PID namespace: {_UNKNOWN}"
        findings.append(
            conditions.CALLERS_HIDDEN(
                cause, f"share the namespace (docker run --pid=host, hostPID: true), {_SYNC}"
            )
        )
    if not able.may_trace and has_other_users:
        cause = (
            "the daemon lacks CAP_SYS_PTRACE, so it cannot see the open files of other users: their keys and "
            "secrets are stored just after close(2), which reports no error"
        )
        findings.append(
            conditions.CALLERS_HIDDEN(cause, f"grant it (docker run --cap-add SYS_PTRACE), {_SYNC}")
        )
    if not able.sees_children:
        cause = f"this kernel does not list the children of callers: {_UNKNOWN}"
        findings.append(conditions.CALLERS_HIDDEN(cause, f"use a kernel with CONFIG_PROC_CHILDREN, {_SYNC}"))
    return findings
