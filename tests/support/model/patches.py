"""Replaces what a daemon has from its process and its machine: time, chance, threads, /proc and /dev/fuse.

These are global in the product, since a process has one mount. Here each goes to the `CURRENT` daemon.
"""

import errno
import gc
import itertools
import os
import random
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from contextvars import Context
from functools import partial
from types import SimpleNamespace
from typing import Any

import aspenfs.fuse  # noqa: F401 – loads the tap, which must come before pyfuse3

# isort: split
import pyfuse3
import trio

from aspenfs.daemon import client, node, trees
from aspenfs.daemon.mount import value_host
from aspenfs.daemon.status import requests
from aspenfs.features.client_mounts.service.client import credentials_file, dial, link
from aspenfs.features.client_mounts.service.member import channel
from aspenfs.features.client_mounts.service.member.client_cache import ClientCache
from aspenfs.fuse import handshake, listing_ages, loop, mounts, notifier, session, tap
from aspenfs.host.processes.callers import CALLERS
from aspenfs.vfs.tree import OpenFile
from tests.support.coherence.hosts import EPOCH_NS
from tests.support.model.caches import TAKEN_S, Caches
from tests.support.model.daemons import AUTHORITY, CURRENT
from tests.support.model.device import error
from tests.support.model.processes import ModelCallers
from tests.support.model.shares import ModelShares
from tests.support.model.tap import readdir_reply


class _Hooks:
    """Stands for `tap.hooks`, of which each daemon has its own."""

    def __setattr__(self, name: str, value: object) -> None:
        setattr(CURRENT.get().tap.hooks, name, value)


def _of_tap(name: str) -> Callable[..., Any]:
    return lambda *arguments, **options: getattr(CURRENT.get().tap, name)(*arguments, **options)


def _nothing(*_: object, **__: object) -> None:
    pass


