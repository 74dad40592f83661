"""The differences that are intended, each with the words by which docs/reference/etcd.md names it."""

from collections.abc import Collection, Iterable, Iterator
from fnmatch import fnmatchcase
from pathlib import Path

PAGE = Path(__file__).parents[3] / "docs/reference/etcd.md"
HEADING = "## What differs from etcd"

# A pattern for the kind of a difference, and words of its row.
INTENDED = {
    "at a limit: kv/put: etcd: done; aspenfs: * too long: 1025 bytes*": "A key has at most 1,024 bytes",
    "at a limit: kv/put: etcd: done; aspenfs: * request is too large": "a value 1 MiB",
    "at a limit: lease/grant: etcd: done; aspenfs: * too large lease TTL": "longest TTL is ten years",
    "at a limit: unimplemented: * a negative lease ID *": "Ids are positive",
    "*events: only the net change": "the net change of a key in one transaction",
    "*: another fault is reported": "several faults",
}


def unlisted(kinds: Iterable[str]) -> list[str]:
    return [kind for kind in kinds if not any(fnmatchcase(kind, pattern) for pattern in INTENDED)]


def outdated(kinds: Collection[str]) -> Iterator[str]:
    """Describes each entry that the table lacks, or that no difference needs."""
    section = PAGE.read_text().partition(f"\n{HEADING}\n")[2].partition("\n## ")[0]
    table = [line for line in section.splitlines() if line.startswith("|")]
    for pattern, words in INTENDED.items():
        if not any(words in row for row in table):
            yield f"the table in {PAGE.name} has no row with {words!r}, which excuses {pattern!r}"
        if not any(fnmatchcase(kind, pattern) for kind in kinds):
            yield f"no answer differs like {pattern!r}"
