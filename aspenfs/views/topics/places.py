"""The layout of topics/: what a path can be, and its inode number while the kernel knows it."""

from collections.abc import Mapping
from enum import Enum, auto
from stat import S_IFDIR, S_IFREG
from typing import Final, Literal, NamedTuple

from aspenfs import errors
from aspenfs.events.topics.catalog import Catalog
from aspenfs.events.topics.model import Topic

ROOT_INO: Final = 1


class Kind(Enum):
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


class Access(NamedTuple):
    """`shared`: further mode bits if the topic lists users for `act`. open(2) then checks the list."""

    mode: int
    shared: int = 0
    act: Literal["publish", "consume"] | None = None


ACCESS: Final[Mapping[Kind, Access]] = {
    **dict.fromkeys((Kind.ROOT, Kind.GROUPS), Access(S_IFDIR | 0o755)),
    **dict.fromkeys((Kind.TOPIC, Kind.PARTITION, Kind.GROUP), Access(S_IFDIR | 0o555)),
    **dict.fromkeys((Kind.INFO, Kind.LAG, Kind.SKIPPED), Access(S_IFREG | 0o444)),
    **dict.fromkeys((Kind.TMP, Kind.NEW), Access(S_IFDIR | 0o755, 0o1022, "publish")),
    **dict.fromkeys((Kind.PUBLISH, Kind.PUBLISH_KEYED), Access(S_IFREG | 0o200, 0o022, "publish")),
    **dict.fromkeys(
        (Kind.STREAM, Kind.MESSAGE, Kind.NEXT, Kind.RECEIVE), Access(S_IFREG | 0o400, 0o044, "consume")
    ),
    **dict.fromkeys((Kind.ACK, Kind.NACK, Kind.EXTEND), Access(S_IFREG | 0o200, 0o022, "consume")),
    Kind.DRAFT: Access(S_IFREG | 0o600, 0, "publish"),
}


def _by_name(*kinds: Kind) -> dict[bytes, Kind]:
    return {kind.name.lower().replace("_", "-").encode(): kind for kind in kinds}


FIXED: Final = {
    Kind.TOPIC: _by_name(
        Kind.INFO, Kind.PUBLISH, Kind.PUBLISH_KEYED, Kind.TMP, Kind.NEW, Kind.STREAM, Kind.GROUPS
    ),
    Kind.GROUP: _by_name(Kind.INFO, Kind.NEXT, Kind.ACK, Kind.NACK, Kind.EXTEND, Kind.LAG, Kind.SKIPPED),
}


class Place(NamedTuple):
    """`number`: the offset of a message, the serial of a draft, the process that looks at a stream, the
    milliseconds that `receive` waits."""

    kind: Kind
    topic: str = ""
    topic_id: int = 0
    group: str = ""
    partition: int = 0
    number: int = 0

    def find(self, catalog: Catalog) -> Topic:
        """NotFound, also for a new topic of the same name: it has other offsets, and perhaps other users."""
        found = catalog.topic(self.topic)
        if found.id != self.topic_id:
            raise errors.NotFound(f"topic {self.topic} was deleted")
        return found

    @property
    def parent(self) -> "Place":
        """Of a directory."""
        if self.kind in (Kind.ROOT, Kind.TOPIC):
            return Place(Kind.ROOT)
        return Place(Kind.GROUPS if self.kind is Kind.GROUP else Kind.TOPIC, self.topic, self.topic_id)


class Inodes:
    def __init__(self) -> None:
        self._places = {ROOT_INO: Place(Kind.ROOT)}
        self._inos = {Place(Kind.ROOT): ROOT_INO}
        self._last = ROOT_INO

    def ino(self, place: Place) -> int:
        if place not in self._inos:
            self._last += 1
            self._inos[place], self._places[self._last] = self._last, place
        return self._inos[place]

    def place(self, ino: int) -> Place:
        if ino not in self._places:
            raise errors.Stale(f"inode {ino} is forgotten")
        return self._places[ino]

    def forget(self, ino: int) -> None:
        place = self._places.get(ino)
        if place is not None and ino != ROOT_INO:
            del self._places[ino], self._inos[place]
