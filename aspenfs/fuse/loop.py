"""The hook that lets pyfuse3 serve request after request without a trip through trio's scheduler.

Stock pyfuse3 spends most of its time per request in handing the reading of /dev/fuse from one trio task to
the next. It looks the name `trio` up in its own module at each use, so an object that replaces the module can
do better: ADR 0003. This module has that object and installs it.
`turns.py` decides which worker reads; `idle.py` waits in trio's place.

While a session runs, `trio.testing.wait_all_tasks_blocked` may not return, because the reading worker does
the idle waiting itself, unless it dozes (`turns.py`).
"""

import importlib.metadata
import logging
import socket
import threading
from collections.abc import Awaitable, Callable
from typing import Any, Final

import pyfuse3
import trio

from aspenfs import limits
from aspenfs.fuse import idle, tap
from aspenfs.fuse.turns import DONE, DOZE_S, ReadLock, SessionNursery, WorkerTurns

logger = logging.getLogger(__name__)

# Maps a package to the series of releases whose internals the hook relies on.
PINNED: Final = {"pyfuse3": "3.5.", "trio": "0.35."}
WORKERS: Final = limits.REQUESTS_IN_FLIGHT_MAX  # `pyfuse3.main` gets this as min_tasks and as max_tasks
SPIN_US: Final = idle.SPIN_US
SELF_TEST_S: Final = 20.0  # it takes 10 ms, but the machine may be busy, and the mount lives with the outcome


class LoopHook:
    """Replaces the modules `trio` and `trio.lowlevel` inside pyfuse3.

    Attributes that it does not define come from trio. `session` belongs to the running, or the last,
    `pyfuse3.main`.
    """

    ClosedResourceError = trio.ClosedResourceError

    def __init__(
        self, spin_us: int | None = None, no_spin: Callable[[], bool] = lambda: False, doze_s: float = DOZE_S
    ) -> None:
        self.spin_us = spin_us
        self.no_spin = no_spin
        self.doze_s = doze_s
        self.lowlevel = self
        self.current_task = trio.lowlevel.current_task
        self.current_trio_token = trio.lowlevel.current_trio_token
        self.session: WorkerTurns | None = None

    def open_nursery(self) -> SessionNursery:
        """Begins a session and returns its nursery. pyfuse3 calls this once per run of `main`."""
        self.session = session = WorkerTurns(self.spin_us, self.no_spin, self.doze_s)
        # Binding once per session saves an attribute look-up for each request.
        self.wait_readable = session.wait_readable
        self.notify_closing = session.notify_closing
        return SessionNursery(session)

    def Lock(self) -> ReadLock:
        assert self.session is not None
        return ReadLock(self.session)

    def __getattr__(self, name: str) -> Any:
        return getattr(trio if hasattr(trio, name) else trio.lowlevel, name)


class _RepeatsFirst:
    """Stands before `trio` inside pyfuse3 while the tap has requests to repeat. The device need not be
    readable for those, so it skips the wait. Then it removes itself.
    """

    def __init__(self, behind: Any) -> None:
        self._behind = behind
        self.lowlevel = self

    def wait_readable(self, fd: int) -> Awaitable[None]:
        if tap.has_repeats():
            return DONE
        vars(pyfuse3)["trio"] = self._behind
        waiting: Awaitable[None] = self._behind.lowlevel.wait_readable(fd)
        return waiting

    def __getattr__(self, name: str) -> Any:
        return getattr(self._behind if hasattr(self._behind, name) else self._behind.lowlevel, name)


def read_repeats_first() -> None:
    """Makes the coming `pyfuse3.main` read the requests of `tap.repeat` at once, with or without the hook."""
    vars(pyfuse3)["trio"] = _RepeatsFirst(vars(pyfuse3)["trio"])


# --- installing ---

_hook: LoopHook | None = None


def install(*, spin_us: int | None = None, no_spin: Callable[[], bool] = lambda: False) -> bool:
    """Installs the hook in pyfuse3. Returns whether it is active, and logs the reason if not.

    Call it before `pyfuse3.main(min_tasks=WORKERS, max_tasks=WORKERS)`, which is also the right call without
    the hook. `spin_us` = 0 turns spinning off. So does `no_spin` while it returns True, as it should while a
    caller waits for another thread of this process. A self-test against the installed trio takes about 10 ms.
    A second call only changes the two settings for the next session.
    """
    global _hook
    if _hook is not None:
        _hook.spin_us = spin_us
        _hook.no_spin = no_spin
        return True
    cause = _wrong_version() or _wrong_pyfuse3() or self_test()
    if cause is not None:
        logger.warning(
            "fuse event-loop hook is off, so requests cost about five times as much: cause=%s", cause
        )
        return False
    _hook = LoopHook(spin_us, no_spin)
    vars(pyfuse3)["trio"] = _hook
    logger.info("fuse event-loop hook is on: spin_us=%s", "default" if spin_us is None else spin_us)
    return True


