"""A visit to one repository that the visitor may read, and what all of its pages show."""

from typing import Any, Final, NamedTuple
from urllib.parse import quote

from aspenfs.forge.history import Commit, History
from aspenfs.forge.items import KINDS, OPEN
from aspenfs.forge.names import HEADS, OBJECT_ID, REF_BYTES_MAX, TAGS
from aspenfs.forge.packed import SYMBOLIC
from aspenfs.forge.repository import Repository
from aspenfs.runtime.forge.tokens import Visitor
from aspenfs.runtime.pages.visit import Page, Visit

ROWS: Final = 50  # of a list, on one page
_LINE_CHARS_MAX: Final = 250  # of a commit's subject or author, which git does not bound


class Position(NamedTuple):
    """A path in a commit. `revision`: as the address names the commit."""

    revision: bytes
    commit: Commit
    path: bytes


class Place:
    """`rest`: the address after /forge/REPOSITORY/-/PAGE/."""

    def __init__(self, visit: Visit, visitor: Visitor, repository: Repository, rest: bytes) -> None:
        self.visit, self.visitor, self.repository, self.rest = visit, visitor, repository, rest
        self.history = History(repository, visitor.service.host.git)
        self.tracker = visitor.service.forge.tracker(repository)
        self.base = f"/forge/{quote(repository.settings.name)}/-"

    @property
    def default_ref(self) -> bytes:
        """It need not exist."""
        return (self.repository.refs.get(b"HEAD") or b"").removeprefix(SYMBOLIC)

    def revision_of(self, ref: bytes) -> bytes:
        """The short name of a branch or tag, unless an address with it could mean something else."""
        short = ref.split(b"/", 2)[-1]
        is_clear = self._split(short) == (short, ref) and not OBJECT_ID.match(short)
        return short if is_clear else ref

    def _split(self, address: bytes) -> tuple[bytes, bytes | None]:
        """The revision that an address begins with, and its ref. Names of refs have slashes too."""
        parts = address[:REF_BYTES_MAX].split(b"/")
        if not OBJECT_ID.fullmatch(parts[0]):
            for prefixes in ((b"",), (b"refs/", TAGS, HEADS)):
                for count in range(1, len(parts) + 1):
                    name = b"/".join(parts[:count])
                    for prefix in prefixes:
                        if self.repository.refs.get(prefix + name):
                            return name, prefix + name
        return parts[0], None

    async def position(self) -> Position:
        """`rest` as REVISION/PATH; the default branch if it is empty. NotFound."""
        address = self.rest or self.revision_of(self.default_ref)
        revision, _ = self._split(address)
        return Position(revision, await self.history.resolve(revision), address[len(revision) :].strip(b"/"))

    def unborn(self, tab: str) -> Page | None:
        """The page in place of the default branch, if that is asked for and does not exist."""
        if self.rest or self.history.ref(b"HEAD"):
            return None
        return self.page("unborn.html", tab, has_branches=any(self.repository.refs.below(HEADS)))

    def page(self, template: str, tab: str, **values: Any) -> Page:
        settings, visitor = self.repository.settings, self.visitor
        may_comment = visitor.may_author(self.repository) and settings.may_comment(visitor.who)
        shared = {
            "repository": settings.name,
            "description": settings.description,
            "base": self.base,
            "current": tab,
            "default_branch": self.default_ref.removeprefix(HEADS),
            "open_counts": {kind: self.tracker.counts(kind)[OPEN] for kind in KINDS},
            "may_comment": may_comment,
            "may_triage": may_comment and settings.may_write(visitor.who),
        }
        return Page(template, shared | values)


def summary(commit: Commit) -> dict[str, Any]:
    """What a list shows of a commit."""
    return {
        "id": commit.id.decode(),
        "subject": commit.subject[:_LINE_CHARS_MAX] or "(no message)",
        "author": commit.author.name[:_LINE_CHARS_MAX],
        "time_s": commit.author.time_s,
    }
