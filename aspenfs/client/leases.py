"""Grants and renews leases. `Lease` keeps one alive in a thread."""

import os
import threading
from collections.abc import Callable
from functools import partial
from typing import Final

from aspenfs import errors
from aspenfs.client.connection import TRANSIENT, ControlClient, retried

RENEWALS_PER_TTL: Final = 3
_ID_BYTES: Final = 6  # short enough to read aloud; a clash is noticed and another id is drawn
_RETRY_S: Final = 0.25
_REVOKE_S: Final = 5.0


def new_id() -> int:
    return int.from_bytes(os.urandom(_ID_BYTES), "big") or 1


def grant(client: ControlClient, ttl_ms: int, lease: int | None = None) -> int:
    """Grants a lease and returns its id. The client chooses the id, so a retry after a lost reply grants no
    second lease.
    """
    while True:
        chosen = lease or new_id()
        try:
            client.call("lease.grant", ttl_ms=ttl_ms, lease=chosen)
        except errors.AlreadyExists:
            if client.repeated:
                return chosen  # the first request was carried out, its answer was lost
            if lease is not None:
                raise
            continue
        return chosen


def renew(client: ControlClient, lease: int) -> int:
    """Renews a lease and returns its TTL in ms."""
    return int(client.call("lease.keepalive", lease=lease).result["ttl_ms"])


def renew_patiently(client: ControlClient, lease: int, on_outage: Callable[[Exception], object]) -> int:
    """Renews a lease as `renew` does, through any outage, unless the daemon has never answered."""
    request = partial(renew, client, lease)
    return retried(client, request, TRANSIENT, waits=lambda: True, on_outage=on_outage, pause_s=_RETRY_S)


def try_revoke(connect: Callable[..., ControlClient], lease: int, ttl_s: float) -> bool:
    """Revokes a lease on a new connection. Returns False if that failed, so it may stay until it expires."""
    try:
        with connect(timeout_s=min(_REVOKE_S, ttl_s)) as client:
            client.call("lease.revoke", lease=lease)
    except errors.AspenError as error:
        return isinstance(error, errors.LeaseNotFound)
    return True


class Lease:
    """A lease that a thread keeps alive, through restarts and outages, until `revoke` or the end of its
    `with` block. `Client.lease` makes one. `id` is what `put` takes.
    """

    def __init__(self, connect: Callable[..., ControlClient], ttl_s: float) -> None:
        self._connect = connect
        self._client = connect()
        self.ttl_s = ttl_s
        self._ended = threading.Event()
        self._failure: Exception | None = None
        try:
            self.id = retried(self._client, partial(grant, self._client, round(ttl_s * 1000)))
        except BaseException:
            self._client.close()
            raise
        threading.Thread(target=self._keep_alive, daemon=True).start()

    def __enter__(self) -> Lease:
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        self.revoke()
        if kind is None:
            self.check()

    def check(self) -> None:
        """Raises LeaseNotFound if a renewal has found that the lease had expired, or was revoked by
        another client.
        """
        if self._failure is not None:
            raise self._failure

    def wait_lost(self, timeout_s: float | None = None) -> bool:
        """Waits until the lease is lost, and returns True. Returns False at the timeout or after `revoke`."""
        self._ended.wait(timeout_s)
        return self._failure is not None

    def revoke(self) -> bool:
        """Revokes the lease and deletes its keys. Returns False if that failed; it then expires."""
        self._ended.set()
        self._client.cancel()
        return try_revoke(self._connect, self.id, self.ttl_s)

    def _keep_alive(self) -> None:
        try:
            with self._client:
                while not self._ended.wait(self.ttl_s / RENEWALS_PER_TTL):
                    renew_patiently(self._client, self.id, lambda _: None)
        except Exception as error:  # the owner reports it
            if not self._ended.is_set():
                self._failure = error
            self._ended.set()
