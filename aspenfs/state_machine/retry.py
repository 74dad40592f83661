"""The bounded loop in which a transaction is planned again after a failed compare."""

from typing import Literal

from aspenfs import errors
from aspenfs.limits import TXN_ATTEMPTS_MAX


class Retry:
    """Counts the attempts at one change, and raises `error(message)` instead of exceeding `limit`.

        retry = Retry()
        while retry.attempt():
            row = store.get(key)
            if (await store.txn([unchanged(row)], [put(key, changed(row))])).succeeded:
                return

    It never waits: a compare fails only because another transaction has succeeded.
    """

    __slots__ = ("_error", "_left", "_message")

    def __init__(
        self,
        message: str = "too many concurrent changes: try again",
        limit: int = TXN_ATTEMPTS_MAX,
        error: type[errors.AspenError] = errors.Conflict,
    ) -> None:
        self._message = message
        self._left = limit
        self._error = error

    def attempt(self) -> Literal[True]:
        """Uses up one attempt. Raises the error if none is left, so a loop over it never ends by itself."""
        if not self._left:
            raise self._error(self._message)
        self._left -= 1
        return True
