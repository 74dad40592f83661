"""The web pages for the files of a commit: directories with their README, single files, blame, and
downloads.
"""

import posixpath
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Any, Final
from urllib.parse import quote

import trio
from starlette.responses import Response

from aspenfs import errors
from aspenfs.features.forge.core.history import GitTreeEntry
from aspenfs.features.forge.core.names import HEADS
from aspenfs.features.forge.core.refs.tags import commit_tags
from aspenfs.features.forge.service.git.git_process import Sink
from aspenfs.features.forge.web.pages import submodules
from aspenfs.features.forge.web.pages.repository_visit import CommitPath, RepositoryVisit, summary
from aspenfs.features.site.api import INERT, Download, WebPage
from aspenfs.limits import KIB, MIB
from aspenfs.web.downloads import send_range

SHOWN_BYTES_MAX: Final = MIB  # of a file; a larger one can be downloaded
SHOWN_LINES_MAX: Final = 20_000  # browsers take seconds for such a table
ENTRIES: Final = 1_000  # of a directory, on one page
_MENU_REFS: Final = 15  # branches in the menu, and as many tags
PIECE_BYTES: Final = 256 * KIB
_READMES: Final = [
    stem + spelled
    for ending in (b".md", b".markdown", b"", b".txt", b".rst")
    for spelled in (ending, ending.upper(), ending.title())
    for stem in (b"README", b"Readme", b"readme", b"ReadMe")
]
_LINKS_MAX: Final = 8  # that are followed to a README
_LINK_BYTES_MAX: Final = 4096
_SVG: Final = "image/svg+xml"
_IMAGES: Final = {
    b"png": "image/png", b"jpg": "image/jpeg", b"jpeg": "image/jpeg", b"gif": "image/gif",
    b"webp": "image/webp", b"svg": _SVG,
}  # fmt: skip


async def location_values(repository_visit: RepositoryVisit, at: CommitPath) -> dict[str, Any]:
    """Returns the template values for the path and the menu of refs at the top of a page."""
    tags = await commit_tags(repository_visit.repository)
    menu = {
        title: [repository_visit.revision_of(name) for name in islice(names, _MENU_REFS)]
        for title, names in (("branches", repository_visit.repository.refs.below(HEADS)), ("tags", tags))
    }
    return {"revision": at.revision, "path": at.path, "commit": summary(at.commit), "refs": menu}


async def tree(repository_visit: RepositoryVisit) -> WebPage:
    """Shows a directory or a file. One address serves both, so a link in a README works for either."""
    if unborn := repository_visit.unborn("code"):
        return unborn
    at = await repository_visit.position()
    entry = await repository_visit.history.entry(at.commit, at.path)
    if not entry.is_directory:
        folder = posixpath.dirname(at.path)
        return repository_visit.page(
            "file.html",
            "code",
            file=await _file(repository_visit, entry),
            blame=None,
            module=(await submodules.addresses(repository_visit, at.commit, folder, [entry])).get(entry.name),
            last=(await _last_commits(repository_visit, at._replace(path=folder), [entry])).get(entry.name),
            **await location_values(repository_visit, at),
        )
    entries = await repository_visit.history.entries(entry.id)
    page = repository_visit.visit.page_number
    shown = sorted(
        islice(entries.values(), (page - 1) * ENTRIES, page * ENTRIES),
        key=lambda child: not child.is_directory,
    )
    return repository_visit.page(
        "directory.html",
        "code",
        entries=[(child.name, _kind(child), child.id.decode()) for child in shown],
        last=await _last_commits(repository_visit, at, shown),
        modules=await submodules.addresses(repository_visit, at.commit, at.path, shown),
        page=page,
        has_more=len(entries) > page * ENTRIES,
        readme=await _readme(repository_visit, at, entries),
        **await location_values(repository_visit, at),
    )


def _kind(entry: GitTreeEntry) -> str:
    if entry.is_directory:
        return "directory"
    return "submodule" if entry.is_submodule else "link" if entry.is_link else "file"


def _image_type(entry: GitTreeEntry) -> str | None:
    stem, _, ending = entry.name.rpartition(b".")
    return _IMAGES.get(ending.lower()) if stem and _kind(entry) == "file" else None


async def _last_commits(
    repository_visit: RepositoryVisit, at: CommitPath, entries: Sequence[GitTreeEntry]
) -> dict[bytes, dict[str, Any] | None]:
    """Returns the last commit of each entry, by name.

    It is None if it lies too far back. An entry whose commit is not known yet is left out.
    """
    names = [entry.name for entry in entries]
    finder = repository_visit.visitor.service.host.last_commits
    last_ids = await finder.of(repository_visit.repository, repository_visit.git, at.commit, at.path, names)
    commits = {}
    for count, identity in enumerate(set(filter(None, map(last_ids.get, names)))):
        with suppress(errors.TooLarge):
            commits[identity] = summary(await repository_visit.history.commit(identity))
        if count & 7 == 7:  # after every eighth commit
            await trio.lowlevel.checkpoint()
    return {name: commits.get(last_ids[name]) for name in names if name in last_ids}


