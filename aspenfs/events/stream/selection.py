"""Which events a follower wants: by patterns of types, and by the beginning of the subject."""

from collections.abc import Sequence
from fnmatch import fnmatchcase

from aspenfs import errors
from aspenfs.events.stream.envelope import GAP, TYPES, Event


class Selection:
    """`types` are shell patterns, in which `*` matches dots too; none means all. A gap always matches.

    InvalidArgument for a pattern that matches no type: its follower would wait for ever."""

    def __init__(self, types: Sequence[str] = (), prefix: str = "") -> None:
        self.prefix = prefix
        self.types = frozenset(name for pattern in types or ("*",) for name in _matching(pattern))
        self._areas = {name.partition(".")[0] + "." for name in self.types}

    def matches(self, event: Event) -> bool:
        if event.type == GAP:
            return True
        return event.type in self.types and (
            event.subject.startswith(self.prefix)
            or any(subject.startswith(self.prefix) for subject in event.also)
            or self.prefix.startswith(tuple(event.below))
        )

    def may_match(self, types: tuple[str, ...], subjects: tuple[str, ...]) -> bool:
        """Whether an event can match whose type (up to its first dot) and subject begin with one of these."""
        return not self._areas.isdisjoint(types) and any(
            start.startswith(self.prefix) or self.prefix.startswith(start) for start in subjects
        )


def _matching(pattern: str) -> list[str]:
    found = [name for name in TYPES if fnmatchcase(name, pattern)]
    if not found:
        area = pattern.partition(".")[0] + "."
        offers = [name for name in TYPES if name.startswith(area)] or dict.fromkeys(
            name.partition(".")[0] + ".*" for name in TYPES if name != GAP
        )
        raise errors.InvalidArgument(f"no event type matches {pattern!r:.80}: use {', '.join(offers)}")
    return found
