"""The layout of topics/: the kinds of paths and their modes."""

from collections.abc import Mapping
from enum import Enum, auto
from stat import S_IFDIR, S_IFREG
from typing import Final, Literal, NamedTuple

from aspenfs import errors
from aspenfs.features.topics.core.catalog import TopicCatalog
from aspenfs.features.topics.core.model import TopicState


class TopicPathKind(Enum):
    ROOT = auto()
    TOPIC = auto()
    INFO = auto()
    PUBLISH = auto()
    PUBLISH_KEYED = auto()
    TMP = auto()
    DRAFT = auto()
    NEW = auto()
    STREAM = auto()
    PARTITION = auto()
    MESSAGE = auto()
    GROUPS = auto()
    GROUP = auto()
    NEXT = auto()
    RECEIVE = auto()
    ACK = auto()
    NACK = auto()
    EXTEND = auto()
    LAG = auto()
    SKIPPED = auto()


class TopicPathAccess(NamedTuple):
    """The permissions of one kind of path.

    The mode bits `shared` are added if the topic lists users for `act`; open(2) then checks that list.
    """

    mode: int
    shared: int = 0
    act: Literal["publish", "consume"] | None = None


ACCESS: Final[Mapping[TopicPathKind, TopicPathAccess]] = {
    **dict.fromkeys((TopicPathKind.ROOT, TopicPathKind.GROUPS), TopicPathAccess(S_IFDIR | 0o755)),
    **dict.fromkeys(
        (TopicPathKind.TOPIC, TopicPathKind.PARTITION, TopicPathKind.GROUP), TopicPathAccess(S_IFDIR | 0o555)
    ),
    **dict.fromkeys(
        (TopicPathKind.INFO, TopicPathKind.LAG, TopicPathKind.SKIPPED), TopicPathAccess(S_IFREG | 0o444)
    ),
    **dict.fromkeys(
        (TopicPathKind.TMP, TopicPathKind.NEW), TopicPathAccess(S_IFDIR | 0o755, 0o1022, "publish")
    ),
    **dict.fromkeys(
        (TopicPathKind.PUBLISH, TopicPathKind.PUBLISH_KEYED),
        TopicPathAccess(S_IFREG | 0o200, 0o022, "publish"),
    ),
    **dict.fromkeys(
        (TopicPathKind.STREAM, TopicPathKind.MESSAGE, TopicPathKind.NEXT, TopicPathKind.RECEIVE),
        TopicPathAccess(S_IFREG | 0o400, 0o044, "consume"),
    ),
    **dict.fromkeys(
        (TopicPathKind.ACK, TopicPathKind.NACK, TopicPathKind.EXTEND),
        TopicPathAccess(S_IFREG | 0o200, 0o022, "consume"),
    ),
    TopicPathKind.DRAFT: TopicPathAccess(S_IFREG | 0o600, 0, "publish"),
}


def _by_name(*kinds: TopicPathKind) -> dict[bytes, TopicPathKind]:
    return {kind.name.lower().replace("_", "-").encode(): kind for kind in kinds}


# Maps a kind of directory to the names that it always has, each with its kind.
FIXED: Final = {
    TopicPathKind.TOPIC: _by_name(
        TopicPathKind.INFO,
        TopicPathKind.PUBLISH,
        TopicPathKind.PUBLISH_KEYED,
        TopicPathKind.TMP,
        TopicPathKind.NEW,
        TopicPathKind.STREAM,
        TopicPathKind.GROUPS,
    ),
    TopicPathKind.GROUP: _by_name(
        TopicPathKind.INFO,
        TopicPathKind.NEXT,
        TopicPathKind.ACK,
        TopicPathKind.NACK,
        TopicPathKind.EXTEND,
        TopicPathKind.LAG,
        TopicPathKind.SKIPPED,
    ),
}


class TopicPath(NamedTuple):
    """Identifies a file or directory below topics/.

    `number` depends on `kind`: a message's offset, a draft's serial, the pid that reads a stream, or the
    milliseconds that `receive` waits.
    """

    kind: TopicPathKind
    topic: str = ""
    topic_id: int = 0
    group: str = ""
    partition: int = 0
    number: int = 0

    def find(self, catalog: TopicCatalog) -> TopicState:
        """Returns the topic of this path. Raises NotFound if it was deleted.

        That holds even if a new topic has the same name, because that one has other offsets and perhaps other
        users.
        """
        topic = catalog.topic(self.topic)
        if topic.id != self.topic_id:
            raise errors.NotFound(f"topic {self.topic} was deleted")
        return topic

    @property
    def parent(self) -> TopicPath:
        """The parent of this path, which must be a directory."""
        if self.kind in (TopicPathKind.ROOT, TopicPathKind.TOPIC):
            return TopicPath(TopicPathKind.ROOT)
        return TopicPath(
            TopicPathKind.GROUPS if self.kind is TopicPathKind.GROUP else TopicPathKind.TOPIC,
            self.topic,
            self.topic_id,
        )
