"""Finds the address to which a submodule in a listing links, from its URL in `.gitmodules`."""

import posixpath
import re
from collections.abc import Sequence
from contextlib import suppress
from typing import Final
from urllib.parse import quote

import trio

from aspenfs import errors
from aspenfs.features.forge.core.history import Commit, GitTreeEntry
from aspenfs.features.forge.core.names import check_repository
from aspenfs.features.forge.web.pages.repository_visit import RepositoryVisit
from aspenfs.limits import KIB

_FILE_BYTES_MAX: Final = 128 * KIB
_SETTING: Final = re.compile(rb"^[ \t]*(path|url)[ \t]*=(.{1,2000})$", re.MULTILINE)
# scheme://user@host:port/path, or user@host:path
_REMOTE: Final = re.compile(r"(?:(https?|ssh|git)://)?(?:[^/@]*@)?([a-zA-Z0-9.-]+)(:\d+(?=/))?[:/](.+)")


async def addresses(
    repository_visit: RepositoryVisit, commit: Commit, folder: bytes, entries: Sequence[GitTreeEntry]
) -> dict[bytes, str]:
    """Returns an address by name for those of a directory's `entries` that are submodules with a page."""
    modules = [entry for entry in entries if entry.is_submodule]
    urls = await _urls(repository_visit, commit) if modules else {}
    by_name = {}
    for entry in modules:
        url = urls.get(posixpath.join(folder, entry.name), "").rstrip("/").removesuffix(".git")
        if address := await _local(repository_visit, url, entry.id) or _foreign(url):
            by_name[entry.name] = address
        await trio.lowlevel.checkpoint()
    return by_name


async def _urls(repository_visit: RepositoryVisit, commit: Commit) -> dict[bytes, str]:
    entry = (await repository_visit.history.entries(commit.tree)).get(b".gitmodules")
    if entry is None or entry.is_submodule or await repository_visit.history.size(entry.id) > _FILE_BYTES_MAX:
        return {}
    content = await (await repository_visit.history.open(entry.id)).read(0, _FILE_BYTES_MAX)
    urls = {}
    for section in content.split(b"[submodule"):
        settings = {name: value.strip().strip(b'"') for name, value in _SETTING.findall(section)}
        urls[settings.get(b"path", b"")] = settings.get(b"url", b"").decode(errors="replace")
    return urls


async def _local(repository_visit: RepositoryVisit, url: str, commit: bytes) -> str:
    """Returns the commit's page, if the URL's path names a readable repository of this forge that has it.

    The URL's host is ignored, because a cluster has many names.
    """
    if url.startswith(("./", "../")):
        name = posixpath.normpath(f"{repository_visit.repository.settings.name}/{url}")
    else:
        path = "/" + remote[4] if (remote := _REMOTE.fullmatch(url)) else url
        name = path.split("/forge/", 1)[-1].lstrip("/")
    with suppress(errors.NotFound, errors.AccessDenied, errors.InvalidArgument, errors.NameTooLong):
        if await repository_visit.visitor.find(check_repository(name)).find(bytes.fromhex(commit.decode())):
            return f"/forge/{quote(name)}/-/tree/{commit.decode()}"
    return ""


def _foreign(url: str) -> str:
    """Returns the web address that most forges have for a URL, without credentials; or "" for a path."""
    remote = _REMOTE.fullmatch(url)
    if remote is None or ":" not in url or url.startswith((".", "file:", "aspen:")):
        return ""
    scheme, host, port, path = remote.groups("")
    site = f"{scheme}://{host}{port}" if scheme.startswith("http") else f"https://{host}"
    return f"{site}/{quote(path.lstrip('/'), safe='/%~')}"
