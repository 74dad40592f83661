"""A claim to a lock, against a real control server and under virtual time."""

import threading
from typing import Any

import pytest

from aspenfs import errors
from aspenfs.client import locks
from aspenfs.console.options import GlobalOptions
from aspenfs.state_machine.memory_store import MemoryStore
from tests.support.control.controlled import Daemon, short_directory
from tests.support.waiting import DEADLINE_S

TTL_S = 3600


class LosesGrants(MemoryStore):
    async def lease_grant(self, *arguments: Any, **options: Any) -> Any:
        await super().lease_grant(*arguments, **options)
        raise errors.OutcomeUnknown("the leader has changed")


class Time:
    """Replaces the module `time`. It passes only in `sleep`, and stands still after three TTLs."""

    CLOCK_BOOTTIME = 0

    def __init__(self) -> None:
        self.now_s = 0.0
        self.stopped, self.resumed = threading.Event(), threading.Event()

    def clock_gettime(self, _: int) -> float:
        return self.now_s

    def sleep(self, seconds: float) -> None:
        self.now_s += seconds
        if self.now_s > 3 * TTL_S:
            self.stopped.set()
            self.resumed.wait()


@pytest.mark.parametrize("store", [MemoryStore, LosesGrants])
def test_a_claim_outlives_its_ttl_until_it_is_released(
    store: type[MemoryStore], monkeypatch: pytest.MonkeyPatch
) -> None:
    time, changed = Time(), threading.Event()
    monkeypatch.setattr(locks, "time", time)
    with short_directory() as directory, Daemon(directory / "ctl.sock", store=store):
        claim = locks.LockClaim(
            GlobalOptions(str(directory), DEADLINE_S).client, b"locks/a/", b"me", TTL_S * 1000
        )
        others = set(threading.enumerate())
        claim.start(changed.set)
        try:
            assert changed.wait(DEADLINE_S)
            assert claim.holder is not None
            assert claim.holder.key == claim.key
            assert time.stopped.wait(DEADLINE_S)
            assert claim.spent == pytest.approx(1 / locks.RENEWALS_PER_TTL)
        finally:
            claim.release()
            time.resumed.set()
            for thread in set(threading.enumerate()) - others:
                thread.join(DEADLINE_S)
    assert isinstance(claim.failure, errors.LockLost | errors.LeaseNotFound)
