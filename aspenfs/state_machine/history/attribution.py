"""Names the *writer* of each value and deletion of a key, from feature level 8 on.

1. An entrance runs its request inside `WritingAs`. A local one knows only the numbers of its caller.
2. The engine adds the names, and sends the writer and the time with the command, as a *stamp*.
3. Evaluation stores the stamp as an attribute of the new value or the tombstone (`attributed`).

    stamp = i64 time in ns, big-endian | msgpack array of the fields of `Writer`, less defaults at its end

No request has a parameter for any of this. Step 3 is part of the log's format. Secrets take the writer of
step 2 into their sealed metadata.
"""

import struct
from contextvars import ContextVar
from functools import lru_cache
from typing import Any, Final, NamedTuple

import msgpack

from aspenfs.state_machine.types import Record

BY: Final = "by"  # the attribute with the stamp of a value or tombstone
PERMISSIONS_BY: Final = "permissions_by"  # and with that of the value's last chmod(2) or chown(2)
NAME_CHARS_MAX: Final = 128  # of each name in a writer, since each value stores them
NOT_RECORDED: Final = "Changes from before feature level 8 have no writer."
_PERMISSIONS: Final = ("mode", "uid", "gid")
_TIME: Final = struct.Struct(">q")
_WRITE_NS: Final = 10**9  # from the write(2) that sets a file's time to the stamp of its commit
_WRITERS_KEPT: Final = 1024  # in their encoded and their decoded form


class Writer(NamedTuple):
    """The maker of a change. Each reader of the value can see it, so it has no address and no accessor.

    With a `client`, the two accounts are that client's claim. A new field comes last, and has a default.
    """

    uid: int | None = None
    login_uid: int | None = None  # of the user behind sudo or su, if that differs
    account: str = ""  # the name of `uid` on its host
    login: str = ""  # the name of `login_uid`
    person: str = ""  # the name of an entity, or of the holder of a token
    entity_id: str = ""
    host: str = ""  # the member that has served the request
    client: str = ""
    is_expiry: bool = False  # nobody has made the change: a lifetime has ended
    made_by: str = ""  # who has made the token, if `person` is only its display name, and that was not root

    @classmethod
    @lru_cache(_WRITERS_KEPT)
    def of_process(cls, uid: int, login_uid: int | None) -> Writer:
        return cls(uid, None if login_uid == uid else login_uid)

    @classmethod
    def of_fields(cls, fields: Any) -> Writer:
        """Names a stored array, and ignores the fields that a later release has added."""
        return cls(*fields[: len(cls._fields)])

    @property
    def user(self) -> str:
        """The person or account without the place, such as "alice as root"."""
        if self.is_expiry:
            return "expiry"
        if self.client:
            return self._holder or f"client {self.client}"
        return self._accounts(self._holder)

    @property
    def _holder(self) -> str:
        return f"{self.person} (made by {self.made_by})" if self.made_by else self.person

    @property
    def label(self) -> str:
        """The whole writer in words."""
        if not self.client:
            return f"{self.user} on {self.host}" if self.host else self.user
        owner = f"{self._holder} on " if self.person else ""
        claim = "" if self.uid is None else f" (claims {self._accounts('')})"
        return f"{owner}client {self.client}{claim}"

    def _accounts(self, person: str) -> str:
        """Returns the person and the accounts in words, such as "alice as root" or "www (login bob)"."""
        if self.uid is None:
            return person or "anonymous"
        account = self.account or f"uid {self.uid}"
        login = "" if self.login_uid is None else self.login or f"uid {self.login_uid}"
        if self.uid == 0:
            person = person or login
        text = account if person in ("", account) else f"{person} as {account}"
        # Linux lets a process without a login uid choose one, so only root's stands in the first place.
        return f"{text} (login {login})" if login and self.uid else text

    def is_called(self, name: str) -> bool:
        """Whether `name` is one of its names or uids, in any case."""
        uids = [str(uid) for uid in (self.uid, self.login_uid) if uid is not None]
        people = self.person, self.made_by, self.entity_id, self.account, self.login
        generated = [f"entity_{self.entity_id[:8]}"] if self.entity_id else []  # `person` may be a login
        return name.lower() in map(str.lower, (*people, *generated, self.host, self.client, *uids))

    def as_json(self) -> dict[str, Any]:
        fields = {name: None if value == "" else value for name, value in self._asdict().items()}
        return {"label": self.label, **fields}