async def _readme(
    repository_visit: RepositoryVisit, at: CommitPath, entries: Mapping[bytes, GitTreeEntry]
) -> dict[str, Any] | None:
    """Returns the values of a directory's README, with its `path`. Links are followed within the commit."""
    for name in filter(entries.__contains__, _READMES):
        entry = entries[name]
        path = posixpath.join(at.path, name)
        with suppress(errors.NotFound):
            for _ in range(_LINKS_MAX):
                if entry.is_link:
                    target = await (await repository_visit.history.open(entry.id)).read(0, _LINK_BYTES_MAX)
                    path = posixpath.normpath(posixpath.join(posixpath.dirname(path), target))
                    # An absolute link leads out of the commit. No tree has `..`, so that raises NotFound.
                    entry = await repository_visit.history.entry(
                        at.commit, b".." if target.startswith(b"/") else path
                    )
            if _kind(entry) == "file":
                return await _file(repository_visit, entry) | {"path": path}
    return None


async def _file(
    repository_visit: RepositoryVisit, entry: GitTreeEntry, *, with_lfs: bool = True
) -> dict[str, Any]:
    """Returns the template values for a file. `content` is None if the file is too large to show."""
    size = 0
    content = None
    lfs_reader = await repository_visit.history.lfs_object(entry) if with_lfs else None
    if not entry.is_submodule:
        size = lfs_reader.size if lfs_reader else await repository_visit.history.size(entry.id)
    if not entry.is_submodule and size <= SHOWN_BYTES_MAX:
        content = await (lfs_reader or await repository_visit.history.open(entry.id)).read(0, size)
        if content.count(b"\n") > SHOWN_LINES_MAX:
            content = None
    return {
        "name": entry.name,
        "id": entry.id.decode(),
        "kind": _kind(entry),
        "size": size,
        "is_lfs": lfs_reader is not None,
        "content": content,
        "is_image": _image_type(entry) is not None,
        "is_markdown": entry.name.lower().endswith((b".md", b".markdown")) and not entry.is_link,
    }


async def _blob(repository_visit: RepositoryVisit) -> tuple[CommitPath, GitTreeEntry]:
    at = await repository_visit.position()
    entry = await repository_visit.history.entry(at.commit, at.path)
    if entry.is_directory or entry.is_submodule:
        raise errors.NotFound(f"this path is a {_kind(entry)}, not a file")
    return at, entry


async def blame(repository_visit: RepositoryVisit) -> WebPage:
    at, entry = await _blob(repository_visit)
    file = await _file(repository_visit, entry, with_lfs=False)
    lines = await repository_visit.history.blame(at.commit, at.path) if file["content"] else []
    commits = {}
    for identity in {line.commit for line in lines}:
        commits[identity] = summary(await repository_visit.history.commit(identity))
        await trio.lowlevel.checkpoint()
    origins = [commits[line.commit] for line in lines]
    return repository_visit.page(
        "file.html",
        "code",
        file=file,
        blame=origins,
        last=None,
        **await location_values(repository_visit, at),
    )


async def raw(repository_visit: RepositoryVisit) -> Response:
    """Serves a file as plain text, an image or an attachment, never with a type that a browser
    would execute.
    """
    _, entry = await _blob(repository_visit)
    reader = await repository_visit.history.open_file(entry)
    kind = _image_type(entry)
    disposition = "inline"
    if kind == _SVG and repository_visit.visit.request.headers.get("sec-fetch-dest") != "image":
        kind = None  # only within <img> does a browser run none of its scripts
    if kind is None and b"\0" in await reader.read(0, min(reader.size, 8000)):
        kind = "application/octet-stream"
        disposition = "attachment"
    headers = {
        **INERT,
        "content-length": str(reader.size),
        "content-disposition": f"{disposition}; filename*=UTF-8''{quote(entry.name)}",
    }
    write = partial(send_range, reader.read, range(reader.size), PIECE_BYTES)
    return Download(partial(while_readable, repository_visit, write), headers, kind or "text/plain")


async def while_readable(
    repository_visit: RepositoryVisit, write: Callable[[Sink], Awaitable[None]], sink: Sink
) -> None:
    """Runs `write` until the visitor loses its right to read. Raises like `Visitor.confirm`."""
    async with repository_visit.visitor.lasting(repository_visit.repository):
        await write(sink)