def active() -> LoopHook | None:
    """Returns the installed hook, or None. Used to read its counters."""
    return _hook


def _session() -> WorkerTurns | None:
    return None if _hook is None else _hook.session


def is_reading() -> bool:
    """Whether some worker certainly is free to read the next request."""
    return (session := _session()) is not None and session.is_reading


def lift_limit(holds: Callable[[], bool]) -> None:
    """Lets the session have more than WORKERS workers whenever `holds()`."""
    if (session := _session()) is not None:
        session.lift_limit(holds)


def _wrong_version() -> str | None:
    """Describes an installed package that is not of its PINNED series, or returns None."""
    for package, series in PINNED.items():
        version = importlib.metadata.version(package)
        if not version.startswith(series):
            return f"{package} {version} instead of {series}x"
    return None


def _wrong_pyfuse3() -> str | None:
    """Returns why the hook does not fit the loaded pyfuse3, or None if it does."""
    if vars(pyfuse3).get("trio") is not trio:
        return "pyfuse3 does not use trio (asyncio mode, or another hook)"
    if not {"_session_loop", "_wait_fuse_readable"} <= vars(pyfuse3).keys():
        return "pyfuse3 has an unexpected main loop"
    return None


def self_test() -> str | None:
    """Tests the hook in a separate thread and trio loop, with a socket in place of /dev/fuse. Returns the
    failure, or None.

    It covers a hand-over while a handler is suspended, a timer and a wake-up from another thread while the
    reading worker blocks, and the end of a session. It then repeats these with a worker that dozes as soon as
    it waits.
    """
    outcome: list[str | None] = ["it did not finish in time"]
    ours, theirs = socket.socketpair()

    def run() -> None:
        try:
            for doze_s in (DOZE_S, 0.0):
                trio.run(_exercise, ours, theirs, doze_s)
            outcome[0] = None
        except BaseException as error:  # any failure rules the hook out
            outcome[0] = f"self-test: {error!r}"

    thread = threading.Thread(target=run, name="fuse-loop-self-test", daemon=True)
    thread.start()
    thread.join(3 * SELF_TEST_S)
    if not thread.is_alive():
        ours.close()
        theirs.close()
    return outcome[0]


async def _exercise(ours: socket.socket, theirs: socket.socket, doze_s: float) -> None:
    """Runs one session of the self-test. Each byte sent to `theirs` is a request: the handler of `w` waits
    until that of `r` releases it, and `1` is served at once.
    """
    hook = LoopHook(0, doze_s=doze_s)
    woken = trio.Event()
    released = trio.Event()
    finished = trio.Event()
    ended = trio.Event()
    served: list[bytes] = []
    lock: list[ReadLock] = []

    async def session_loop(nursery: SessionNursery) -> None:  # it imitates the loop of pyfuse3
        if not lock:
            lock.append(hook.Lock())
        while not ended.is_set():
            try:
                async with lock[0]:
                    if ended.is_set():
                        return
                    await hook.wait_readable(ours.fileno())
            except trio.ClosedResourceError:
                return
            request = ours.recv(1)
            nursery.start_soon(session_loop, nursery)
            if request == b"w":
                await released.wait()
            elif request == b"r":
                released.set()
            served.append(request)
            if len(served) == 4:
                finished.set()

    async def dozes(times: int) -> None:
        assert hook.session is not None
        while hook.session.dozes < times:  # noqa: ASYNC110 – it must have timers to pass over
            await trio.sleep(0.001)

    with trio.fail_after(SELF_TEST_S):
        token = trio.lowlevel.current_trio_token()
        async with hook.open_nursery() as nursery:
            assert hook.session is not None
            assert hook.session.direct, hook.session.cause
            nursery.start_soon(session_loop, nursery)
            await trio.sleep(0.001)
            threading.Timer(0.001, token.run_sync_soon, (woken.set,)).start()
            await woken.wait()
            if not doze_s:
                await dozes(1)
            theirs.send(b"1wr1")
            await finished.wait()
            if not doze_s:
                await dozes(2)
            ended.set()
            hook.notify_closing(ours.fileno())
    assert sorted(served) == [b"1", b"1", b"r", b"w"], served
