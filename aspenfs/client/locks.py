"""The queue for a lock or an election. Each *claim* is a key with a lease, and the oldest holds the lock.

This module creates the keys (docs/reference/kv.md), watches them, and renews the lease. `Lock` waits for a
claim in a program, and `aspen lock` has a runner that handles signals too.
"""

import contextlib
import math
import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Final

from aspenfs import errors
from aspenfs.client.connection import TRANSIENT, ControlClient, KeyRecord
from aspenfs.client.keys import Compare, If, Op, follow_records
from aspenfs.client.leases import new_id, try_revoke
from aspenfs.formats.text import shell_word
from aspenfs.limits import NAME_BYTES_MAX

LOCKS = b"locks/"
ELECTIONS = b"elections/"
TTL_MS_MIN: Final = 2_000  # a shorter lease would not outlast a change of leader
RENEWALS_PER_TTL: Final = 5
# Fractions of the TTL since the last renewal. The holder must have stopped before the next one can start.
START_BEFORE = 0.5  # after this, a claim that has come to the front first waits for a renewal
LOST_AT = 0.8  # after this, the holder regards the lock as lost
FIRST_ANSWER_S: Final = 10.0  # even the shortest timeout waits so long to learn whether the lock is free
SLEEP_S_MAX: Final = 2.0  # the timer of a sleep stands still while the host is suspended
NOT_RENEWED: Final = "its lease could not be renewed in time"
_INSTANTS_PER_RENEWAL: Final = 8
_RETRY_S: Final = 0.2
_PASSING_AT_ENTRY: Final = (
    errors.OutcomeUnknown, errors.NotLeader, errors.LeaseNotFound, errors.Overloaded, errors.Closed,
    errors.Unreachable,
)  # fmt: skip


def queue_prefix(kind: bytes, name: bytes) -> bytes:
    """Returns the prefix of the claims of a lock or an election. Raises InvalidArgument for a bad name."""
    if len(name) > NAME_BYTES_MAX or {b"", b".", b".."} & set(name.split(b"/")):
        raise errors.InvalidArgument(
            f"invalid name: use a name like backup or db/migration, of at most {NAME_BYTES_MAX} bytes"
        )
    return kind + name + b"/"


def owner() -> bytes:
    """Returns the value of this process's claims to locks."""
    return os.fsencode(f"pid {os.getpid()} on {os.uname().nodename}")


def now_s() -> float:
    """Returns the seconds since boot. Like a lease, this clock keeps running while the host is suspended."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def in_order(prefix: bytes, records: Iterable[KeyRecord]) -> list[KeyRecord]:
    """Returns the claims among the keys below `prefix`, the oldest first. A claim is named by its lease."""
    claims = (record for record in records if record.lease and record.key == b"%s%d" % (prefix, record.lease))
    return sorted(claims, key=lambda record: record.create_revision)


def follow(client: ControlClient, prefix: bytes, *, is_patient: bool = False) -> Iterator[list[KeyRecord]]:
    """Yields the ordered claims below `prefix`, now and after each change, for ever.

    It waits through outages after its first result, and with `is_patient` from the start.
    """
    for records in follow_records(client, prefix, is_patient=is_patient):
        yield in_order(prefix, records.values())


def holders(client: ControlClient, prefix: bytes, *, is_patient: bool = False) -> Iterator[KeyRecord | None]:
    """Yields the first claim below `prefix`, or None, now and whenever that changes."""
    last = None
    for claims in follow(client, prefix, is_patient=is_patient):
        if claims[:1] != last:
            last = claims[:1]
            yield claims[0] if claims else None


class LockClaim:
    """One place in a lock's queue.

    Two background threads watch the queue and renew the lease, so the owner never waits for the daemon.
    """

    def __init__(
        self, connect: Callable[..., ControlClient], prefix: bytes, value: bytes, ttl_ms: int
    ) -> None:
        self._client = connect()
        self._connect = connect
        self._prefix = prefix
        self._value = value
        self._ttl_ms = ttl_ms
        self.ttl_s = ttl_ms / 1000
        self.lease = new_id()
        self.key = b"%s%d" % (prefix, self.lease)
        self.holder: KeyRecord | None = None  # None until the queue has been read
        self.failure: Exception | None = None  # why the claim has ended
        self._is_granted = self._is_released = False
        self._renewed_s = now_s()

    @property
    def spent(self) -> float:
        """The fraction of the TTL that has passed since the last successful renewal was sent."""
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
            with self._client as client:
                self._enter(client)
                renew = partial(self._renew, client, changed)
                threading.Thread(target=run, args=[renew], daemon=True).start()
                for claims in follow(client, self._prefix, is_patient=True):
                    if all(claim.key != self.key for claim in claims):
                        raise errors.LockLost(
                            "the lock's key was deleted, or its lease has expired or was revoked"
                        )
                    self.holder = claims[0]
                    changed()

        threading.Thread(target=run, args=[queue], daemon=True).start()

    def tell_daemon(self, method: str, **params: bytes) -> None:
        """Calls a method on a new connection. A failure is left to the renewals, which meet its cause too."""
        # COMPAT(0.11.0): its daemon lacks the methods `claim.*`.
        with contextlib.suppress(errors.AspenError), self._connect(timeout_s=self.ttl_s) as client:
            client.call(method, **params)

    def release(self) -> bool:
        """Revokes the claim's lease. Returns False if that failed, so the key may stay until it expires."""
        self.failure = self.failure or errors.LockLost("it was released")
        self._is_released = True
        self._client.cancel()  # first, so that no key is put if the grant is still under way
        return not self._is_granted or try_revoke(self._connect, self.lease, self.ttl_s)

    def _enter(self, client: ControlClient) -> None:
        """Grants the lease and puts the claim's key, with retries.

        Both steps can be repeated: the client chooses the lease's id, and a second put keeps the place in the
        queue.
        """
        is_repeated = False
        deadline_s = now_s() + client.timeout_s
        while True:
            try:
                try:
                    client.call("lease.grant", ttl_ms=self._ttl_ms, lease=self.lease)
                except errors.AlreadyExists:
                    if not (is_repeated or client.repeated):
                        raise
                self._is_granted = True
                client.txn([], [Op.put(self.key, self._value, lease=self.lease)])
                return
            except errors.AccessDenied as error:
                if not self._is_granted:
                    raise
                directory = shell_word(b"MOUNT/kv/" + self._prefix[:-1])
                raise errors.AccessDenied(
                    f"{error}: a writable directory is required; as root, run `install -d -o {os.geteuid()} "
                    f"{directory}`"
                ) from None
            except _PASSING_AT_ENTRY:
                if not client.has_answered or now_s() > deadline_s:
                    raise
                is_repeated = True
                time.sleep(_RETRY_S)

    def _renew(self, watching: ControlClient, changed: Callable[[], None]) -> None:
        while True:
            # The holders of a host renew at common instants, so that their entries share a sync of the log.
            period_s = self.ttl_s / RENEWALS_PER_TTL
            due_s = self._renewed_s + period_s
            common_instant_s = due_s - due_s % (period_s / _INSTANTS_PER_RENEWAL)
            time.sleep(max(_RETRY_S, common_instant_s - now_s()))
            if self._is_released:
                return
            sent_s = now_s()
            with contextlib.suppress(*TRANSIENT):
                try:
                    watching.call_during_watch("lease.keepalive", lease=self.lease)
                except errors.Unreachable:  # the daemon reserves some connections for short requests
                    with self._connect() as client:
                        client.call("lease.keepalive", lease=self.lease)
                was_late = self.spent > 2 / RENEWALS_PER_TTL
                self._renewed_s = sent_s
                if was_late and self.holder is not None:
                    changed()


