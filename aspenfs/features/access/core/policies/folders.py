"""Finds the places in a folder between which a caller's rights can differ, so that a report can try each.

A place is written as a pattern and tried as a path, in which `*` and `+` stand for a name that no rule has.
"""

from collections.abc import Iterable, Iterator
from itertools import zip_longest

from aspenfs.features.access.core.policies.policy import Acl, matches


def places_in(acl: Acl, folders: Iterable[str]) -> list[str]:
    """Returns `*` and what the rules name inside a folder, relative to it, with the wider places first.

    `folders` are its spellings in policies, such as secret/data/app/ and secret/metadata/app/.
    """
    places = {"*"}
    patterns = acl.patterns()
    for folder in folders:
        depth = folder.count("/")
        for pattern in patterns:
            *above, rest = pattern.split("/", depth)
            if rest.rstrip("/") and len(above) == depth and matches("/".join([*above, ""]), folder):
                places.add(rest.rstrip("/"))
    # Only a rule with `+` can overlap another in part, and their common part can differ from both.
    with_plus = [place for place in places if "+" in place.split("/")]
    places |= {common for place in with_plus for common in overlaps(place, places)}
    # Such a rule can hold at one depth only, so a `*` must be tried at each depth down to the next one.
    deepest = max((place.count("/") + 1 for place in with_plus), default=0)
    for place in [place for place in places if place.endswith("*")]:
        is_whole_folder = place.rpartition("/")[2] == "*"
        subfolder = place.removesuffix("*") + "+" if is_whole_folder else place
        places.update(f"{subfolder}/{'+/' * more}*" for more in range(deepest - place.count("/")))
    return sorted(
        places, key=lambda place: (place.count("/"), len(place.rstrip("*")), not place.endswith("*"), place)
    )


def overlaps(pattern: str, others: Iterable[str]) -> Iterator[str]:
    """Yields for each of the patterns `others` a path that both it and `pattern` match, if there is one."""

    def exactness(segment: str) -> tuple[bool, int]:
        return not segment.endswith("*") and segment not in ("", "+"), len(segment)

    for other in others:
        pairs = zip_longest(pattern.split("/"), other.split("/"), fillvalue="")
        path = "/".join(max(pair, key=exactness) for pair in pairs)
        if matches(pattern, path) and matches(other, path):
            yield path


def includes(place: str, path: str) -> bool:
    """Whether a place matches a path. Unlike a rule, it can have a `*` before its last segment: db*/*."""
    segments = place.split("/")
    for at, (segment, other) in enumerate(zip(segments[:-1], path.split("/"), strict=False)):
        if matches(segment, other):
            segments[at] = "+"
    return matches("/".join(segments), path)


def as_typed(resource: str) -> str:
    """Returns a place in a report as people write it: secret/app/ for secrets/secret/app/*."""
    path = resource.removeprefix("secrets/")
    return path.removesuffix("*") if path.endswith("/*") else path


def extent(path: str, exceptions: Iterable[str]) -> str:
    """Returns in words where in a folder a right holds."""
    excepted = ", ".join(map(as_typed, exceptions))
    return f"{as_typed(path)} except {excepted}" if excepted else as_typed(path)