EXPIRY: Final = Writer(is_expiry=True)
CURRENT_WRITER: Final[ContextVar[Writer | None]] = ContextVar("writer", default=None)  # of the running call


class WritingAs:
    """Attributes the changes of a block to `writer`. As a generator it would cost three times as much."""

    __slots__ = ("_token", "_writer")

    def __init__(self, writer: Writer | None) -> None:
        self._writer = writer

    def __enter__(self) -> None:
        self._token = CURRENT_WRITER.set(self._writer)

    def __exit__(self, *_: object) -> None:
        CURRENT_WRITER.reset(self._token)


def storable(name: str) -> str:
    """Returns a name as a writer may have it: short, and safe on a terminal."""
    return "".join(char if char.isprintable() else "?" for char in name[:NAME_CHARS_MAX])


def label_of(writer: Writer | None) -> str:
    return "unknown" if writer is None else writer.label


# --- stamps; an empty one means that the writer is unknown ---


def new_stamp(time_ns: int, writer: Writer) -> bytes:
    return _TIME.pack(time_ns) + _encoded(writer)


def with_time(stamp: bytes, time_ns: int) -> bytes:
    return _TIME.pack(time_ns) + stamp[_TIME.size :] if stamp else b""


def stamp_of(record: Record, attribute: str = BY) -> bytes:
    stamp = record.attributes.get(attribute)
    return stamp if isinstance(stamp, bytes) else b""


def time_in(stamp: bytes) -> int:
    """Returns the time of a stamp in ns, or 0."""
    return _TIME.unpack_from(stamp)[0] if stamp else 0


def time_of_write(stamp: bytes, file_ns: int) -> int:
    """Returns when a value was written. That is its file's time, unless `cp -p` or touch(1) has set another.

    Without a stamp, only the file's time is known.
    """
    is_files_time_wrong = stamp and abs(time_in(stamp) - file_ns) > _WRITE_NS
    return time_in(stamp) if is_files_time_wrong else file_ns


def writer_in(stamp: bytes) -> Writer | None:
    return _decoded(stamp[_TIME.size :]) if stamp else None


@lru_cache(_WRITERS_KEPT)
def _encoded(writer: Writer) -> bytes:
    fields = list(writer)
    while fields and fields[-1] == Writer()[len(fields) - 1]:  # defaults at the end need no room
        fields.pop()
    return bytes(msgpack.packb(fields))


@lru_cache(_WRITERS_KEPT)
def _decoded(encoded: bytes) -> Writer:
    return Writer.of_fields(msgpack.unpackb(encoded))


# --- evaluation ---


def attributed(record: Record, previous: Record | None, stamp: bytes) -> Record:
    """Returns the new record of a user's key with its stamps. `stamp` is that of the command.

    A rename or a restore brings the stamps of another record along, so those in `record` never count.
    """
    by = stamp
    permissions_by = b""
    if previous is not None and previous.value == record.value:
        # The history shows the last of equal versions, so touch(1) would otherwise take the blame.
        by = stamp_of(previous)
        is_same = all(record.attributes.get(name) == previous.attributes.get(name) for name in _PERMISSIONS)
        permissions_by = stamp_of(previous, PERMISSIONS_BY) if is_same else stamp
    if permissions_by or PERMISSIONS_BY in record.attributes:
        record = with_stamp(record, PERMISSIONS_BY, permissions_by)
    return with_stamp(record, BY, by)


def with_stamp(record: Record, attribute: str, stamp: bytes) -> Record:
    """Returns a record that has `stamp` in this attribute, or lacks the attribute if `stamp` is empty."""
    held = record.attributes.get(attribute, b"")
    if held == stamp:
        return record
    attributes = {**record.attributes, attribute: stamp}
    if not stamp:
        del attributes[attribute]
    elif not held:
        attributes = dict(sorted(attributes.items()))  # the order of a record that is read from the disk
    # `attributes` is the last of a record's seven fields. This is faster than `_replace`.
    return tuple.__new__(Record, (*record[:6], attributes))