async def _idle(*_: object, task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
    task_status.started()


async def _announce(mountpoint: str, ready: Callable[[], None]) -> None:
    ready()


async def _authorities(*_: object) -> list[bytes]:
    return [AUTHORITY]


# --- notifications: the part that can block is left in `Daemon.blocked`, for the caller's thread ---


def _caches() -> Caches:
    if CURRENT.get().tap.is_dead or CURRENT.get().tap.fd < 0:
        raise error(errno.ENODEV)
    return CURRENT.get().host.kernel.caches


def _invalidate_inode(inode: int, attr_only: bool = False) -> None:
    if attr_only:
        _caches().notify_attributes(inode)
    else:
        CURRENT.get().blocked.append(_caches().notify_pages(inode))


def _invalidate_entry(inode: int, name: bytes, *, only_expires: bool = False) -> None:
    CURRENT.get().blocked.append(_caches().notify_name(inode, name.decode(), only_expires=only_expires))


def _drop_pages(inode: int, start: int, end: int) -> None:
    with suppress(FileNotFoundError):
        CURRENT.get().blocked.append(_caches().notify_pages(inode, start, end))


def _drop_inodes(inodes: Iterable[int]) -> int:
    daemon = CURRENT.get()

    async def rest() -> None:
        for inode in inodes:
            await daemon.world.preempt()
            with suppress(FileNotFoundError):
                await daemon.host.kernel.caches.notify_pages(inode)()

    daemon.blocked.append(rest)
    return 0


def _store(inode: int, offset: int, byte: bytes) -> None:
    CURRENT.get().blocked.append(_caches().notify_store(inode, offset, byte))


def _store_byte(inode: int, offset: int, byte: bytes) -> None:
    with suppress(StopIteration):
        _caches().notify_store(inode, offset, byte)().send(None)
        raise AssertionError("the daemon's loop waits for a page, and so for itself")


async def _unblock() -> None:
    """Waits for the rest of a notification, which the kernel finishes even if the daemon dies."""
    daemon = CURRENT.get()

    async def finish(rest: Callable[[], Awaitable[None]], over: trio.Event) -> None:
        await rest()
        over.set()

    if daemon.blocked:
        Context().run(daemon.world.nursery.start_soon, finish, daemon.blocked.pop(), over := trio.Event())
        await over.wait()


async def _in_thread(function: Callable[..., Any], *arguments: Any, **_: object) -> Any:
    await CURRENT.get().world.preempt()
    result = function(*arguments)
    await _unblock()
    return result


class _Notifier(notifier.Notifier):
    """The real queue, with tasks for threads."""

    def __init__(self, **options: Any) -> None:
        expiring = partial(nullcontext, partial(_invalidate_entry, only_expires=True))
        super().__init__(
            invalidate_inode=_invalidate_inode,
            invalidate_entry=_invalidate_entry,
            expiring=expiring,
            **options,
        )
        self._parked = trio.lowlevel.ParkingLot()

    def start(self) -> None:
        for _ in range(self._workers):
            CURRENT.get().start(self._serve)

    def stop(self, timeout_s: float = 0.0) -> bool:
        self._stopping = True
        return True

    def _wake(self) -> None:
        self._parked.unpark()

    async def _serve(self) -> None:
        world = CURRENT.get().world
        while not self._stopping:
            if (work := self._take()) is None:
                with trio.move_on_at(self._again[0][0] + 1e-6 if self._again else float("inf")):
                    await self._parked.park()
                continue
            TAKEN_S.set(trio.current_time())
            await trio.sleep(world.delay(world.plan.notifier_s))
            await world.reach(CURRENT.get().host.name, "notifications")
            for _ in self._tell(work):
                await _unblock()
            with self._changed:
                self._finished(work)
            if self._inodes or self._entries:
                self._wake()


@contextmanager
def installed(seed: int) -> Iterator[None]:
    chance, numbers = random.Random(seed), itertools.count()
    shared_chance = SimpleNamespace(SystemRandom=lambda: chance, sample=chance.sample, uniform=chance.uniform)

    def now_ns(*_: int) -> int:
        return EPOCH_NS + int(trio.current_time() * 1e9)

    def number_of(member: object) -> int:
        """Makes the order of a set independent of its members' addresses."""
        return vars(member).setdefault("_model_number", next(numbers))

    replacements: dict[object, dict[str, Any]] = {
        time: {
            "time": lambda: now_ns() / 1e9,
            "time_ns": now_ns,
            "clock_gettime_ns": now_ns,
            "monotonic": trio.current_time,
        },
        os: {"urandom": chance.randbytes},
        gc: {"freeze": _nothing},
        trio.to_thread: {"run_sync": _in_thread},
        OpenFile: {"__hash__": number_of},
        ClientCache: {"__hash__": number_of},
        ModelCallers: {"host": lambda _: CURRENT.get().host},
        CALLERS: {"__class__": ModelCallers},
        value_host: {"DaemonCallers": lambda: CALLERS},
        pyfuse3: {
            **{name: _of_tap(name) for name in ("init", "main", "terminate")},
            "readdir_reply": readdir_reply,
            "invalidate_inode": _invalidate_inode,
            "notify_store": _store,
        },
        tap: {
            **{name: _of_tap(name) for name in ("patch", "take", "repeat", "send", "has_requests")},
            **dict.fromkeys(("reset", "check", "share"), _nothing),
            **dict.fromkeys(("Decide", "Audit", "Report", "IdleNs"), lambda function: function),
            "hooks": _Hooks(),
            "device": lambda: CURRENT.get().tap.fd,
            "is_connected": lambda: True,
            "is_replying": lambda: not CURRENT.get().tap.is_mute,
            "stop_reading": _of_tap("terminate"),
            "stop_replying": lambda: setattr(CURRENT.get().tap, "is_mute", True),
            "drop_pages": _drop_pages,
            "drop_inodes": _drop_inodes,
            "store_byte": _store_byte,
        },
        loop: {
            "install": _nothing,
            "read_repeats_first": _nothing,
        },
        mounts: {"find_mount": _nothing},
        handshake: {"kernel_release": lambda: (6, 12)},
        notifier: {"monotonic": trio.current_time},
        listing_ages: {"monotonic": trio.current_time},
        session: {"_announce": _announce, "Interrupts": lambda *_: SimpleNamespace(run=_idle)},
        node: {"Notifier": _Notifier},
        requests: {"FairShares": lambda: ModelShares(CURRENT.get().world)},
        trees: {"records": lambda: CURRENT.get().features()},
        client: {
            "Notifier": _Notifier,
            "ControlServer": lambda *_, **__: SimpleNamespace(serve=_idle),
            "stop_at_signals": _idle,
            "free_memory": SimpleNamespace(give_back=_nothing),
        },
        credentials_file: {"read": lambda _: CURRENT.get().credentials},
        dial: {"fetch_authorities": _authorities, "_exchange": lambda *given: CURRENT.get().exchange(*given)},
        link: {"random": shared_chance},
        channel: {"Throttle": partial(channel.Throttle, float)},
    }
    with ExitStack() as undo:
        for owner, values in replacements.items():
            for name, value in values.items():
                undo.callback(setattr, owner, name, getattr(owner, name))
                setattr(owner, name, value)
        yield
