"""Receives and verifies LFS objects, finds the pointers of a repository, and collects and checks objects."""

import hashlib
import os
import re
from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

from aspenfs import errors
from aspenfs.features.forge.core import rows
from aspenfs.features.forge.core.lfs import pointers
from aspenfs.features.forge.core.lfs.objects import UPLOAD_ID_BYTES, LfsReader, LfsUpload
from aspenfs.features.forge.core.lfs.pointers import Pointer
from aspenfs.features.forge.core.ports import ByteSource
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.service.git.git_process import capture_git
from aspenfs.limits import CHUNK_BYTES_MAX, GIB, KIB
from aspenfs.seams import Clock
from aspenfs.state_machine.types import prefix_end

_INLINE_BYTES: Final = 64 * KIB  # hashing that much takes less time than a thread's turn
_QUEUED_CHUNKS: Final = 4  # wait for the hash, so that its thread works while a part is committed
_BLOBS: Final = 10_000  # that one git prints: at most 10 MiB
_TIDY_S: Final = 10  # to remove the parts of a failed upload; the maintenance removes the rest
_SLICE_BYTES: Final = 256 * KIB  # of a listing: a regular expression holds the interpreter's lock
_URL_KEYS: Final = r"^(lfs\.url|remote\..*\.lfsurl)$"

Read = Callable[[int], Awaitable[bytes]]  # returns that many of the next bytes, or fewer at the end


async def receive(repository: Repository, pointer: Pointer, read: Read, clock: Clock) -> None:
    """Stores an object from a stream, with a few chunks in memory. The caller has checked the rights.

    Raises InvalidArgument if the bytes are not those that `pointer` names, and NoSpace or Stale.
    """
    identity = os.urandom(UPLOAD_ID_BYTES)
    upload = LfsUpload(repository.lfs, identity, repository.still_exists)
    try:
        await _verify(pointer, read, lambda data: upload.add(data, clock.time_ns()))
        await upload.publish(pointer, clock.time_ns())
    finally:
        upload.release()
        with trio.move_on_after(_TIDY_S, shield=True), suppress(errors.AspenError):
            await repository.lfs.remove_upload(identity)


async def receive_file(repository: Repository, pointer: Pointer, file: ByteSource, clock: Clock) -> None:
    """Stores an object from a file of this host, like `receive`."""

    async def read_at(offset: int, size: int) -> bytes:
        return file.read(offset, size)

    await receive(repository, pointer, in_order(read_at), clock)


def in_order(read_at: Callable[[int, int], Awaitable[bytes]]) -> Read:
    """Returns a stream of the bytes that `read_at(offset, size)` gives."""
    offset = 0

    async def read(size: int) -> bytes:
        nonlocal offset
        await trio.lowlevel.checkpoint()
        data = await read_at(offset, size)
        offset += len(data)
        return data

    return read


async def _verify(
    pointer: Pointer, read: Read, take: Callable[[bytes], Awaitable[None]] | None = None
) -> None:
    """Passes a stream to `take` in chunks, while a thread hashes them. Raises InvalidArgument unless it is
    the object of `pointer`.
    """
    digest = hashlib.sha256()
    size = 0
    queue, queued = trio.open_memory_channel[bytes](_QUEUED_CHUNKS)

    def update(*pieces: bytes) -> None:
        for piece in pieces:
            digest.update(piece)

    async def hash_all() -> None:
        async for data in queued:
            waiting = [queued.receive_nowait() for _ in range(queued.statistics().current_buffer_used)]
            if waiting or len(data) > _INLINE_BYTES:
                await trio.to_thread.run_sync(update, data, *waiting)
            else:
                update(data)

    try:
        async with trio.open_nursery() as nursery, queue:
            nursery.start_soon(hash_all)
            while data := await read(CHUNK_BYTES_MAX):
                if (size := size + len(data)) > pointer.size:
                    break
                await queue.send(data)
                if take is not None:
                    await take(data)
    except ExceptionGroup as group:
        raise group.exceptions[0] from None
    if size != pointer.size:
        raise errors.InvalidArgument(
            f"the content of LFS object {pointer.oid} is not {pointer.size} bytes long"
        )
    if digest.hexdigest() != pointer.oid:
        raise errors.InvalidArgument(f"the content of LFS object {pointer.oid} does not match its SHA-256")


async def find_pointers(path: Path, revisions: Iterable[bytes] | None = None) -> set[Pointer]:
    """Returns the pointers among the objects that `revisions` lead to, or among all objects of a copy.

    Raises Unavailable if git fails.
    """
    if revisions is None:
        listing = await _git(path, "cat-file", *pointers.LIST_BLOBS, "--batch-all-objects", "--unordered")
    else:
        walk = ("rev-list", "--objects", "--no-object-names", "--ignore-missing", "--stdin")
        names = await _git(path, *walk, stdin=b"".join(revision + b"\n" for revision in revisions))
        listing = await _git(path, "cat-file", *pointers.LIST_BLOBS, stdin=names)
    blobs = list[bytes]()
    all_pointers = set[Pointer]()
    start = 0
    while start < len(listing):
        end = listing.find(b"\n", start + _SLICE_BYTES) + 1 or len(listing)
        blobs += pointers.candidates(listing[start:end])
        start = end
        await trio.lowlevel.checkpoint()
    for at in range(0, len(blobs), _BLOBS):
        batch = await _git(path, "cat-file", "--batch", "--buffer", stdin=b"".join(blobs[at : at + _BLOBS]))
        await trio.to_thread.run_sync(all_pointers.update, pointers.pointers_in(batch))
    return all_pointers


