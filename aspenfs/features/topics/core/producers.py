"""Decides which messages of a producer are repetitions, and records the new ones.

A producer's row has the numbers and places of its last batch. That suffices for a producer that aspenfs
numbers itself. One that a user names may send numbers out of order, or share its name with another caller. So
each of its messages leaves a fingerprint: hashes of the caller and of the content. A number is skipped only
if its fingerprint matches. Older releases ignore these further rows, and remove them when they expire.

Each local user has producers of their own, so that nobody can use up another's numbers. But one account may
have another uid on each host. So a queue also skips a message that a *namesake* has stored under the same
number: that is another user's producer of the same name.
"""

import re
from collections.abc import Mapping, Sequence
from functools import partial
from hashlib import blake2s
from itertools import groupby
from typing import Any, Final

from aspenfs import errors
from aspenfs.features.topics.core import rows
from aspenfs.features.topics.core.model import DELAY_HEADER
from aspenfs.features.topics.core.pending_txn import PendingTxn
from aspenfs.state_machine.keys import pack_u64

_HASH_BYTES: Final = 6
_BLOCK: Final = 128  # numbers whose fingerprints share a row; a largest batch writes 9 rows
# The keys of the further rows begin like those of a topic with the id 0, which does not exist.
_FINGERPRINTS = pack_u64(0) + b"f"
_RUN = pack_u64(0) + b"r"
_USERS = pack_u64(0) + b"u"
_USERS_MAX: Final = 16  # the last ones of a name; each has the fingerprints of all that it has sent
_USER_PREFIX: Final = re.compile(rb"uid:[0-9]{1,10}:")


def of_user(uid: int, name: bytes) -> bytes:
    """Returns the whole name of a local user's producer. Those of root and of logins need no prefix."""
    return b"uid:%d:%s" % (uid, name)


def of_login(name: bytes) -> bytes:
    """Returns the whole name of a login's producer, which is never that of an ordinary user's."""
    return of_user(0, name) if _USER_PREFIX.match(name) else name


def short_hash(*fields: Any) -> bytes:
    """Returns the hash by which a fingerprint names a caller or a message."""
    return blake2s(rows.pack(*fields), digest_size=_HASH_BYTES).digest()


