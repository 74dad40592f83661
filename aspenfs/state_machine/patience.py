"""*Patience*: whether a task's waits for a quorum outlast an outage.

No system call is ever repeated for that: only the wait that has timed out begins again, where that is safe.
The tasks that a request starts inherit its patience, since they write what it has buffered.

    with the mount option `hard`    all requests of the kernel have patience
    by default                      the steps that *save* data have it: writing, syncing and closing a file,
                                    key or secret, since few programs check the result of close(2); and a
                                    writer's fstat(2) (`vfs/requests/attributes.py`)
    with `soft` or `nowsync`        none of these has it

The write-back of mapped pages has it on every mount (`fuse/write_backs.py`). Commands, HTTP requests and
clients' calls never have it.
"""

from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Final, NamedTuple, Protocol

from aspenfs import errors

_CHECK_S: Final = 1.0  # a task without patience waits so long for another before it checks the quorum


class Patience(NamedTuple):
    """Two tests, which run after each timeout. `lasts` may run outside a task, and never becomes true again:
    a proposal that it has given up may still take effect, and must not be made anew.
    """

    lasts: Callable[[], bool]  # whether the mount is still served
    is_awaited: Callable[[], bool]  # whether the current task's caller is still there


NO_PATIENCE: Final = Patience(lambda: False, lambda: False)
PATIENCE: Final = ContextVar("patience", default=NO_PATIENCE)
# Holds the patience that the current task has while it saves data. Only the kernel's requests have any.
SAVING: Final = ContextVar("saving", default=NO_PATIENCE)
# It is true in the task that makes lost changes again (`features/files/core/repetition.py`).
IS_REPEATING: Final = ContextVar("is_repeating", default=False)


def is_patient() -> bool:
    """Whether the current task goes on waiting for a quorum after a timeout."""
    patience = PATIENCE.get()
    return patience.lasts() and patience.is_awaited()


class Saving:
    """Encloses steps that save data, and gives them the patience for that."""

    __slots__ = ("_token",)

    def __enter__(self) -> None:
        self._token = PATIENCE.set(SAVING.get())

    def __exit__(self, *_: object) -> None:
        PATIENCE.reset(self._token)


async def until_known[Result](change: Callable[[], Awaitable[Result]]) -> Result:
    """Makes a change that may safely happen twice. A patient task makes it again if its outcome is unknown,
    because this node has fallen so far behind that it has copied the whole state.
    """
    while True:
        try:
            return await change()
        except errors.OutcomeUnknown:
            if not is_patient():
                raise


class _Signal(Protocol):
    def is_set(self) -> bool: ...

    async def wait(self) -> object: ...


async def wait_for_saver[S: _Signal](
    signal: S, wait: Callable[[S, float], Awaitable[None]], check_quorum: Callable[[], Awaitable[object]]
) -> None:
    """Waits until a task that saves data sets `signal`. That may take a whole outage, so a task without
    patience gets the NoQuorum of `check_quorum`. `wait` is `Tasks.wait`.
    """
    if PATIENCE.get() is not NO_PATIENCE:
        await signal.wait()
        return
    await wait(signal, _CHECK_S)
    while not signal.is_set():
        try:
            await check_quorum()
        except errors.NoQuorum:
            if not signal.is_set():
                raise
        await wait(signal, _CHECK_S)
