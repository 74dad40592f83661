"""Makes private copies of repositories on this host's disk, on which git runs at full speed.

A copy is cheap: its packs and loose objects are hard links into the cache (`pack_cache.py`). The user of a
copy may add and unlink files, but must never write into an existing one.
"""

import logging
import os
import shutil
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Final

import trio

from aspenfs import errors
from aspenfs.features.forge.core import rows
from aspenfs.features.forge.core.formats import ObjectFormat
from aspenfs.features.forge.core.git_runner import GitCommand, GitOutput
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.service.git.git_process import ConcurrencyLimit, capture_git, stream_git
from aspenfs.features.forge.service.git.pack_cache import (
    BYTES_MAX,
    PackCache,
    RepositoryFile,
    disk_errors,
    write_part,
)
from aspenfs.host.loop import recurring
from aspenfs.limits import MIB
from aspenfs.state_machine.types import prefix_end

log = logging.getLogger(__name__)

CONFIG: Final = b"[core]\n\trepositoryformatversion = 0\n\tbare = true\n\tfsync = none\n"
RUNS_MAX: Final = 4  # of `RepositoryCache.run` at once
RUN_S: Final = 60
TIDY_S: Final = 30
OUTPUT_BYTES_MAX: Final = 16 * MIB
_ATTEMPTS: Final = 3


class RepositoryCache:
    """Makes temporary copies of repositories below `directory`, and runs git on them as a `GitRunner`."""

    def __init__(self, directory: Path, cache_bytes_max: int = BYTES_MAX) -> None:
        self.directory = directory
        self.cache = PackCache(directory, cache_bytes_max)
        self._turns = ConcurrencyLimit(RUNS_MAX, "git commands")

    @asynccontextmanager
    async def of(self, repository: Repository, *, cached: bool = True) -> AsyncIterator[Path]:
        """Provides a private bare repository with the refs and objects of one moment during the call.

        Without `cached`, its files are read from the chunks again. Raises Stale if the repository was
        deleted, and NoSpace if the copy does not fit.
        """
        for attempt in range(1, _ATTEMPTS + 1):
            version = repository.objects_version
            async with AsyncExitStack() as stack:
                try:
                    path = await self._copy(stack, repository, cached)
                except errors.Stale, errors.NotFound, errors.Unavailable:
                    if attempt == _ATTEMPTS or repository.objects_version == version:
                        raise
                    continue  # repacking has removed a row meanwhile
                yield path
                return

    @asynccontextmanager
    async def receiving(self, repository: Repository, arriving: ObjectFormat) -> AsyncIterator[Path]:
        """Provides a copy like `of`, into which git can put objects of the format `arriving`.

        Raises like `Repository.check_accepted`.
        """
        repository.check_accepted(arriving)
        async with self.of(repository) as path:
            if arriving is not repository.object_format:  # its first objects will change the format
                with disk_errors():
                    await trio.Path(path / "config").write_bytes(arriving.in_config(CONFIG))
            yield path

    async def run(
        self, repository: Repository, *arguments: str | bytes, stdin: bytes = b"", bytes_max: int = 16 * MIB
    ) -> GitOutput:
        async with self.session(repository) as git:
            return await git(*arguments, stdin=stdin, bytes_max=bytes_max)

    @asynccontextmanager
    async def session(self, repository: Repository) -> AsyncIterator[GitCommand]:
        async with self._turns.take(), self.of(repository) as path:
            yield partial(capture_git, path, timeout_s=RUN_S)

    @asynccontextmanager
    async def _place(self) -> AsyncIterator[Path]:
        """Provides an unused path, and afterwards removes the directory that the caller has created at it."""
        path = self.directory / f"copy-{os.urandom(8).hex()}"
        try:
            yield path
        finally:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(partial(shutil.rmtree, path, ignore_errors=True))

    async def keep_tidy(self) -> None:
        """Evicts obsolete files from the pack cache periodically, until cancelled."""
        while True:
            await trio.sleep(TIDY_S)
            try:
                await self.cache.tidy()
                recurring.FORGE.succeeded()
            except (OSError, errors.AspenError) as error:
                recurring.FORGE.failed(error)
                log.warning("cannot clean up the pack cache: %s", error)

    async def _copy(self, stack: AsyncExitStack, repository: Repository, cached: bool) -> Path:
        if repository.settings.deleted:
            raise errors.Stale("the repository was deleted")
        # These two must fit together, so no await may come between them.
        texts = _texts(repository)
        parts = _parts(repository)
        sources = await stack.enter_async_context(self.cache.hold(repository.store, parts)) if cached else []
        path = await stack.enter_async_context(self._place())
        await trio.to_thread.run_sync(_lay_out, path, texts, [part.place for part in parts], sources)
        if not cached:
            for part in parts:
                await write_part(part, path / part.place)
        return path


async def run_git(path: Path, *arguments: str) -> tuple[int, str]:
    """Runs git, and returns its exit code and its stdout followed by stderr. May raise NotSupported."""
    stdout = bytearray()

    async def keep(data: bytes) -> None:
        stdout.extend(data[: OUTPUT_BYTES_MAX - len(stdout)])

    code, stderr = await stream_git(path, arguments, keep)
    return code, stdout.decode(errors="replace") + stderr


def _texts(repository: Repository) -> dict[str, bytes]:
    """Returns the small files of a copy, by their paths in it."""
    refs = repository.refs
    config = repository.object_format.in_config(CONFIG)
    texts = {"config": config, "packed-refs": refs.packed, "HEAD": b"ref: refs/heads/main\n"}
    for name in (b"HEAD", *refs.symbolic):
        if value := refs.get(name):
            texts[os.fsdecode(name)] = value + b"\n"
    return texts


def _parts(repository: Repository) -> list[RepositoryFile]:
    """Returns the packs in use, their indexes, and the loose objects, as files of a copy."""
    parts = []
    for name, stored in repository.packs.items():
        if not stored.retired_ns:
            row = rows.PACK + repository.id + name
            content = repository.git_objects.content(name, stored)
            stem = f"objects/pack/pack-{name.hex()}"
            parts.append(RepositoryFile(row, content, 0, stored.size, f"{stem}.pack"))
            parts.append(RepositoryFile(row, content, stored.size, stored.index_size, f"{stem}.idx"))
    start = rows.LOOSE + repository.id
    for row, record in repository.store.range(start, prefix_end(start)):
        name = row[len(start) :]
        stored = rows.read_storage_record(record.value)
        place = f"objects/{name[:1].hex()}/{name[1:].hex()}"
        parts.append(RepositoryFile(row, repository.git_objects.content(name, stored), 0, stored.size, place))
    return parts


def _lay_out(path: Path, texts: Mapping[str, bytes], places: Sequence[str], sources: Sequence[str]) -> None:
    """Creates a bare repository at `path`: writes `texts`, and hard-links `sources`, if any, to `places`."""
    with disk_errors():
        for folder in sorted({"objects", "objects/pack", "refs", *map(os.path.dirname, (*texts, *places))}):
            (path / folder).mkdir(parents=True, exist_ok=True)
        for place, text in texts.items():
            (path / place).write_bytes(text)
        for source, place in zip(sources, places, strict=False):
            os.link(source, f"{path}/{place}")
