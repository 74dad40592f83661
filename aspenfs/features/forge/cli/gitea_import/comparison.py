"""The last step of an import: compares what the forge has stored with Gitea's lists and own counts.

Gitea answers with a shorter list, and no error, if the token may see only a part of it.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from aspenfs.features.forge.cli.gitea_import.conversion import Json
from aspenfs.features.forge.cli.gitea_import.losses import numbered, some
from aspenfs.features.forge.cli.gitea_import.source import Refused, Source
from aspenfs.features.forge.core.names import printable_ref

_KINDS: Final = {  # the `type` of the list, and the repository's switch and count of open ones
    "issues": ("issues", "has_issues", "open_issues_count"),
    "pull requests": ("pulls", "has_pull_requests", "open_pr_counter"),
}


def _kind(issue: Json) -> str:
    return "pull requests" if issue.get("pull_request") else "issues"


class CommentCounts(NamedTuple):
    """The comments of one item: those with a text, how many of them are here, and those that Gitea hides."""

    sent: int
    stored: int
    unlisted: int


class Comparison:
    """Counts what Gitea has and what has arrived in the forge.

    `notes` names differences. `missing` names what should have arrived, and makes the import fail.
    """

    def __init__(self) -> None:
        self._here = Counter[str]()
        self._there = Counter[str]()
        self.notes: list[str] = []
        self.missing: list[str] = []

    def counts(self) -> str:
        return ", ".join(f"{what} ({self._here[what]} of {count})" for what, count in self._there.items())

    def count(self, what: str, here: int, there: int) -> None:
        """Adds to the totals of `what`: `here` in the forge, and `there` in Gitea."""
        self._here[what] += here
        self._there[what] += there

    def refs(self, ours: Mapping[bytes, bytes], theirs: Mapping[bytes, bytes]) -> None:
        differing = [name for name, value in theirs.items() if ours.get(name) != value]
        self.count("refs", len(theirs) - len(differing), len(theirs))
        for words, names in (
            ("differ from Gitea's", differing),
            ("are only here", ours.keys() - theirs.keys()),
        ):
            if names:
                self.notes.append(f"these refs {words}: {some(map(printable_ref, sorted(names)))}")

    def lists(self, source: Source, abouts: Sequence[Json], issues: Mapping[int, Json]) -> None:
        """Looks for items that were not listed. `abouts` describe the repository before and after that."""
        if gaps := [number for number in range(1, max(issues, default=0)) if number not in issues]:
            self.notes.append(f"Gitea lists no {numbered(gaps)}: deleted there, or hidden")
        for kind, (type_, switch, counter) in _KINDS.items():
            states = [issue["state"] for issue in issues.values() if _kind(issue) == kind]
            unlisted = max(0, min(about.get(counter, 0) for about in abouts) - states.count("open"))
            self.count(kind, 0, unlisted)
            text = f"Gitea counts {unlisted} open {kind} that it does not list"
            if not abouts[0][switch] or (kind == "issues" and abouts[0].get("external_tracker")):
                self.notes.append(
                    f"{kind} are switched off in Gitea; if it has any, switch them on and repeat"
                )
            elif not states and (unlisted or _is_refused(source, type_)):
                self.missing.append(f"all {kind} ({unlisted} are open): let the token's account read them")
            elif unlisted:  # without a gap in the numbers, it is the counter that is wrong
                (self.missing if gaps else self.notes).append(text)

    def item(self, issue: Json, listed: int, sent: int, stored: int | None, *, is_named: bool) -> None:
        """Compares an item and its comments: `listed` by Gitea, `sent` with a text, and `stored` of those.

        `stored` is None if the item is not here. With `is_named`, its losses are reported already.
        """
        number = issue["number"]
        # A pull request's count includes some of its reviews.
        unlisted = 0 if issue.get("pull_request") else max(0, issue.get("comments", 0) - listed)
        self.count(_kind(issue), stored is not None, 1)
        if stored is None:
            self.missing.append(f"#{number}")
        counts = CommentCounts(sent, stored or 0, unlisted)
        self.comments("comments", number, counts, is_named=is_named or stored is None)

    def comments(self, what: str, number: int, counts: CommentCounts, *, is_named: bool) -> None:
        sent, stored, unlisted = counts
        self.count(what, stored, sent + unlisted)
        if stored < sent and not is_named:
            self.missing.append(f"{what} of #{number} ({sent - stored})")
        if unlisted:
            self.notes.append(f"Gitea counts {what} of #{number} that it does not list ({unlisted})")


def _is_refused(source: Source, type_: str) -> bool:
    try:
        source.get(f"/issues?type={type_}&limit=1")
    except Refused:
        return True
    return False
