"""Secrets with versions as files: reading one gives its newest version, writing makes a new one.

Written bytes become a version when the program that opened the file closes it. Not sooner: what a shell's
child processes write one after the other into one redirection is one secret.
"""

import json
import os
import stat
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final

from aspenfs import errors
from aspenfs.secrets.core import Asker
from aspenfs.secrets.kv.engine import KvEngine
from aspenfs.secrets.kv.rows import METADATA, Value
from aspenfs.secrets.kv.versions import CAS_MISMATCH
from aspenfs.secrets.request import Operation
from aspenfs.secrets.storage import VALUE_BYTES_MAX
from aspenfs.vfs.tree import OpenFile
from aspenfs.views.buffer import Buffer, BufferedFile
from aspenfs.views.secrets.places import (
    VALUE_NAME,
    Area,
    Content,
    Names,
    Place,
    Stat,
    directory,
    fixed,
    same_process,
)

EMPTY_MAX: Final = 10_000  # directories, until the next mount
FIELDS_END: Final = ".d"  # a.d/user is the field `user` of the secret `a`
SECRET_BYTES_MAX: Final = VALUE_BYTES_MAX - 1


class KvArea(Area):
    """One mount of KV version 2."""

    def __init__(self, place: Place) -> None:
        assert isinstance(place.engine, KvEngine)
        self.mount, self.versions = place.mount, place.engine.versions
        self._empty: set[str] = set()  # directories that were made here and have nothing in them yet
        self._writers: dict[str, list[Writer]] = {}  # open files, by secret
        self._new: dict[str, Writer] = {}  # secrets that were made here and have no version yet

    def data(self, path: str) -> str:
        """The path by which policies know the secret."""
        return f"{self.mount}/data/{path}"

    # --- looking ---

    def _has_below(self, path: str) -> bool:
        return not path or bool(self.versions.storage.names(f"{METADATA}{path}/", limit=1))

    async def find(self, who: Asker, path: str) -> Stat:
        field = await self._field(path)
        if field is not None:
            secret, name, fields = field
            if not who.may(Operation.READ, self.data(secret)):
                raise who.hide(self.data(secret))
            return directory(listed=True) if not name else Stat(stat.S_IFREG | 0o400, len(fields[name]))
        if path in self._empty or self._has_below(path):
            if not who.may_reach(self.data(path)) and not who.may_reach(f"{self.mount}/metadata/{path}"):
                raise who.hide(self.data(path))
            return directory(
                listed=who.may(Operation.LIST, f"{self.mount}/metadata/{path}".rstrip("/") + "/")
            )
        secret = secret_of(path)
        reads, writes = (
            who.may(Operation.READ, self.data(secret)),
            who.may(Operation.UPDATE, self.data(secret)),
        )
        if (
            not reads
            and not writes
            and not who.may(Operation.LIST, f"{self.mount}/metadata/{_parent(secret)}")
            # The capability `create` alone shows a secret while its creator has it open.
            and not any(writer.uid == who.identity.uid for writer in self._writers.get(secret, ()))
        ):
            raise who.hide(self.data(secret))
        metadata = await self.versions.metadata(secret)
        newest = metadata.versions.get(metadata.current) if metadata is not None else None
        if metadata is None or newest is None or not newest.is_readable(self.versions.clock.time_ns()):
            if secret in self._new:
                return Stat(
                    stat.S_IFREG | 0o600, len(self._new[secret].buffer), self.versions.clock.time_ns()
                )
            raise errors.NotFound(path)
        size = self.versions.stat(secret, metadata.current)
        mode = stat.S_IFREG | (0o400 if reads else 0) | (0o200 if writes else 0)
        return Stat(mode, size.size - 1 if size is not None else 0, newest.created_ns)

    async def _field(self, path: str) -> tuple[str, str, Mapping[str, bytes]] | None:
        """The secret `a`, a name and all fields for the path a.d/NAME; None if it is another path, also if
        somebody has a secret of such a name."""
        secret, mark, name = path.rpartition(FIELDS_END + "/") if not path.endswith(FIELDS_END) else (
            path.removesuffix(FIELDS_END), FIELDS_END, "")  # fmt: skip
        if not mark or not secret or "/" in name or self._has_below(secret + FIELDS_END):
            return None
        found = await self.versions.read(secret)
        if found is None or found.value is None:
            return None
        fields = {key: _content(value) for key, value in found.value.fields().items() if _is_name(key)}
        return (secret, name, fields) if not name or name in fields else None

    async def names(self, who: Asker, path: str) -> Names:
        field = await self._field(path)
        return fixed(sorted(field[2])) if field is not None else partial(self._listed, path)

    def _listed(self, path: str, after: str, limit: int) -> tuple[Sequence[str], str | None]:
        below = f"{path}/" if path else ""
        names = self.versions.storage.names(METADATA + below, after=after, limit=limit)
        # What is also a directory is listed as that alone.
        shown = [
            name.rstrip("/") for name in names if name.endswith("/") or not self._has_below(below + name)
        ]
        if not after:
            if path and self.versions.storage.stat(METADATA + path) is not None:
                shown = [VALUE_NAME, *shown]
            made = {name[len(below) :] for name in (*self._empty, *self._new) if _parent(name) == below}
            shown = [*(made - {name.rstrip("/") for name in names}), *shown]
        return shown, names[-1] if len(names) == limit else None

    async def _write(self, secret: str) -> Operation:
        """What writing it takes: as by Vault's API, one that was deleted is changed and not made."""
        metadata = await self.versions.metadata(secret)
        return Operation.UPDATE if metadata is not None and metadata.current else Operation.CREATE

    # --- open files ---

    async def open(self, who: Asker, path: str, flags: int) -> OpenFile:
        secret, access = secret_of(path), flags & os.O_ACCMODE
        field = await self._field(path)
        if field is not None:
            if access != os.O_RDONLY:
                raise errors.AccessDenied("a field is read-only: write the whole secret")
            await who.check(Operation.READ, self.data(field[0]))
            return Content(field[2][field[1]])
        path, reads, writes = self.data(secret), access != os.O_WRONLY, access != os.O_RDONLY
        with who.record(Operation.READ if reads else Operation.UPDATE, path) as entry:
            if reads:
                who.require(Operation.READ, path)
            if writes:
                who.require(Operation.UPDATE, path)
            for writer in list(self._writers.get(secret, ())):
                await writer.commit_if_emptied()
                if not writes and (content := writer.unsettled) is not None:
                    return Content(content)
            if not reads and flags & os.O_TRUNC:
                return Writer(self, secret, who, b"", None)
            if secret in self._new:
                return Writer(self, secret, who, b"", None) if writes else Content(b"")
            found = await self.versions.read(secret)
            if found is None or found.value is None:
                raise errors.NotFound(path)
            entry.add(version=found.number)
        if not writes:
            return Content(found.value.content)
        content = b"" if flags & os.O_TRUNC else found.value.content
        return Writer(self, secret, who, content, None if flags & os.O_TRUNC else found.number)

    async def create(self, who: Asker, path: str, flags: int) -> OpenFile:
        """The new secret is there once something was written and closed; until then it is seen here only."""
        secret = secret_of(path)
        if secret == path and self._has_below(path):
            raise errors.IsADirectory(path)
        await who.check(await self._write(secret), self.data(secret))
        metadata = await self.versions.metadata(secret)
        overwrites = not flags & os.O_EXCL and who.may(Operation.UPDATE, self.data(secret))
        seen = None if overwrites else metadata.current if metadata is not None else 0
        writer = Writer(self, secret, who, b"", seen)
        self._new[secret] = writer
        self._empty.discard(_parent(secret).rstrip("/"))
        return writer

    async def truncate(self, who: Asker, path: str, size: int) -> None:
        """Of the open file of the same user, if he has one: ftruncate(2) comes without saying which it is."""
        for open_writer in reversed(self._writers.get(secret_of(path), ())):
            if open_writer.uid == who.identity.uid:
                open_writer.resize(size)
                return
        writer = await self.open(who, path, os.O_RDWR)
        assert isinstance(writer, Writer)
        try:
            writer.resize(size)
        finally:
            await writer.release()

    def opened(self, secret: str, writer: "Writer") -> None:
        self._writers.setdefault(secret, []).append(writer)

    def closed(self, secret: str, writer: "Writer") -> None:
        self.forget_new(secret)
        self._writers[secret].remove(writer)
        if not self._writers[secret]:
            del self._writers[secret]

    def forget_new(self, secret: str) -> None:
        """It has a version now, or never gets one."""
        self._new.pop(secret, None)

    # --- names ---

    async def make_directory(self, who: Asker, path: str) -> None:
        await who.check(Operation.CREATE, self.data(path))
        if len(self._empty) >= EMPTY_MAX:
            raise errors.NoSpace(f"{EMPTY_MAX} directories of secrets are empty: write something into them")
        self._empty.add(path)

    async def remove_directory(self, who: Asker, path: str) -> None:
        if self._has_below(path):
            raise errors.DirectoryNotEmpty(path)
        if path not in self._empty:
            raise errors.NotFound(path)
        self._empty.discard(path)

    async def remove(self, who: Asker, path: str) -> None:
        secret = secret_of(path)
        await who.check(Operation.DELETE, self.data(secret))
        if await self._field(path) is not None:
            raise errors.AccessDenied("a field is read-only: write the whole secret")
        await self.versions.delete(secret)

    async def rename(self, who: Asker, path: str, new_path: str, flags: int) -> None:
        """As programs that save a file do it: the new name gets a new version with these bytes."""
        if flags:
            raise errors.InvalidArgument("flags of renameat2(2)")
        secret, target = secret_of(path), secret_of(new_path)
        if self._has_below(path) or self._has_below(new_path):
            raise errors.NotSupported("directories of secrets cannot be renamed")
        wanted = ((Operation.READ, secret), (Operation.DELETE, secret), (await self._write(target), target))
        for operation, name in wanted:
            await who.check(operation, self.data(name))
        found = await self.versions.read(secret)
        if found is None or found.value is None:
            raise errors.NotFound(path)
        value = found.value
        await self.versions.write(target, lambda: value)
        await self.versions.delete(secret)


