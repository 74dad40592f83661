"""Streams the files of a commit as tar.gz or zip, at the client's pace and in constant memory.

`git archive` makes the archive. If the commit has LFS pointers, `archive_process.py` packs it again with
their objects. The two give different bytes, and lock files pin those, so only the commit decides.
"""

import re
import subprocess
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import trio
from starlette.responses import Response

from aspenfs import errors
from aspenfs.features.forge.core.history import Commit, GitTreeEntry
from aspenfs.features.forge.core.lfs.pointers import PLAIN_POINTER_BYTES
from aspenfs.features.forge.service.git.git_process import LONG_S, Sink, plain_environment, stream_git
from aspenfs.features.forge.service.git.page_git import NICENESS
from aspenfs.features.forge.web.pages import archive_process
from aspenfs.features.forge.web.pages.files import PIECE_BYTES, while_readable
from aspenfs.features.forge.web.pages.repository_visit import RepositoryVisit
from aspenfs.features.site.api import INERT, Download
from aspenfs.host.processes import children, python_child
from aspenfs.web.downloads import send_range

_TYPES: Final = {"tar.gz": "application/gzip", "zip": "application/zip"}
_LIST_FILES: Final = ("ls-tree", "-r", "--format=%(objectmode) %(objectsize) %(objectname)")
_SMALL_FILE: Final = re.compile(rb"^(\d+) (\d{3}) (\w+)$", re.MULTILINE)  # in that listing


async def archive(repository_visit: RepositoryVisit) -> Response:
    """Serves `archive/REVISION.tar.gz` or `.zip`. Its files are in one directory, named like the archive."""
    named = re.fullmatch(rb"(.+)\.(tar\.gz|zip)", repository_visit.rest)
    if named is None:
        raise errors.NotFound(
            "the name of an archive must be a branch, a tag or a commit id, followed by .tar.gz or .zip"
        )
    commit = await repository_visit.history.resolve(named[1])
    form = named[2].decode()
    stem = (
        f"{repository_visit.repository.settings.name.rpartition('/')[2]}-{named[1].decode(errors='replace')}"
    )
    stem = re.sub(r"[^\w.+-]", "-", stem, flags=re.ASCII)[:200]
    headers = {**INERT, "content-disposition": f'attachment; filename="{stem}.{form}"'}
    write = partial(_write, repository_visit, commit, form, stem + "/")
    return Download(partial(while_readable, repository_visit, write), headers, _TYPES[form])


async def _write(
    repository_visit: RepositoryVisit, commit: Commit, form: str, prefix: str, sink: Sink
) -> None:
    arguments = ["archive", f"--prefix={prefix}", commit.id.decode()]
    async with repository_visit.git.copy_for_archive(repository_visit.repository) as path:
        if await _has_pointers(repository_visit, commit, path):
            code = await _write_with_lfs(repository_visit, commit, path, [form, *arguments], sink)
            cause = ""
        else:
            level = [] if form == "zip" else [f"-{archive_process.GZIP_LEVEL}"]
            code, cause = await stream_git(
                path, [*arguments, f"--format={form}", *level], sink, niceness=NICENESS
            )
    if code:
        raise errors.Unavailable(f"git archive failed: {cause.strip()[:200] or code}")


async def _has_pointers(repository_visit: RepositoryVisit, commit: Commit, path: Path) -> bool:
    """Whether a file of the commit is an LFS pointer, with or without its object in this repository."""
    candidates: set[GitTreeEntry] = set()
    unfinished = b""

    async def note_candidates(data: bytes) -> None:
        nonlocal unfinished
        lines, _, unfinished = (unfinished + data).rpartition(b"\n")
        for mode, size, identity in _SMALL_FILE.findall(lines):
            if int(size) in PLAIN_POINTER_BYTES:
                candidates.add(GitTreeEntry(b"", int(mode, 8), identity))

    code, cause = await stream_git(path, [*_LIST_FILES, commit.id], note_candidates, niceness=NICENESS)
    if code:
        raise errors.Unavailable(f"git ls-tree failed: {cause.strip()[:200] or code}")
    for entry in candidates:
        if await repository_visit.history.lfs_pointer(entry):
            return True
        await repository_visit.repository.chunks.yield_to_loop()
    return False


async def _write_with_lfs(
    repository_visit: RepositoryVisit, commit: Commit, path: Path, arguments: list[str], sink: Sink
) -> int:
    """Runs `archive_process.py`, and answers its requests. Returns its exit code."""
    # In a session of its own, the kernel's autogroups would cancel its niceness.
    child = python_child.prepare_bare(
        archive_process.__name__,
        NICENESS,
        *arguments,
        cwd=path,
        env=plain_environment(path),
        start_new_session=False,
    )
    try:
        process = await children.start(**child, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    except OSError as error:
        raise errors.Overloaded(f"this host cannot start a process: {error.strerror}") from None
    assert process.stdio is not None
    try:
        with trio.move_on_after(LONG_S):
            async with trio.open_nursery() as nursery:
                with suppress(EOFError):  # the exit code says whether the archive is whole
                    while True:
                        head = await children.receive(process.stdio, archive_process.FRAME.size)
                        is_request, size = archive_process.FRAME.unpack(head)
                        data = await children.receive(process.stdio, size)
                        if is_request:  # the process writes while it reads the object
                            nursery.start_soon(_send_object, repository_visit, commit, data, process.stdio)
                        else:
                            await sink(data)
            return await process.wait()
        return 1
    except ExceptionGroup as group:
        raise group.exceptions[0] from None
    finally:
        await children.end(process)


async def _send_object(
    repository_visit: RepositoryVisit, commit: Commit, path: bytes, to: trio.abc.SendStream
) -> None:
    reader = await repository_visit.history.lfs_object(await repository_visit.history.entry(commit, path))
    with suppress(trio.BrokenResourceError):  # the process has ended, and its exit code says so
        await to.send_all(archive_process.SIZE.pack(-1 if reader is None else reader.size))
        if reader is not None:
            await send_range(reader.read, range(reader.size), PIECE_BYTES, to.send_all)
