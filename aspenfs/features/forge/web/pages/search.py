"""The web pages that search the files of a commit: for a text, by `git grep`, and by name."""

from collections.abc import Hashable
from contextlib import suppress
from typing import Any, Final

from aspenfs import errors
from aspenfs.features.forge.web.pages.files import location_values
from aspenfs.features.forge.web.pages.repository_visit import CommitPath, RepositoryVisit
from aspenfs.features.site.api import WebPage
from aspenfs.limits import MIB
from aspenfs.lru import Lru

SEARCH_S: Final = 10
FOUND_LINES_MAX: Final = 500
FOUND_BYTES_MAX: Final = MIB
TEXT_CHARS_MAX: Final = 200
# With threads, git writes each file's lines at once, so they are not lost when the time is up.
_GREP: Final = ("grep", "--threads=2", "--fixed-strings", "-I", "--line-number", "--null")
_results: Final = Lru[Hashable, dict[str, Any]].of_bytes(8 * MIB)  # cached for the way back from a match


class _Enough(Exception):
    """Raised to stop git when the page is full."""


async def search(repository_visit: RepositoryVisit) -> WebPage:
    """Shows the lines below a path that contain the query's `q`; with `case`, in the same case."""
    if unborn := repository_visit.unborn("code"):
        return unborn
    at = await repository_visit.position()
    text = repository_visit.visit.query.get("q", "")
    await repository_visit.history.entry(at.commit, at.path)  # raises NotFound for a missing path
    values = await location_values(repository_visit, at)
    if len(text) > TEXT_CHARS_MAX or "\n" in text or "\0" in text:
        refusal = errors.InvalidArgument(
            f"the search text must be one line of at most {TEXT_CHARS_MAX} characters"
        )
        return repository_visit.page("search.html", "code", found=None, **values).refused(refusal)
    return repository_visit.page(
        "search.html", "code", found=await _grep(repository_visit, at, text) if text else None, **values
    )


async def _grep(repository_visit: RepositoryVisit, at: CommitPath, text: str) -> dict[str, Any]:
    """Returns git's output, and `cut`: why it is incomplete ("size" or "time"), or empty."""
    output = bytearray()
    lines = 0
    cut = "size"

    async def keep(data: bytes) -> None:
        nonlocal lines
        output.extend(data)
        lines += data.count(b"\n")
        if lines > FOUND_LINES_MAX or len(output) > FOUND_BYTES_MAX:
            raise _Enough

    case = [] if repository_visit.visit.query.get("case") else ["--ignore-case"]
    arguments: list[str | bytes] = [*_GREP, *case, "-e", text.encode(), at.commit.id, "--", at.path or b"."]
    key = repository_visit.repository.cache_key, *arguments
    if known := _results.get(key):
        return known
    try:
        with suppress(_Enough):
            code, stderr = await repository_visit.git.scan(
                repository_visit.repository, arguments, keep, SEARCH_S
            )
            if code not in (0, 1):
                raise errors.Unavailable(f"git grep failed: {stderr.strip()[:200]!r}")
            cut = ""
    except errors.Busy:
        cut = "time"
    values = {"output": bytes(output), "cut": cut, "lines_max": FOUND_LINES_MAX, "time_s": SEARCH_S}
    return values if cut == "time" else _results.keep(key, values, len(output) + len(at.path) + 1000)


async def find(repository_visit: RepositoryVisit) -> WebPage:
    """Shows the files below a path whose paths contain all words of the query's `q`, in any case."""
    if unborn := repository_visit.unborn("code"):
        return unborn
    at = await repository_visit.position()
    words = repository_visit.visit.query.get("q", "")[:TEXT_CHARS_MAX].casefold().split()
    await repository_visit.history.entry(at.commit, at.path)  # raises NotFound for a missing path
    matching = list[bytes]()
    unread = b""
    is_cut = True

    async def keep(data: bytes) -> None:
        nonlocal unread
        *paths, unread = (unread + data).split(b"\0")
        for path in paths:
            text = path.decode(errors="replace").casefold()
            if all(word in text for word in words):
                matching.append(path)
        if len(matching) > FOUND_LINES_MAX or sum(map(len, (unread, *matching))) > FOUND_BYTES_MAX:
            raise _Enough

    arguments: list[str | bytes] = ["ls-tree", "-r", "-z", "--name-only", at.commit.id, "--", at.path or b"."]
    with suppress(_Enough, errors.Busy):
        code, stderr = await repository_visit.git.scan(repository_visit.repository, arguments, keep, SEARCH_S)
        if code:
            raise errors.Unavailable(f"git ls-tree failed: {stderr.strip()[:200]!r}")
        is_cut = False
    values = await location_values(repository_visit, at)
    return repository_visit.page(
        "find.html", "code", found=matching[:FOUND_LINES_MAX], is_cut=is_cut, **values
    )