class Lock:
    """A lock or a leadership that is held until `release` or the end of its `with` block. `Client.lock` and
    `Client.campaign` make one.

    `token` is the fencing token, which is greater for each later holder. `fence` is a compare for
    `Client.txn` that holds only while the lock is held.
    """

    def __init__(self, claim: LockClaim, timeout_s: float | None) -> None:
        if claim.ttl_s * 1000 < TTL_MS_MIN:
            raise errors.InvalidArgument(f"the TTL of a lock must be at least {TTL_MS_MIN // 1000} s")
        self._claim = claim
        self._changed = threading.Condition()
        self._loss = ""  # its cause, which stays even if a late renewal succeeds
        self._is_released = False
        try:
            claim.start(self._notify)
            self.token: int = self._acquire(math.inf if timeout_s is None else timeout_s).create_revision
        except BaseException:
            claim.release()
            raise
        self.fence: Compare = If.create_revision(claim.key, "=", self.token)

    def __enter__(self) -> Lock:
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        self.release()
        if kind is None and self._loss:
            self.check()

    def check(self) -> None:
        """Raises LockLost unless the lock is still held. It sends no request."""
        if self.wait_lost(0) or self._is_released:
            raise errors.LockLost(f"the lock is no longer held: {self._loss or 'it was released'}")

    def wait_lost(self, timeout_s: float | None = None) -> bool:
        """Waits until the lock is lost, and returns True. Returns False at the timeout or after `release`.

        The lock is lost when its key is deleted, or when its lease was not renewed for 80% of the TTL.
        """
        claim = self._claim
        deadline_s = now_s() + (math.inf if timeout_s is None else timeout_s)
        with self._changed:
            while not (self._loss or self._is_released):
                safe_s = (LOST_AT - claim.spent) * claim.ttl_s
                left_s = deadline_s - now_s()
                if claim.failure is not None or safe_s <= 0:
                    self._loss = str(claim.failure or NOT_RENEWED) or "its connection has failed"
                elif left_s <= 0:
                    break
                else:
                    self._changed.wait(min(safe_s, left_s, SLEEP_S_MAX))
            return bool(self._loss)

    def release(self) -> bool:
        """Gives the lock to the next waiter. Returns False if that failed; it is then free within the TTL."""
        with self._changed:
            self.wait_lost(0)  # records a loss up to now, which `__exit__` reports
            self._is_released = True
            self._changed.notify_all()
        return self._claim.release()

    def _notify(self) -> None:
        with self._changed:
            self._changed.notify_all()

    def _acquire(self, timeout_s: float) -> KeyRecord:
        claim = self._claim
        begun_s = now_s()
        with self._changed:
            while True:
                if isinstance(claim.failure, errors.LockLost | errors.LeaseNotFound):
                    raise errors.LockLost(f"lost the place in the queue: {claim.failure}")
                if claim.failure is not None:
                    raise claim.failure
                holder = claim.holder
                cause = "the cluster is not responding"
                wait_s = FIRST_ANSWER_S
                if holder is not None and holder.key != claim.key:
                    cause = f"it is held by {holder.value!r:.200}"
                    wait_s = 0
                elif holder is not None and claim.spent < START_BEFORE:
                    return holder
                left_s = begun_s + max(timeout_s, wait_s) - now_s()
                if left_s <= 0:
                    raise errors.WouldBlock(f"did not get the lock within {timeout_s:g} s: {cause}")
                self._changed.wait(min(left_s, SLEEP_S_MAX))
