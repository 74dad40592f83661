"""The web pages for a repository's history: logs, single commits, comparisons, branches and tags."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

import trio
from starlette.responses import PlainTextResponse, Response

from aspenfs import errors
from aspenfs.features.forge.core.history import OUTPUT_BYTES_MAX, Rebase
from aspenfs.features.forge.core.names import HEADS, TAGS
from aspenfs.features.forge.core.refs.tags import highest_tags, newest_tags, tags_of
from aspenfs.features.forge.core.trial_merge import TrialMerge
from aspenfs.features.forge.core.validation import TEXT_BYTES_MAX
from aspenfs.features.forge.web.pages.files import location_values
from aspenfs.features.forge.web.pages.repository_visit import ROWS, RepositoryVisit, summary
from aspenfs.features.site.api import INERT, WebPage, number
from aspenfs.limits import MIB

DIFF_BYTES_MAX: Final = MIB  # on a page
_CONTEXTS: Final = (3, 20, 100, 20_000)  # lines around a change; the last is as much as a page shows
RANGE_COMMITS_MAX: Final = 250  # listed for a patch or a comparison


async def log(repository_visit: RepositoryVisit) -> WebPage:
    if unborn := repository_visit.unborn("log"):
        return unborn
    at = await repository_visit.position()
    page = repository_visit.visit.page_number
    history = repository_visit.history
    skip = (page - 1) * ROWS
    if at.path:
        commits = await history.log_of_path(at.commit, at.path, ROWS + 1, skip=skip)
    else:
        commits = [(logged, b"") for logged in await history.log(at.commit, ROWS + 1, skip=skip)]
    shown = [summary(logged) | {"path": path} for logged, path in commits[:ROWS]]
    return repository_visit.page(
        "log.html",
        "log",
        commits=shown,
        page=page,
        has_more=len(commits) > ROWS,
        **await location_values(repository_visit, at),
    )


async def commit(repository_visit: RepositoryVisit) -> WebPage | Response:
    shown = await repository_visit.history.resolve(repository_visit.rest)
    if "raw" in repository_visit.visit.query:
        return await raw_diff(repository_visit, None, shown.id)
    tags = (await tags_of(repository_visit.repository, shown.id))[:ROWS]
    return repository_visit.page(
        "commit.html",
        "log",
        tags=[
            (name[len(TAGS) :], repository_visit.revision_of(name), await _annotation(repository_visit, name))
            for name in tags
        ],
        commit=summary(shown),
        body=shown.message[:TEXT_BYTES_MAX].strip().partition("\n")[2].strip("\n"),
        author=shown.author._asdict(),
        committer=shown.committer._asdict(),
        parents=[parent.decode() for parent in shown.parents[:ROWS]],
        checks=[check._asdict() for check in repository_visit.tracker.checks(shown.id.decode())],
        diff=await diff(repository_visit, None, shown.id),
    )


async def compare(repository_visit: RepositoryVisit) -> WebPage | Response:
    """Shows the commits and changes that the revision `to` has added since it diverged from `from`."""
    query = repository_visit.visit.query
    default = repository_visit.revision_of(repository_visit.default_ref)
    names = [query.get(field, "").strip().encode() or default for field in ("from", "to")]
    try:
        old, new = [(await repository_visit.history.resolve(name)).id for name in names]
    except errors.NotFound as error:
        return repository_visit.page("compare.html", "branches", names=names).refused(error)
    fork = await fork_of(repository_visit, old, new)
    if "raw" in query:
        return await raw_diff(repository_visit, fork, new)
    added = await between(repository_visit, [old], new)
    return repository_visit.page(
        "compare.html", "branches", names=names, added=added, diff=await diff(repository_visit, fork, new)
    )


async def fork_of(repository_visit: RepositoryVisit, old: bytes, new: bytes) -> bytes:
    """Returns the newest common ancestor of two commits, or `old` if their histories are unrelated."""
    history = repository_visit.history
    return await history.merge_base(await history.commit(old), await history.commit(new)) or old


async def between(repository_visit: RepositoryVisit, old: Sequence[bytes], new: bytes) -> dict[str, Any]:
    """Returns the template values for the list of commits that `new` has and each of `old` lacks."""
    excluded = [b"^" + identity for identity in old]
    listed = await repository_visit.git.run(
        repository_visit.repository, "rev-list", f"-{RANGE_COMMITS_MAX + 1}", new, *excluded
    )
    if listed.code:
        raise errors.Unavailable(f"git rev-list failed: {listed.stderr.strip()[:200]!r}")
    identities = listed.stdout.split()
    summaries = []
    for identity in identities[:RANGE_COMMITS_MAX]:
        summaries.append(summary(await repository_visit.history.commit(identity)))
        await trio.lowlevel.checkpoint()
    return {"commits": summaries, "is_cut": len(identities) > len(summaries)}


async def diff(
    repository_visit: RepositoryVisit,
    old: bytes | None,
    new: bytes,
    rebase: Rebase | None = None,
    merge: TrialMerge | None = None,
) -> dict[str, Any]:
    """Returns the template values for a diff. Without git they hold a message, so the page can still be
    shown.

    The query may ask for more `context`, and for one `file`, which `was` at another path. With `w`
    it ignores whitespace.
    """
    query = repository_visit.visit.query
    context = min(number(query, "context", _CONTEXTS[0]), _CONTEXTS[-1])
    paths = [query[field].encode() for field in ("file", "was") if query.get("file") and query.get(field)]
    try:
        output = await repository_visit.history.diff(
            old,
            new,
            bytes_max=DIFF_BYTES_MAX,
            context=context,
            ignores_space=bool(query.get("w")),
            paths=paths,
            rebase=rebase,
            merge=merge,
        )
    except errors.NotSupported as error:
        return {"failure": str(error)}
    return {
        "text": output.stdout,
        "is_cut": output.cut,
        "commit": new.decode(),
        "wider": next((lines for lines in _CONTEXTS if lines > context), 0),
        "whole": _CONTEXTS[-1],
    }


async def raw_diff(
    repository_visit: RepositoryVisit,
    old: bytes | None,
    new: bytes,
    rebase: Rebase | None = None,
    merge: TrialMerge | None = None,
) -> Response:
    """Returns a diff as plain text for `git apply`. Raises TooLarge instead of truncating it."""
    output = await repository_visit.history.diff(old, new, binary=True, rebase=rebase, merge=merge)
    if output.cut:
        raise errors.TooLarge(
            f"this diff is too large to download (limit {OUTPUT_BYTES_MAX} bytes): "
            "clone the repository, and use git diff"
        )
    return PlainTextResponse(output.stdout, headers=INERT)


async def _annotation(repository_visit: RepositoryVisit, ref: bytes) -> dict[str, Any] | None:
    """Returns the template values for the message of an annotated tag, or None for any other ref."""
    with suppress(errors.NotFound, errors.TooLarge):
        if ref.startswith(TAGS) and (
            tag := await repository_visit.history.tag_message(repository_visit.history.ref(ref) or b"")
        ):
            tagger, message = tag
            return {"tagger": tagger.name[:250], "time_s": tagger.time_s, "message": message}
    return None


async def refs(prefix: bytes, repository_visit: RepositoryVisit) -> WebPage:
    """Lists the branches by name, with the default branch first, or the tags by version or date."""
    wanted = repository_visit.visit.query.get("q", "").strip().encode().lower()
    page = repository_visit.visit.page_number
    repository = repository_visit.repository
    default = repository_visit.default_ref
    sorted_tags = newest_tags if repository_visit.visit.query.get("sort") == "date" else highest_tags
    names = list(repository.refs.below(prefix) if prefix == HEADS else await sorted_tags(repository))
    if wanted:
        names = [name for name in names if wanted in name[len(prefix) :].lower()]
    if default in names:
        names.insert(0, names.pop(names.index(default)))
    ref_rows = []
    patches = {}  # the numbers of the open ones, by the name of their branch
    for name in names[(page - 1) * ROWS : page * ROWS]:
        tip = None
        with suppress(errors.NotFound, errors.TooLarge):  # a tag may name any object
            tip = summary(await repository_visit.history.resolve(name))
        ref_rows.append(
            (
                name[len(prefix) :],
                repository_visit.revision_of(name),
                tip,
                await _annotation(repository_visit, name),
            )
        )
        if prefix == HEADS:
            branch = name.removeprefix(HEADS)
            patches[branch] = repository_visit.tracker.following(branch.decode(errors="replace"))
        await trio.lowlevel.checkpoint()
    tab = "branches" if prefix == HEADS else "tags"
    return repository_visit.page(
        "refs.html", tab, found=ref_rows, patches=patches, page=page, has_more=len(names) > page * ROWS
    )
