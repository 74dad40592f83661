"""Filters events by patterns of their type and by a prefix of their subject."""

from collections.abc import Sequence
from fnmatch import fnmatchcase

from aspenfs import errors
from aspenfs.features.events.core.envelope import CHECK_REPORTED, GAP, TYPES, StreamEvent


class EventSelection:
    """The filter of a follower of events. A gap always matches.

    `types` are shell patterns, in which `*` matches dots too; without any, all types match. Raises
    InvalidArgument for a pattern that matches no type, because its follower would wait for ever.

    Only a pattern that matches nothing else selects the results of checks. A CI server that follows
    `forge.*` would otherwise start another build for each result that it reports.
    """

    def __init__(self, types: Sequence[str] = (), prefix: str = "") -> None:
        self.prefix = prefix
        self.types = frozenset(name for pattern in types or ("*",) for name in _matching(pattern))
        self._areas = {name.partition(".")[0] + "." for name in self.types}

    def matches(self, event: StreamEvent) -> bool:
        if event.type == GAP:
            return True
        if event.type not in self.types:
            return False
        return (
            event.subject.startswith(self.prefix)
            or any(subject.startswith(self.prefix) for subject in event.also)
            or self.prefix.startswith(tuple(event.below))
        )

    def may_match(self, types: tuple[str, ...], subjects: tuple[str, ...]) -> bool:
        """Returns whether the filter can match any event of a decoder with these prefixes of types and
        subjects.

        Each of `types` is the part of a type up to its first dot, such as "kv.".
        """
        return not self._areas.isdisjoint(types) and any(
            start.startswith(self.prefix) or self.prefix.startswith(start) for start in subjects
        )


def _matching(pattern: str) -> list[str]:
    names = [name for name in TYPES if fnmatchcase(name, pattern)]
    if not names:
        area = pattern.partition(".")[0] + "."
        offers = [name for name in TYPES if name.startswith(area)]
        if not offers:  # no such area, so it offers the areas
            areas = [name.partition(".")[0] + ".*" for name in TYPES if name != GAP]
            offers = list(dict.fromkeys(areas))
        raise errors.InvalidArgument(f"no event type matches {pattern!r:.80}: use {', '.join(offers)}")
    if len(names) > 1 and CHECK_REPORTED in names:
        # It has to be named, or a hook on forge.* would get the results of its own builds.
        names.remove(CHECK_REPORTED)
    return names