def _block_of(producer_id: bytes, number: int) -> bytes:
    """Returns the name of the row that has a number's fingerprint."""
    return _FINGERPRINTS + pack_u64(number // _BLOCK) + producer_id


class Producer:
    """One producer of one topic, during one request. Without a `caller` it keeps no fingerprints."""

    def __init__(self, txn: PendingTxn, topic_id: int, name: bytes, caller: bytes | None) -> None:
        self._txn = txn
        self._topic = pack_u64(topic_id)
        self._id = self._topic + name
        prefix = _USER_PREFIX.match(name)
        self._user = prefix[0] if prefix else b""
        self._given_name = name.removeprefix(self._user)
        self._caller = caller
        # Its last batch had the numbers from `_begin` up to `_end`.
        self._begin, self._places = self._get(self._id) or (0, ())
        self._end = self._begin + len(self._places)
        self._unchecked_end = self._end  # numbers below it were published without fingerprints
        if caller is not None and (run := self._get(_RUN + self._id)):
            unchecked_end, _, end, _ = run
            if end == self._end:  # otherwise a batch without fingerprints has come since
                self._unchecked_end = unchecked_end

    def repeated(self, sequence: int, messages: Sequence[Any]) -> list[Any]:
        """Returns the places of the first messages, as far as they are stored already.

        One from before the last batch has the place None. Raises Stale if a message is neither new nor a
        repetition.
        """
        numbers = range(sequence, min(self._end, sequence + len(messages)))
        if self._caller is not None:
            fingerprinted = range(max(sequence, self._unchecked_end), numbers.stop)
            for block, block_numbers in groupby(fingerprinted, self._block):
                fingerprints = self._get(block)
                known = {slot: hashes for slot, *hashes in fingerprints}
                for number in block_numbers:
                    self._check(number, messages[number - sequence], *known.get(number % _BLOCK, ()))
                # A growing file may be published from its start each day, so its fingerprints must last.
                if self._txn.get(self._key(block)) is None:
                    self._set(block, *fingerprints)
        return [self._places[number - self._begin] if number >= self._begin else None for number in numbers]

    def _check(self, number: int, message: Any, caller: bytes | None = None, content: bytes = b"") -> None:
        """Checks a message against the fingerprint of its number, which has no `caller` if it is missing."""
        if caller is None:
            raise errors.Stale(
                f"this producer is at number {self._end - 1}, and number {number} was not stored in the last "
                f"24 hours; to publish the message, give it a new producer, or a number from {self._end} on"
            )
        if content == self._content(message):
            return
        if caller != self._caller:
            raise errors.Stale(
                f"another caller has stored a different message as number {number} of this producer: "
                "give each producer a name of its own"
            )
        raise errors.Stale(
            f"this producer has stored a different message as number {number}, so this batch was not "
            f"published: give new input a new producer, or continue at sequence number {self._end}"
        )

    def stored_by_namesakes(self, messages: Mapping[int, Any]) -> set[int]:
        """Returns the numbers, which are the keys of `messages`, under which a namesake has the same one."""
        stored_numbers = set()
        for user in {b"", *self._get(self._users_row())} - {self._user}:
            namesake = self._topic + user + self._given_name
            for block, block_numbers in groupby(messages, partial(_block_of, namesake)):
                contents = {slot: content for slot, _, content in self._get(block)}
                for number in block_numbers:
                    content = contents.get(number % _BLOCK)
                    if content and content == self._content(messages[number]):
                        stored_numbers.add(number)
        return stored_numbers

    def record_user(self) -> None:
        """Lets the namesakes find this producer. They always look for the one without a prefix."""
        if self._user:
            others = [user for user in self._get(self._users_row()) if user != self._user]
            self._set(self._users_row(), self._user, *others[: _USERS_MAX - 1])

    def _users_row(self) -> bytes:
        return _USERS + self._topic + self._given_name

    def record(self, sequence: int, messages: Sequence[Any], places: Sequence[Any]) -> None:
        """Records a batch that ends in new messages."""
        self._set(self._id, sequence, places)
        if self._caller is None:
            return
        numbers = range(max(sequence, self._end), sequence + len(messages))
        self._set(_RUN + self._id, self._unchecked_end, numbers.stop, numbers.stop, None)
        for block, block_numbers in groupby(numbers, self._block):
            added = [
                (number % _BLOCK, self._caller, self._content(messages[number - sequence]))
                for number in block_numbers
            ]
            # A block can outlast the producer's row, whose numbers then begin anew.
            earlier = [fingerprint for fingerprint in self._get(block) if fingerprint[0] < added[0][0]]
            self._set(block, *earlier, *added)

    def _content(self, message: Any) -> bytes:
        payload, key, headers, upload = message
        # A producer may compute the delay anew for each attempt.
        headers = {name: value for name, value in headers.items() if name != DELAY_HEADER}
        # Each attempt uploads a large payload under a new id.
        chunks = rows.digests(self._txn.get(rows.UPLOAD + upload) or b"") if upload else []
        return short_hash(payload, key, sorted(headers.items()), chunks)

    def _block(self, number: int) -> bytes:
        return _block_of(self._id, number)

    def _get(self, name: bytes) -> tuple[Any, ...]:
        row = self._txn.get(self._key(name)) or self._txn.get(self._key(name, days_ago=1))
        return rows.unpack(row) if row else ()

    def _set(self, name: bytes, *fields: Any) -> None:
        self._txn.set(self._key(name), rows.pack(*fields))

    def _key(self, name: bytes, days_ago: int = 0) -> bytes:
        """Returns a row's key. It has the day of its writing, so that old rows can go as one range."""
        return rows.PRODUCER + pack_u64(self._txn.now_ms // rows.DAY_MS + 1 - days_ago) + name
