"""An event, its position in the stream, and its form as a CloudEvent (CloudEvents 1.0, JSON format)."""

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Any, Final, NamedTuple

from aspenfs import errors
from aspenfs.formats.rfc3339 import format_time

GAP: Final = "gap"
CHECK_REPORTED: Final = "forge.check.reported"
_OF_ITEMS: Final = ("opened", "closed", "reopened", "edited", "retitled", "labeled", "assigned", "commented",
                    "comment_edited")  # fmt: skip
TYPES: Final = (
    *(f"kv.{name}" for name in ("write", "delete", "batch", "expired")),
    "lease.expired",
    *(f"files.{name}" for name in ("create", "write", "rename", "unlink", "attributes")),
    *(f"secrets.{name}" for name in ("write", "metadata", "destroy", "delete")),
    "forge.ref_update",
    *(f"forge.repository.{name}" for name in ("created", "renamed", "deleted")),
    *(f"forge.issue.{name}" for name in _OF_ITEMS),
    *(f"forge.patch.{name}" for name in (*_OF_ITEMS, "revised", "merged", "linked")),
    *(f"forge.patch.{name}" for name in ("retargeted", "drafted", "ready")),
    *(f"forge.patch.review_{name}" for name in ("requested", "unrequested", "dismissed")),
    *(f"forge.patch.thread_{name}" for name in ("opened", "resolved", "reopened")),
    *(f"forge.review.{name}" for name in ("approved", "changes_requested", "withdrawn")),
    CHECK_REPORTED,
    *(f"cluster.{name}" for name in ("leader_change", "membership_change", "node_down", "node_up")),
    "raft.snapshot",
    *(f"condition.{name}" for name in ("raise", "clear")),
    GAP,
)

Envelope = Mapping[str, Any]
# The first turns an envelope of schema version 1 into one of version 2, and so on. A change that would break
# a consumer adds a step here, and events of the new version to tests/golden/events/.
UPCASTS: Final[Sequence[Callable[[Envelope], Envelope]]] = ()
SCHEMA_VERSION: Final = 1 + len(UPCASTS)

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_CONTROLS: Final = re.compile(r"[\x00-\x1f\x7f-\x9f]")


class StreamPosition(NamedTuple):
    """A place in the event stream. The next event to read is the first one at or after it."""

    revision: int
    ordinal: int = 0

    @classmethod
    def after(cls, id_: str) -> StreamPosition | None:
        """Returns the position after an event's id or a `preceding_id`, or None if the text is neither."""
        match = re.fullmatch(r"([0-9]{1,18})\.([0-9]{1,9}|gap|end)", id_.strip())
        if match is None:
            return None
        # After REVISION.gap and REVISION.end comes the start of the next revision.
        return cls(int(match[1]), int(match[2]) + 1) if match[2].isdigit() else cls(int(match[1]) + 1)

    @property
    def preceding_id(self) -> str:
        """The id after which a follower continues at this position, whether or not an event has that id."""
        return f"{self.revision}.{self.ordinal - 1}" if self.ordinal else f"{self.revision - 1}.end"


@dataclass(frozen=True, slots=True)
class StreamEvent:
    """One event of the stream.

    `subject` is a path below the mount; `ordinal` numbers the events of a revision from 0. The stream, not
    the decoder, fills in the fields from `revision` to `is_last`.

    The last three fields are not in the envelope. `also` lists further subjects of the event. `below` lists
    prefixes: the event may concern any subject below them.
    """

    type: str
    subject: str
    data: Mapping[str, Any]
    revision: int = 0
    ordinal: int = 0
    time_ns: int = 0
    source: str = ""
    is_last: bool = field(default=False, compare=False)  # of its revision
    also: Sequence[str] = field(default=(), compare=False)
    below: Sequence[str] = field(default=(), compare=False)

    @property
    def id(self) -> str:
        """The event's id, which is unique within `source` and equal on all nodes."""
        return f"{self.revision}.{GAP if self.type == GAP else self.ordinal}"

    @property
    def following(self) -> StreamPosition:
        """The position at which a follower continues after this event."""
        return (
            StreamPosition(self.revision + 1)
            if self.is_last
            else StreamPosition(self.revision, self.ordinal + 1)
        )

    def envelope(self) -> dict[str, Any]:
        return {
            "specversion": "1.0",
            "id": self.id,
            "source": self.source,
            "type": self.type,
            "subject": self.subject,
            "time": format_time(self.time_ns, decimals=6),
            "datacontenttype": "application/json",
            "schemaversion": SCHEMA_VERSION,
            "revision": str(self.revision),  # an integer attribute of CloudEvents has 32 bits
            "ordinal": self.ordinal,
            "data": dict(self.data),
        }


def from_envelope(
    envelope: Envelope, upcasts: Sequence[Callable[[Envelope], Envelope]] = UPCASTS
) -> StreamEvent:
    """Decodes a CloudEvent, and upgrades it to this release's schema.

    Raises NotSupported if its schema is newer, and InvalidArgument if it is malformed.
    """
    version = _attribute(envelope, "schemaversion", int)
    if version > 1 + len(upcasts):
        raise errors.NotSupported(
            f"the event {envelope.get('type')!r:.80} has schema version {version}, and this release reads "
            f"versions up to {1 + len(upcasts)}: upgrade aspenfs on this host"
        )
    if version < 1:
        raise errors.InvalidArgument(f"invalid event: bad schema version {version}")
    for step in upcasts[version - 1 :]:
        envelope = step(envelope)
    kind, subject, source, time, revision = (
        _attribute(envelope, name, str) for name in ("type", "subject", "source", "time", "revision")
    )
    data = _attribute(envelope, "data", dict)
    ordinal = _attribute(envelope, "ordinal", int)
    try:
        time_ns = (datetime.fromisoformat(time) - _EPOCH) // timedelta(microseconds=1) * 1000
        return StreamEvent(kind, subject, data, int(revision), ordinal, time_ns, source, is_last=kind == GAP)
    except TypeError, ValueError:
        raise errors.InvalidArgument(
            f"invalid event: bad time {time!r:.40} or revision {revision!r:.40}"
        ) from None


def _attribute(envelope: object, name: str, kind: type) -> Any:
    value = envelope.get(name) if isinstance(envelope, Mapping) else None
    if type(value) is not kind:
        raise errors.InvalidArgument(f"invalid event: {name} must be {kind.__name__}")
    return value


def subject_of(path: bytes) -> str:
    r"""Returns `path` as text, with \xNN for control characters and for bytes that are not UTF-8."""
    return _CONTROLS.sub(lambda match: f"\\x{ord(match[0]):02x}", path.decode(errors="backslashreplace"))