async def _git(path: Path, *arguments: str, stdin: bytes = b"") -> bytes:
    done = await capture_git(path, *arguments, stdin=stdin, bytes_max=GIB)
    if done.code or done.cut or "error:" in done.stderr:  # an incomplete list would let objects be dropped
        raise errors.Unavailable(f"git {arguments[0]} failed to list LFS pointers: {done.stderr[-300:]!a}")
    return done.stdout


async def lacking(repository: Repository, wanted: Iterable[Pointer]) -> list[Pointer]:
    """Returns the pointers whose objects the repository does not hold, in order."""
    missing = []
    for count, pointer in enumerate(wanted, 1):
        if repository.lfs.open(pointer) is None:
            missing.append(pointer)
        if not count & 255:
            await trio.lowlevel.checkpoint()
    return sorted(missing)


async def missing_in_patch(repository: Repository, path: Path, tip: str, head: str) -> list[Pointer]:
    """Returns the objects that the commits `tip..head` need and the repository lacks. `path` is a copy.

    It is empty if the objects belong on another server. Each clone's own `lfs.url` may say so, which shows
    only in that the repository has none of the objects of `tip`.
    """
    missing = await lacking(repository, await find_pointers(path, [head.encode(), f"^{tip}".encode()]))
    if not missing or not await _is_fetched_here(repository, path, head, tip):
        return []
    earlier = await find_pointers(path, [f"{tip}^{{tree}}".encode()])
    return [] if earlier and len(await lacking(repository, earlier)) == len(earlier) else missing


async def _missing_at_checkout(repository: Repository, path: Path) -> list[Pointer]:
    """Returns the objects for lack of which a clone cannot check out the default branch. A repository without
    any object may keep them on another server.
    """
    if not repository.lfs.oids(limit=1) or not await _is_fetched_here(repository, path, "HEAD"):
        return []
    return await lacking(repository, await find_pointers(path, [b"HEAD^{tree}"]))


async def _is_fetched_here(repository: Repository, path: Path, *commits: str) -> bool:
    """Returns whether one of the commits uses Git LFS, and none names another server in `.lfsconfig`."""
    own_url = _own_url_pattern(repository)
    for commit in commits:
        read = ("config", "--no-includes", f"--blob={commit}:.lfsconfig", "--get-regexp", _URL_KEYS)
        if not all(map(own_url.search, (await capture_git(path, *read)).stdout.splitlines())):
            return False
    search = ("grep", "--quiet", "--fixed-strings", "filter=lfs", *commits, "--", ":(glob)**/.gitattributes")
    return not (await capture_git(path, *search)).code


def _own_url_pattern(repository: Repository) -> re.Pattern[bytes]:
    """Returns a pattern for the end of the repository's URLs, with its present name or a former one.

    Only the path can tell, since proxies and DNS give a cluster host names that it does not know.
    """
    names = [repository.settings.name.encode()]
    for key, redirect in repository.store.range(rows.REDIRECT, prefix_end(rows.REDIRECT)):
        if redirect.value == repository.id:
            names.append(key.removeprefix(rows.REDIRECT))
    any_name = b"|".join(map(re.escape, names))
    endings = [rb"/forge/(%b)(\.git)?(/info/lfs)?/?$" % any_name]
    # A Gitea or GitHub has the same paths as our short URLs. Without any object here, it is probably meant.
    if repository.lfs.oids(limit=1):
        endings.append(rb"://[^/]+/(%b)(\.git)?/info/lfs/?$" % any_name)
    return re.compile(b"|".join(endings))


async def collect(repository: Repository, named: Collection[Pointer], now_ns: int, keep_ns: int) -> int:
    """Marks the objects that are not `named`, and drops those that were marked `keep_ns` ago.

    `named` are the pointers among all git objects at `now_ns` or later. Returns the number of dropped ones.
    """
    objects = repository.lfs
    dropped = 0
    async for oid, stored in objects.walk():
        if Pointer(oid, stored.size) in named:
            if stored.unneeded_ns:
                await objects.mark(oid, stored, 0)
        elif (stored.unneeded_ns or now_ns) + keep_ns <= now_ns and stored.created_ns <= now_ns:
            dropped += await objects.remove(oid, stored)
        elif not stored.unneeded_ns:
            await objects.mark(oid, stored, now_ns)
    return dropped


async def check(repository: Repository, path: Path) -> tuple[list[str], list[str]]:
    """Reads all objects. Returns lines of errors, for damaged objects and for a default branch that cannot be
    checked out, and a warning for each object that the refs of the copy at `path` need and that is missing.
    """
    damaged = []
    async for oid, stored in repository.lfs.walk():
        try:
            await _verify(Pointer(oid, stored.size), in_order(LfsReader(repository.lfs, stored).read))
        except (errors.InvalidArgument, errors.StorageError, errors.Stale) as error:
            if repository.lfs.find(oid) == stored:
                damaged.append(f"error: LFS object {oid}: {error}\n")
    if not await lacking(repository, await find_pointers(path)):
        return damaged, []  # without the walk through all trees, which costs far more
    tips = (await _git(path, "for-each-ref", "--format=%(objectname)")).split()
    missing = await lacking(repository, await find_pointers(path, tips))
    if missing and (needed := await _missing_at_checkout(repository, path)):
        damaged.append(
            f"error: the default branch lacks LFS objects ({len(needed)}), so clones cannot check it out: "
            "run `git lfs push --all origin` in a clone that has them\n"
        )
    return damaged, [
        f"warning: missing LFS object {pointer.oid} ({pointer.size} bytes)\n" for pointer in missing
    ]
