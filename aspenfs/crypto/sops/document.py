"""A file as its text plus *slots*: the position and content of each value and comment.

Encryption and decryption replace only the slots, which preserves the author's formatting. Each format has a
subclass that finds the slots and writes values into them.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, ClassVar, Final, NamedTuple

from aspenfs import errors
from aspenfs.crypto.sops.values import EmptyContainer, EncryptedValue, SopsComment, Value, YamlTime

DEPTH_MAX: Final = 100  # of mappings and lists in each other
SLOTS_MAX: Final = 50_000  # parsing this much YAML takes seconds
METADATA: Final = "sops"  # the key, section or key prefix that SOPS reserves for its metadata


class TextEdit(NamedTuple):
    """A replacement of the characters from `start` to `end` by `text`."""

    start: int
    end: int
    text: str


# (list, count): a prefix of a growing list of comments, which thousands of slots can share without copying.
Comments = tuple[Sequence[str], int]


@dataclass(slots=True, eq=False)
class Slot:
    """One value or comment, with its span in the text.

    place     the keys and list indexes that lead to it; for a comment, to its container
    above     the comments that apply to it, for rules that select values by comment
    quote     its original quote character
    column    the column of its container, or -1 in flow style
    clear     how `sops` reads it when it stays unencrypted, if that differs from `value`
    doubt     why it cannot be encrypted as written, or ""
    """

    start: int
    end: int
    place: tuple[str | int, ...]
    value: Value
    above: list[Comments] = field(default_factory=list)
    quote: str = ""
    column: int = -1
    document: int = 0
    clear: Value = None
    doubt: str = ""

    @property
    def path(self) -> str:
        """The path that SOPS authenticates the value with: its keys, without list indexes, each followed by a
        colon.
        """
        return ":".join(self.keys) + ":"

    @property
    def keys(self) -> list[str]:
        return [part for part in self.place if isinstance(part, str)]

    @property
    def comments(self) -> Iterator[str]:
        """The texts of all comments that apply to this slot."""
        return (text for texts, count in self.above for text in islice(texts, count))

    @property
    def name(self) -> str:
        """The dotted path of the slot, for error messages."""
        return ".".join(map(str, self.place)) or "the top"


class SopsDocument(ABC):
    """A parsed file: its text and its slots.

    `metadata` is its `sops` section, or None if it is not encrypted. `documents` counts its YAML documents.
    """

    format: ClassVar[str]

    def __init__(self, text: str) -> None:
        self.text = text
        self.slots: list[Slot] = []
        self.metadata: Mapping[str, Any] | None = None
        self.cuts: list[TextEdit] = []  # edits that remove the existing metadata
        self.documents = 1

    @abstractmethod
    def edit(self, slot: Slot, value: Value) -> TextEdit:
        """Returns the edit that writes `value` into `slot`."""

    @abstractmethod
    def attach(self, metadata: Mapping[str, Any]) -> Sequence[TextEdit]:
        """Returns the edits that add `metadata` to the file as its `sops` section."""

    def add(self, slot: Slot) -> None:
        if len(self.slots) == SLOTS_MAX:
            raise errors.InvalidArgument(f"the file has too many values: the limit is {SLOTS_MAX:,}")
        self.slots.append(slot)

    def render(self, values: Sequence[Value], metadata: Mapping[str, Any] | None = None) -> str:
        """Returns the text with `values` in its slots and `metadata` as its `sops` section. Other text is
        preserved.
        """
        edits = [
            self.edit(slot, value)
            for slot, value in zip(self.slots, values, strict=True)
            if value is not slot.value
        ]
        attached = self.attach(metadata) if metadata is not None else ()
        return apply_text_edits(self.text, [*edits, *self.cuts, *attached])


def apply_text_edits(text: str, edits: Sequence[TextEdit]) -> str:
    """Applies non-overlapping edits to `text`. Edits at the same position are applied in the order given."""
    parts = []
    at = 0
    for edit in sorted(edits, key=lambda edit: edit.start):
        parts += [text[at : edit.start], edit.text]
        at = max(at, edit.end)
    return "".join([*parts, text[at:]])


def tree(slots: Sequence[Slot], values: Sequence[Value]) -> dict[str, Any]:
    """Builds a nested mapping of the values, without comments. Raises InvalidArgument for a duplicate key."""
    root: dict[str, Any] = {}
    containers: dict[tuple[str | int, ...], Any] = {(): root}
    for slot, value in zip(slots, values, strict=True):
        if isinstance(slot.value, SopsComment) or not slot.place:
            continue
        if isinstance(value, SopsComment):  # `sops` writes the comments in a YAML list as if they were values
            _container(containers, slot.place[:-1], list)
        elif isinstance(value, EmptyContainer):
            _container(containers, slot.place, dict if value is EmptyContainer.MAPPING else list)
        else:
            parent = _container(containers, slot.place[:-1], type(slot.place[-1]))
            _put(parent, slot, str(value) if isinstance(value, YamlTime | EncryptedValue) else value)
    return root


def _put(parent: Any, slot: Slot, value: Any) -> None:
    if isinstance(parent, list):
        parent.append(value)
    elif slot.place[-1] in parent:
        raise errors.InvalidArgument(f"{slot.name} appears twice")
    else:
        parent[slot.place[-1]] = value


def _container(containers: dict[tuple[str | int, ...], Any], place: tuple[str | int, ...], kind: type) -> Any:
    """Returns the mapping or list at `place`, and creates it and its parents if needed.

    A new container is a list if `kind` is list or int (the type of its indexes), otherwise a mapping.
    """
    missing = []
    while place not in containers:
        missing.append((place, kind))
        place, kind = place[:-1], type(place[-1])
    for below, kind in reversed(missing):
        container: Any = [] if kind in (int, list) else {}
        parent = containers[below[:-1]]
        if isinstance(parent, list):
            parent.append(container)
        else:
            parent[below[-1]] = container
        containers[below] = container
    # The first loop has moved `place` up to an existing parent. `missing` begins with the one asked for.
    return containers[place if not missing else missing[0][0]]
