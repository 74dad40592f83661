"""The interface by which a tree turns the changes of its rows into events (`Feature.events`)."""

from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

from aspenfs.features.events.core.envelope import StreamEvent
from aspenfs.host.local_user import LocalUser
from aspenfs.state_machine.journal import JournalEntry


class EventDecoder(NamedTuple):
    """Turns journal entries into the events of one tree.

    `decode` gets an entry with only the changes whose keys begin with one of `rows`. It must return the same
    number of events, in the same order, on every node and at any later time, because positions count them.

    The types and subjects of its events begin with one of `types` and `subjects`, so followers of other
    events can skip it. `forget` frees its caches when nobody reads events.

    `shows` returns whether a local user, who follows a prefix of subjects, may see one of its events. Without
    it, only root and the daemon's user see them. `check_start` raises Compacted if that user cannot follow
    the prefix from a revision on.
    """

    rows: tuple[bytes, ...]
    types: tuple[str, ...]
    subjects: tuple[str, ...]
    decode: Callable[[JournalEntry], Awaitable[Sequence[StreamEvent]]]
    forget: Callable[[], None] = lambda: None
    shows: Callable[[LocalUser, str, StreamEvent], bool] | None = None
    check_start: Callable[[LocalUser, str, int], Awaitable[None]] | None = None
