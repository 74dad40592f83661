"""Derives from the timeline of an issue or patch whom it mentions, and who has got an answer.

Nothing is stored. People take part in an item by opening, commenting on, reviewing, closing, reopening or
merging it. A comment by somebody else answers all who have taken part before. An answer or a mention waits
until its person next takes part. Former texts are not kept, so an edit mentions anew everybody whom the text
names, except the editor. Imported texts neither mention nor answer: their names are those of another forge.
"""

from collections import defaultdict
from collections.abc import Callable, Generator
from typing import Final, NamedTuple

from aspenfs.features.forge.core import rows
from aspenfs.features.forge.core.tracker.issue_store import ACTIVITY, comment_ids, unpack
from aspenfs.features.forge.core.tracker.items import WITHDRAW, ItemComment, ItemEvent, TrackerItem
from aspenfs.features.forge.core.tracker.mention_syntax import mentioned_names
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import prefix_end

# After rows.IMPORT and a repository's id, these begin the records of items and comments (`importer.py`).
IMPORTED_ITEM: Final = b"i"
_IMPORTED_ENTRY: Final = b"e"
_TITLE: Final = "title"
_BODY: Final = "body"
_TAKING_PART: Final = ("reviewed", "closed", "reopened", "merged")  # actions of events


class Act(NamedTuple):
    """Something that a person has done. `position` is its place in the item's timeline, from 1."""

    position: int
    author: str
    time_ns: int


class Conversation(NamedTuple):
    """The mentions and the latest comment of an item, and who has taken part in it.

    `mentions` maps a name in lower case to the latest writing of a text that mentions it. `participations`
    has the latest act by which each person has taken part. `is_user`, below, tells whether the user had a
    name, in lower case, at a time.
    """

    mentions: dict[str, Act]
    last_comment: Act | None
    participations: tuple[Act, ...]

    @property
    def addressees(self) -> set[str]:
        """The names, in lower case, for which a mention or an answer may wait."""
        comment_position = self.last_comment.position if self.last_comment else 0
        answered = (act.author.lower() for act in self.participations if act.position < comment_position)
        return {*self.mentions, *answered}

    @property
    def latest_ns(self) -> int:
        """The time of the latest mention or answer."""
        return max(act.time_ns for act in (*self.mentions.values(), self.last_comment) if act)

    def mention_of(self, is_user: Callable[[str, int], bool]) -> Act | None:
        """Returns the writing that has mentioned a user last, unless they have taken part since."""
        writings = [act for name, act in self.mentions.items() if is_user(name, act.time_ns)]
        if writings and max(writings).position > self._position_of(is_user):
            return max(writings)
        return None

    def answer_to(self, is_user: Callable[[str, int], bool]) -> Act | None:
        """Returns the latest comment, if the user has taken part before it and not since."""
        if self.last_comment and 0 <= self._position_of(is_user) < self.last_comment.position:
            return self.last_comment
        return None

    def _position_of(self, is_user: Callable[[str, int], bool]) -> int:
        """Returns the position at which the user has last taken part, or -1."""
        own_positions = [
            act.position for act in self.participations if is_user(act.author.lower(), act.time_ns)
        ]
        return max(own_positions, default=-1)


class _Timeline:
    """The texts of an item with the acts that have written them, and the acts of taking part."""

    def __init__(self, item: TrackerItem, body: str) -> None:
        opening = Act(0, item.author, item.created_ns)
        # The key of a text is _TITLE, _BODY, or the number of its comment in digits.
        self.texts = {_TITLE: item.title, _BODY: body}
        self.writings = defaultdict[str, list[Act]](list, {_TITLE: [opening], _BODY: [opening]})
        self.participations = {item.author.lower(): opening}  # the latest of each name in lower case
        self.last_comment: Act | None = None

    def add(self, position: int, entry: ItemComment | ItemEvent) -> None:
        act = Act(position, entry.author, entry.created_ns)
        if isinstance(entry, ItemComment):
            self.texts[str(entry.number)] = entry.text
            self.writings[str(entry.number)].append(act)
            self.participations[entry.author.lower()] = act
            self.last_comment = act
        elif entry.action == "retitled":
            self.writings[_TITLE].append(act)
        elif entry.action == "edited":
            self.writings[_BODY].append(act)
        elif entry.action == "comment-edited":
            self.writings[entry.details["comment"]].append(act)
        elif entry.action in _TAKING_PART and entry.details.get("verdict") != WITHDRAW:
            self.participations[entry.author.lower()] = act

    def unanswered(self, text_key: str, name: str) -> Act | None:
        """Returns the act by which somebody else has last written a text, unless its mention has ended."""
        by_others = (act for act in reversed(self.writings[text_key]) if act.author.lower() != name)
        writing = next(by_others, None)
        if writing is None:
            return None
        own_act = self.participations.get(name)
        return None if own_act is not None and own_act.position > writing.position else writing


