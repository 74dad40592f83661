"""Finds what Gitea has and the import leaves behind: fields of its answers, and lists that are not read.

The tables name the fields that need no report. So a field that a later Gitea adds is reported by default.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from fnmatch import fnmatchcase
from functools import cache
from typing import Final

from aspenfs.features.forge.cli.gitea_import.conversion import Json
from aspenfs.features.forge.cli.gitea_import.source import Source

_NAMES_SHOWN: Final = 20
# Each of these is imported, follows from what is imported, or is named by `_COUNTED` or `_NEVER`.
_COMMON: Final = "id url *_url user body assets created_at updated_at original_author original_author_id"
_KNOWN: Final = {
    "repository": "name full_name owner description default_branch private internal permissions empty size "
    "link language licenses object_format_name parent archived_at mirror_* *_count *_counter has_* allow_* "
    "default_* autodetect_manual_merge ignore_whitespace_conflicts internal_tracker projects_mode",
    "issue": "number title state closed_at labels assignee assignees comments pull_request repository",
    "pull request": "base head draft merge_base merge_commit_sha mergeable merged merged_at merged_by "
    "additions deletions changed_files review_comments requested_reviewers* allow_maintainer_edit",
    "review": "state commit_id submitted_at comments_count dismissed official stale",
    "comment": "path *position *commit_id diff_hunk resolver pull_request_review_id",
}
# Maps a field of Gitea that is not imported to its name in the report.
_WORDS: Final = {
    "due_date": "due dates",
    "is_locked": "locks of conversations",
    "milestone": "the milestones of items",
    "pin_order": "pins",
    "ref": "the branches that issues refer to",
    "team": "requests for a team's review",
    "time_estimate": "estimates of time",
}
# Maps what is only counted to the path of its list in Gitea's API, and to advice for the report.
_COUNTED: Final = {
    "releases": ("/releases", "; their tags are imported, and --save-to DIR saves their notes and files"),
    "milestones": ("/milestones", ""),
    "wiki pages": ("/wiki/pages", "; the wiki is a repository of its own, whose address ends in .wiki.git"),
    "entries of tracked time": ("/times", ""),
    "branch protections": ("/branch_protections", "; `aspen forge policy` sets rules"),
    "tag protections": ("/tag_protections", "; `aspen forge policy` sets rules"),
    "rights of collaborators": ("/collaborators", "; `aspen forge policy` sets roles"),
    "rights of teams": ("/teams", "; `aspen forge policy` sets roles"),
    "deploy keys": ("/keys", ""),
    "push mirrors": ("/push_mirrors", "; see `aspen forge mirror --push`"),
    "webhooks": ("/hooks", ""),
}
_NEVER: Final = (
    "reactions, stars, watchers, forks, the avatar, projects, packages, Actions with their secrets, results "
    "of checks, LFS locks, settings for merges, unused labels, colours and descriptions of labels, drafts "
    "of reviews, dependencies and requests for review of closed items, the history of texts, labels and "
    "assignees, and parts that are switched off or hidden, if there are any"
)


def some(names: Iterable[str]) -> str:
    """Returns the first names with commas between them, and the number of the others."""
    all_names = list(names)
    more = len(all_names) - _NAMES_SHOWN
    return ", ".join(all_names[:_NAMES_SHOWN]) + (f" and {more} more" if more > 0 else "")


def numbered(numbers: Iterable[int]) -> str:
    return some(f"#{number}" for number in sorted(numbers))


@cache
def _is_known(kind: str, field: str) -> bool:
    return any(fnmatchcase(field, pattern) for pattern in f"{_COMMON} {_KNOWN[kind]}".split())


def _other_fields(kind: str, answers: Iterable[Json]) -> list[str]:
    """Returns the fields that are set in any of the answers, and that the import does not know."""
    set_fields = {name for answer in answers for name in answer if answer[name]}
    return sorted(name for name in set_fields if not _is_known(kind, name))


class Losses:
    """Collects the numbers of the items that have something which is not imported."""

    def __init__(self) -> None:
        self._numbers = defaultdict[str, set[int]](set)

    def add(self, what: str, number: int) -> None:
        self._numbers[what].add(number)

    def add_fields(self, kind: str, number: int, *answers: Json) -> bool:
        """Adds the fields of these answers that are set and not imported. Returns whether there are any."""
        for field in (fields := _other_fields(kind, answers)):
            self.add(_WORDS.get(field, f"the field {field} of {kind}s"), number)
        return bool(fields)

    def lines(self, source: Source, about: Json, *, saves_releases: bool = False) -> Iterator[str]:
        """Yields what was collected, and the losses of the repository, whose answer is `about`."""
        for what, numbers in self._numbers.items():
            yield f"{what} ({len(numbers)}): {numbered(numbers)}"
        if fields := _other_fields("repository", [about]):
            yield f"these fields of the repository: {', '.join(fields)}"
        paths = {what: path for what, (path, _) in _COUNTED.items()}
        if saves_releases:
            del paths["releases"]
        counts = {what: source.count(path, state="all") for what, path in paths.items()}
        yield from (f"{what} ({count}){_COUNTED[what][1]}" for what, count in counts.items() if count)
        if unseen := [what for what, count in counts.items() if count is None]:
            yield f"whatever there is of these, which Gitea does not list for you: {', '.join(unseen)}"
        yield _NEVER
