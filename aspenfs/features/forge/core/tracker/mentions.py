"""Derives from the texts of an issue or patch whom it mentions, and who has answered since.

Nothing is stored. A mention ends when its person next comments or reviews, or when the item is closed. Former
texts are not kept, so an edit mentions anew everybody whom the text names, except the editor. Imported texts
mention nobody: their names are those of another forge.
"""

from collections import defaultdict
from collections.abc import Callable, Generator
from typing import Final, NamedTuple

from aspenfs.features.forge.core import rows
from aspenfs.features.forge.core.tracker.issue_store import comment_ids, unpack
from aspenfs.features.forge.core.tracker.items import WITHDRAW, ItemComment, ItemEvent, TrackerItem
from aspenfs.features.forge.core.tracker.mention_syntax import mentioned_names
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import prefix_end

# After rows.IMPORT and a repository's id, these begin the records of items and comments (`importer.py`).
IMPORTED_ITEM: Final = b"i"
_IMPORTED_ENTRY: Final = b"e"
_TITLE: Final = "title"
_BODY: Final = "body"


class Act(NamedTuple):
    """Something that a person has done. `position` is its place in the item's timeline, from 1."""

    position: int
    author: str
    time_ns: int


class ItemMentions(NamedTuple):
    """The mentions of an item that may still wait.

    `writings` maps a name in lower case to the latest writing of a text that mentions it. `answers` has the
    latest comment or review of each person.
    """

    writings: dict[str, Act]
    answers: tuple[Act, ...]

    def waiting_for(self, is_user: Callable[[str, int], bool]) -> Act | None:
        """Returns the writing that has mentioned a user last, unless they have answered it.

        `is_user` tells whether the user had a name, in lower case, at a time.
        """
        writings = [act for name, act in self.writings.items() if is_user(name, act.time_ns)]
        if not writings:
            return None
        latest = max(writings)
        for answer in self.answers:
            if answer.position >= latest.position and is_user(answer.author.lower(), answer.time_ns):
                return None
        return latest


NO_MENTIONS: Final = ItemMentions({}, ())


class _Timeline:
    """The texts of an item with the acts that have written them, and the acts that end mentions."""

    def __init__(self, item: TrackerItem, body: str) -> None:
        opening = Act(0, item.author, item.created_ns)
        # The key of a text is _TITLE, _BODY, or the number of its comment in digits.
        self.texts = {_TITLE: item.title, _BODY: body}
        self.writings = defaultdict[str, list[Act]](list, {_TITLE: [opening], _BODY: [opening]})
        self.answers: dict[str, Act] = {}  # the latest of each author, by the name in lower case
        self.closed_position = -1

    def add(self, position: int, entry: ItemComment | ItemEvent) -> None:
        act = Act(position, entry.author, entry.created_ns)
        if isinstance(entry, ItemComment):
            self.texts[str(entry.number)] = entry.text
            self.writings[str(entry.number)].append(act)
            self.answers[entry.author.lower()] = act
        elif entry.action == "retitled":
            self.writings[_TITLE].append(act)
        elif entry.action == "edited":
            self.writings[_BODY].append(act)
        elif entry.action == "comment-edited":
            self.writings[entry.details["comment"]].append(act)
        elif entry.action == "reviewed" and entry.details["verdict"] != WITHDRAW:
            self.answers[entry.author.lower()] = act
        elif entry.action == "closed":
            self.closed_position = position

    def unanswered(self, text_key: str, name: str) -> Act | None:
        """Returns the act by which somebody else has last written a text, unless its mention has ended."""
        by_others = (act for act in reversed(self.writings[text_key]) if act.author.lower() != name)
        writing = next(by_others, None)
        if writing is None or writing.position < self.closed_position:
            return None
        answer = self.answers.get(name)
        return None if answer is not None and answer.position > writing.position else writing


def read_mentions(
    store: Store, repository_id: bytes, item: TrackerItem, source_number: int
) -> Generator[None, None, ItemMentions]:
    """Returns the mentions of an item. It reads all rows at once, and then yields after parsing each text.

    `source_number` is the number that the item had in another forge, in case it was imported.
    """
    item_id = repository_id + item.number.to_bytes(4)
    body = store.get(rows.BODY + item_id)
    activity = store.get(rows.ACTIVITY + item_id)
    if body is None or activity is None:  # its repository is being deleted or restored
        return NO_MENTIONS
    comment_rows = dict(store.range(rows.COMMENT + item_id, prefix_end(rows.COMMENT + item_id)))
    has_at_sign = "@" in item.title or any(b"@" in row.value for row in (body, *comment_rows.values()))
    if not has_at_sign:
        return NO_MENTIONS

    # Each entry comes with the revision that has stored it. Within one revision, events come first.
    entries: list[tuple[int, ItemComment | ItemEvent]] = []
    for _, row in store.range(rows.EVENT + item_id, prefix_end(rows.EVENT + item_id)):
        entries.append((row.create_revision, ItemEvent(*unpack(row.value))))
    ids = comment_ids(activity.value)
    for number, comment_id in enumerate(ids, 1):
        if comment_row := comment_rows.get(rows.COMMENT + item_id + comment_id):
            entries.append((comment_row.create_revision, ItemComment(number, *unpack(comment_row.value))))
    timeline = _Timeline(item, body.value.decode())
    for position, (_, entry) in enumerate(sorted(entries, key=lambda pair: pair[0]), 1):
        timeline.add(position, entry)
    imported = _imported_texts(store, repository_id, item.number, source_number, ids)

    writings: dict[str, Act] = {}
    for text_key, text in timeline.texts.items():
        if text_key in imported or "@" not in text:
            continue
        for name in mentioned_names(text):
            if writing := timeline.unanswered(text_key, name):
                writings[name] = max(writing, writings.get(name, writing))
        yield
    return ItemMentions(writings, tuple(timeline.answers.values())) if writings else NO_MENTIONS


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