class Writer(BufferedFile):
    """A secret that is open for writing. `seen`: the number of the version that its bytes come from; if that
    is not the newest one any more at the end, nobody's work is overwritten: Conflict. None: whatever there
    is gets a new version."""

    def __init__(self, area: KvArea, secret: str, who: Asker, content: bytes, seen: int | None) -> None:
        super().__init__(Buffer(content, SECRET_BYTES_MAX, f"a secret has {SECRET_BYTES_MAX} bytes at most"))
        self._area, self._secret, self._who, self._seen = area, secret, who, seen
        self.uid = who.identity.uid
        area.opened(secret, self)
        self._closing = self._committing = False
        self._emptied = not content  # which is a change by itself, if nothing follows

    async def store(self, content: bytes) -> None:
        """Conflict; then the bytes are lost with this open file, and no others."""
        self._emptied, self._committing = False, True
        value = Value.of_file(content)
        try:
            with self._who.record(Operation.UPDATE, self._area.data(self._secret)) as entry:
                number, _ = await self._area.versions.write(self._secret, lambda: value, self._seen)
                entry.add(version=number)
        except errors.InvalidArgument as refused:
            if str(refused) != CAS_MISMATCH:
                raise
            raise errors.Conflict(f"{self._secret} has got another version since it was opened") from None
        finally:
            self._committing = False
        if self._seen is not None:
            self._seen = number
        self._area.forget_new(self._secret)

    async def flush(self, thread: int = 0) -> None:
        if same_process(thread, self._who.identity.pid or 0):
            self._closing = True
            await self.commit()

    @property
    def unsettled(self) -> bytes | None:
        """What `release` is writing just now, for which close(2) has not waited."""
        is_unsettled = self._closing and self._committing and self._seen is None and self.buffer.is_whole
        return self.buffer.whole() if is_unsettled else None

    async def commit_if_emptied(self) -> None:
        """Somebody opens the secret. If it was only emptied, and perhaps closed, it is empty from now on. A
        shell closes a copy of the descriptor before it writes, so close(2) alone does not tell."""
        if self._closing and self._emptied:
            self._is_changed = True
            await self.commit()

    async def release(self) -> None:
        self._is_changed |= self._emptied
        try:
            await self.commit()
        finally:
            self._area.closed(self._secret, self)


def _content(value: object) -> bytes:
    """Of a field's file: a text as it is, anything else as JSON."""
    return value.encode(errors="surrogatepass") if isinstance(value, str) else json.dumps(value).encode()


def _is_name(field: str) -> bool:
    return bool(field) and field not in (".", "..") and "/" not in field and "\0" not in field


def secret_of(path: str) -> str:
    """The secret that a file stands for."""
    return path.removesuffix(f"/{VALUE_NAME}")


def _parent(secret: str) -> str:
    return secret.rpartition("/")[0] + "/" if "/" in secret else ""
