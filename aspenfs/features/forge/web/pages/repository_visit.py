"""The context of a request for a page of one repository, and the template values that all such
pages share.
"""

from typing import Any, Final, NamedTuple
from urllib.parse import quote

from aspenfs import errors
from aspenfs.features.forge.core.formats import OBJECT_ID
from aspenfs.features.forge.core.history import Commit, GitHistory
from aspenfs.features.forge.core.names import HEADS, REF_BYTES_MAX, TAGS
from aspenfs.features.forge.core.policy import GIT, ROLES
from aspenfs.features.forge.core.ports import ANONYMOUS
from aspenfs.features.forge.core.refs.packed import SYMBOLIC
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.core.tracker.items import KINDS, OPEN
from aspenfs.features.forge.core.tracker.revisions import PatchChanges
from aspenfs.features.forge.service import mirrors
from aspenfs.features.forge.web.authentication import Visitor
from aspenfs.features.site.api import Visit, WebPage

ROWS: Final = 50  # of a list, on one page
_LINE_CHARS_MAX: Final = 250  # of a commit's subject or author, which git does not bound


class CommitPath(NamedTuple):
    """A path in a commit. `revision` is the name that the URL uses for the commit."""

    revision: bytes
    commit: Commit
    path: bytes


class RepositoryVisit:
    """A request for a page of a repository that the visitor may read.

    `rest` is the part of the URL path after /forge/REPOSITORY/-/PAGE/.
    """

    def __init__(self, visit: Visit, visitor: Visitor, repository: Repository, rest: bytes) -> None:
        self.visit = visit
        self.visitor = visitor
        self.repository = repository
        self.rest = rest
        host = visitor.service.host
        self.git = host.anonymous_page_git if visitor.is_anonymous else host.page_git
        self.history = GitHistory(repository, self.git)
        self.changes = PatchChanges(repository, self.git)
        self.tracker = visitor.service.forge.tracker(repository)
        self.base = f"/forge/{quote(repository.settings.name)}/-"

    @property
    def default_ref(self) -> bytes:
        """The ref name of the default branch, which need not exist."""
        return (self.repository.refs.get(b"HEAD") or b"").removeprefix(SYMBOLIC)

    def revision_of(self, ref: bytes) -> bytes:
        """Returns the name of a ref for use in URLs: the short name, or the full one if that would be
        ambiguous.
        """
        short = ref.split(b"/", 2)[-1]
        is_clear = self._split(short) == (short, ref) and not OBJECT_ID.match(short)
        return short if is_clear else ref

    def _split(self, address: bytes) -> tuple[bytes, bytes | None]:
        """Returns the revision at the start of a URL path, and its ref or None. Ref names may contain
        slashes.
        """
        parts = address[:REF_BYTES_MAX].split(b"/")
        if not self.repository.object_format.is_id(parts[0]):
            for prefixes in ((b"",), (b"refs/", TAGS, HEADS)):
                for count in range(1, len(parts) + 1):
                    name = b"/".join(parts[:count])
                    for prefix in prefixes:
                        if self.repository.refs.get(prefix + name):
                            return name, prefix + name
        return parts[0], None

    async def position(self) -> CommitPath:
        """Resolves `rest` as REVISION/PATH, or as the default branch if it is empty. Raises NotFound if
        unknown.
        """
        address = self.rest or self.revision_of(self.default_ref)
        revision, ref = self._split(address)
        try:
            commit = await self.history.resolve(revision)
        except errors.NotFound:
            if ref or revision == address:
                raise
            # Without the ref, nothing tells where its name ends and the path begins.
            raise errors.NotFound(
                f"the address {address.decode(errors='replace')[:200]!r} does not begin with a branch, "
                "a tag or a commit: its branch may have been deleted"
            ) from None
        return CommitPath(revision, commit, address[len(revision) :].strip(b"/"))

    def unborn(self, tab: str) -> WebPage | None:
        """Returns a placeholder page if the request is for the default branch and that does not exist, else
        None.
        """
        if self.rest or self.history.ref(b"HEAD"):
            return None
        has_branches = any(self.repository.refs.below(HEADS))
        formats = [accepted.title for accepted in self.repository.accepted_formats]
        return self.page("unborn.html", tab, has_branches=has_branches, formats=formats)

    def page(self, template: str, tab: str, **values: Any) -> WebPage:
        settings = self.repository.settings
        visitor = self.visitor
        may_comment = visitor.may_author(self.repository) and settings.may_comment(visitor.who)
        ssh = visitor.service.host.ssh.settings
        ssh_url = f"{ssh.clone_prefix}{settings.name}.git" if ssh and ssh.clone_prefix else ""
        shared = {
            "ssh_url": ssh_url,
            "repository": settings.name,
            "repository_id": self.repository.id.hex(),  # each form declares it (`section.py`)
            "is_git": settings.kind == GIT,
            "description": settings.description,
            "badges": badges(self.repository),
            "base": self.base,
            "commit_digits": self.repository.object_format.digits,
            "current": tab,
            "default_branch": self.default_ref.removeprefix(HEADS),
            "open_counts": {kind: self.tracker.counts(kind)[OPEN] for kind in KINDS},
            "may_comment": may_comment,
            "is_admin": self.repository.settings.may_administer(visitor.who),
            "may_propose": may_comment and settings.may_push(visitor.who),
            "may_triage": may_comment and settings.may_write(visitor.who),
        }
        return WebPage(template, shared | values)


def badges(repository: Repository) -> dict[str, str]:
    """Returns the words beside a repository's name, each with its explanation."""
    settings = repository.settings
    mirror = mirrors.find(repository)
    if ANONYMOUS in settings.readers:
        words = {"Public": "Anybody may read it, without signing in."}
    elif any("*" in getattr(settings, role) for role in ROLES):
        words = {
            "Internal": "Every user of the hosts may read it, and every token whose policies allow that."
        }
    else:
        words = {"Private": "Only people with a role in it may read it."}
    if settings.kind != GIT:
        words["Pijul"] = "Use it with pijul, not with git."
    if mirror and not mirror.push:
        words["Mirror"] = "Its branches and tags follow another repository: push there."
    return words


def summary(commit: Commit) -> dict[str, Any]:
    """Returns the template values for a commit in a list: id, subject, author and time."""
    return {
        "id": commit.id.decode(),
        "subject": commit.subject[:_LINE_CHARS_MAX] or "(no message)",
        "author": commit.author.name[:_LINE_CHARS_MAX],
        "time_s": commit.author.time_s,
    }
