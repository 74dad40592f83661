"""The recent conversations of all repositories, by the names of those for whom they may wait.

So a request examines only the items that concern its user, however many others have comments.
"""

from collections.abc import Iterator
from itertools import chain
from typing import NamedTuple

from aspenfs.features.forge.core.ports import Principal
from aspenfs.features.forge.core.tracker.items import TrackerItem
from aspenfs.features.forge.core.tracker.mentions import Conversation


class IndexedConversation(NamedTuple):
    repository_id: bytes
    item: TrackerItem  # only with what a list shows
    conversation: Conversation


class ConversationIndex:
    """An entry comes and goes with `put`, and goes by `drop_before`. Its key is the id of its item."""

    def __init__(self) -> None:
        self._entries: dict[bytes, IndexedConversation] = {}
        # By each of `Conversation.addressees`: its entries, and last the one that was put last.
        self._by_name: dict[str, dict[bytes, IndexedConversation]] = {}

    def __contains__(self, item_id: bytes) -> bool:
        return item_id in self._entries

    def put(self, item_id: bytes, entry: IndexedConversation | None) -> None:
        """Replaces the entry of an item. None removes it."""
        if former := self._entries.pop(item_id, None):
            for name in former.conversation.addressees:
                del self._by_name[name][item_id]
                if not self._by_name[name]:
                    del self._by_name[name]
        if entry is not None:
            self._entries[item_id] = entry
            for name in entry.conversation.addressees:
                self._by_name.setdefault(name, {})[item_id] = entry

    def drop_before(self, time_ns: int) -> None:
        expired = [key for key, entry in self._entries.items() if entry.conversation.latest_ns < time_ns]
        for item_id in expired:
            self.put(item_id, None)

    def of(self, who: Principal) -> Iterator[tuple[bytes, IndexedConversation]]:
        """Returns the entries that may wait for a user, the latest first. One with two of the user's names
        comes twice. Use the result before the next await.
        """
        own_name = who.name.lower()
        names = [own_name] if own_name in self._by_name else []
        if who.former_names and who.former_names.latest_ns:
            # Only the time of an act tells whose a name was that somebody has given up.
            names += [name for name in self._by_name if name != own_name and who.former_names.owner(name, 0)]
        return chain.from_iterable(reversed(self._by_name[name].items()) for name in names)
