"""The keys of lock rows and of the sessions that they name. They lie in the keyspace of files/."""

from typing import Final

from aspenfs.state_machine import leases

SESSION_PREFIX: Final = leases.SESSION_PREFIX
LOCK_PREFIX: Final = b"f/l"
KEPT_LOCKS_PREFIX: Final = b"f/k"
TIMEOUT_KEY: Final = b"f/j"


def session_key(host: int) -> bytes:
    return SESSION_PREFIX + host.to_bytes(8, "big")


def lock_prefix(ino: int) -> bytes:
    return LOCK_PREFIX + ino.to_bytes(8, "big")


def lock_key(ino: int, host: int) -> bytes:
    return LOCK_PREFIX + ino.to_bytes(8, "big") + host.to_bytes(8, "big")


def kept_locks_key(host: int) -> bytes:
    return KEPT_LOCKS_PREFIX + host.to_bytes(8, "big")