def read_conversation(
    store: Store, repository_id: bytes, item: TrackerItem, source_number: int, since_ns: int
) -> Generator[None, None, Conversation | None]:
    """Returns the conversation of an item, or None if nothing in it since `since_ns` waits for anybody.

    It reads all rows at once, and then yields after parsing each text. `source_number` is the number that
    the item had in another forge, in case it was imported.
    """
    item_id = repository_id + item.number.to_bytes(4)
    activity = store.get(rows.ACTIVITY + item_id)
    if activity is None or not has_changed_since(activity.value, since_ns):
        return None
    body = store.get(rows.BODY + item_id)
    if body is None:  # its repository is being deleted or restored
        return None
    ids = comment_ids(activity.value)
    if not ids and "@" not in item.title and b"@" not in body.value:
        return None
    imported = _imported_texts(store, repository_id, item.number, source_number, ids)

    # Each entry comes with the revision that has stored it. Within one revision, events come first.
    entries: list[tuple[int, ItemComment | ItemEvent]] = []
    for _, row in store.range(rows.EVENT + item_id, prefix_end(rows.EVENT + item_id)):
        entries.append((row.create_revision, ItemEvent(*unpack(row.value))))
    for number, comment_id in enumerate(ids, 1):
        if str(number) not in imported and (comment_row := store.get(rows.COMMENT + item_id + comment_id)):
            entries.append((comment_row.create_revision, ItemComment(number, *unpack(comment_row.value))))
    timeline = _Timeline(item, body.value.decode())
    for position, (_, entry) in enumerate(sorted(entries, key=lambda pair: pair[0]), 1):
        timeline.add(position, entry)

    mentions: dict[str, Act] = {}
    for text_key, text in timeline.texts.items():
        if text_key in imported or "@" not in text:
            continue
        for name in mentioned_names(text):
            if writing := timeline.unanswered(text_key, name):
                mentions[name] = max(writing, mentions.get(name, writing))
        yield
    conversation = Conversation(mentions, timeline.last_comment, tuple(timeline.participations.values()))
    return conversation if conversation.addressees and conversation.latest_ns >= since_ns else None


def has_changed_since(activity: bytes, since_ns: int) -> bool:
    """Whether an item has a comment or an event from that time on, given the value of its ACTIVITY row."""
    updated_ns: int = ACTIVITY.unpack_from(activity)[0]
    return updated_ns >= since_ns


def _imported_texts(
    store: Store, repository_id: bytes, number: int, source_number: int, ids: list[bytes]
) -> set[str]:
    """Returns the keys of an item's imported texts, given the `ids` of its comments.

    The authors do not tell, because `aspen forge import --user` gives them local names.
    """
    start = rows.IMPORT + repository_id
    recorded = store.get(start + IMPORTED_ITEM + source_number.to_bytes(4))
    if recorded is None or local_number(recorded.value) != number:
        return set()
    imported = {_TITLE, _BODY}
    for comment_number, comment_id in enumerate(ids, 1):
        # The id of an imported comment is the start of the digest that ends the key of its record.
        key_start = start + _IMPORTED_ENTRY + source_number.to_bytes(4) + comment_id
        if store.range(key_start, prefix_end(key_start), limit=1, keys_only=True):
            imported.add(str(comment_number))
    return imported


def local_number(recorded_item: bytes) -> int:
    """Returns the number that an imported item has here, from the value of its IMPORTED_ITEM row."""
    return int(unpack(recorded_item)[0])
