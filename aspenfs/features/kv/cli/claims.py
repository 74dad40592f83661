"""The queue for a lock or an election. Each *claim* is a key with a lease, and the oldest claim holds the
lock.

This module creates the keys (docs/events/locks.md), watches them, and renews the lease. `lock_runner.py`
handles signals and the command that runs under the lock.
"""

import contextlib
import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Final

from aspenfs import errors
from aspenfs.client.connection import TRANSIENT, ControlClient, KeyRecord
from aspenfs.console.options import GlobalOptions
from aspenfs.kv.types import prefix_end

RENEWALS_PER_TTL: Final = 5
_INSTANTS_PER_RENEWAL: Final = 8
_RETRY_S: Final = 0.2
_RELEASE_S: Final = 5.0
_LEASE_BYTES: Final = 6


def now_s() -> float:
    """Returns the seconds since boot. Like a lease, this clock keeps running while the host is suspended."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def in_order(prefix: bytes, records: Iterable[KeyRecord]) -> list[KeyRecord]:
    """Returns the claims among the keys below `prefix`, oldest first; the first is the holder's. Other keys
    are ignored.
    """
    claims = (record for record in records if record.lease and record.key == b"%s%d" % (prefix, record.lease))
    return sorted(claims, key=lambda record: record.create_revision)


def follow(client: ControlClient, prefix: bytes, *, is_patient: bool = False) -> Iterator[list[KeyRecord]]:
    """Yields the ordered claims below `prefix`, now and after each change, for ever.

    It waits through outages after its first result, and with `is_patient` from the start.
    """
    end = prefix_end(prefix)
    while True:
        try:
            revision = client.call("kv.range", start=prefix, end=end, limit=1).result["revision"]
            records = {record.key: record for record in client.range(prefix, end, revision=revision)}
            is_patient = True
            yield in_order(prefix, records.values())
            # Progress would wake every holder; reading the queue again after Compacted is cheaper.
            for _, events in client.watch(prefix, end, from_revision=revision + 1, progress=False):
                for key, record in events:
                    if record is None:
                        records.pop(key, None)
                    else:
                        records[key] = record
                yield in_order(prefix, records.values())
        except errors.Compacted:
            time.sleep(_RETRY_S)
        except TRANSIENT as error:
            if not is_patient:
                raise
            client.pause(error)


class LockClaim:
    """One place in a lock's queue. Two background threads watch the queue and renew the lease, so the owner
    never waits for the daemon.
    """

    def __init__(self, settings: GlobalOptions, prefix: bytes, value: bytes, ttl_ms: int) -> None:
        self._settings, self._prefix, self._value, self._ttl_ms = settings, prefix, value, ttl_ms
        self.ttl_s = ttl_ms / 1000
        self.lease = int.from_bytes(os.urandom(_LEASE_BYTES), "big") or 1
        self.key = b"%s%d" % (prefix, self.lease)
        self.holder: KeyRecord | None = None  # None until the queue has been read
        self.failure: Exception | None = None  # why the claim has ended
        self._is_granted = False
        self._renewed_s = now_s()

    @property
    def spent(self) -> float:
        """The fraction of the lease's TTL that may have passed, counted from just before the last successful
        renewal was sent.
        """
        return (now_s() - self._renewed_s) / self.ttl_s

    def start(self, changed: Callable[[], None]) -> None:
        """Enters the queue. `changed` is called, in another thread, after a change or a late renewal."""

        def run(work: Callable[[], None]) -> None:
            try:
                work()
            except Exception as error:  # the owner reports it
                self.failure = self.failure or error
                changed()

        def queue() -> None:
            with self._settings.client() as client:
                self._enter(client)
                renew = partial(self._renew, client, changed)
                threading.Thread(target=run, args=[renew], daemon=True).start()
                for claims in follow(client, self._prefix, is_patient=True):
                    if all(claim.key != self.key for claim in claims):
                        raise errors.LockLost("its key was deleted, or its lease has ended")
                    self.holder = claims[0]
                    changed()

        threading.Thread(target=run, args=[queue], daemon=True).start()

    def release(self) -> bool:
        """Revokes the claim's lease. Returns False if that failed, so the key may stay until the lease
        expires.
        """
        if not self._is_granted:
            return True
        try:
            with self._settings.client(timeout_s=min(_RELEASE_S, self.ttl_s)) as client:
                client.call("lease.revoke", lease=self.lease)
        except errors.AspenError as error:
            return isinstance(error, errors.LeaseNotFound)
        return True

    def _enter(self, client: ControlClient) -> None:
        """Grants the lease and puts the claim's key, with retries.

        Both steps can be repeated: the client chooses the lease's id, and a second put keeps the place in the
        queue.
        """
        is_repeated = False
        deadline_s = now_s() + self._settings.timeout_s
        while True:
            try:
                try:
                    client.call("lease.grant", ttl_ms=self._ttl_ms, lease=self.lease)
                except errors.AlreadyExists:
                    if not (is_repeated or client.repeated):
                        raise
                self._is_granted = True
                client.txn([], [{"op": "put", "key": self.key, "value": self._value, "lease": self.lease}])
                return
            except (errors.OutcomeUnknown, errors.NotLeader, errors.LeaseNotFound, errors.Overloaded):
                if now_s() > deadline_s:
                    raise
                is_repeated = True
                time.sleep(_RETRY_S)

    def _renew(self, watching: ControlClient, changed: Callable[[], None]) -> None:
        while True:
            # The holders of a host renew at common instants, so that their entries share a sync of the log.
            period_s = self.ttl_s / RENEWALS_PER_TTL
            due_s = self._renewed_s + period_s
            time.sleep(max(_RETRY_S, due_s - due_s % (period_s / _INSTANTS_PER_RENEWAL) - now_s()))
            sent_s = now_s()
            with contextlib.suppress(*TRANSIENT):
                try:
                    watching.call_during_watch("lease.keepalive", lease=self.lease)
                except errors.Unreachable:  # the daemon reserves some connections for short requests
                    with self._settings.client() as client:
                        client.call("lease.keepalive", lease=self.lease)
                was_late, self._renewed_s = self.spent > 2 / RENEWALS_PER_TTL, sent_s
                if was_late and self.holder is not None:
                    changed()
