"""The tree `cluster/`: the cluster's status as text files, read like /proc.

A file is rendered from one call of `status` when it is opened: two reads of one open file agree, two opens
may not. stat(2) reports the size of the last rendering, which is a second old at most, because sendfile(2)
and copying programs read no further than that size. An open file whose content has only grown continues, so
`tail -f` follows events. Reads bypass the page cache.

`status` returns a mapping of plain values (str, int, float, bool, None, lists and mappings of them). The
files use these keys, all of which may be missing:

    health      {"ok": bool, "cause": str, "advice": str}
    conditions  list of {"name", "member", "severity", "since", "cause", "advice"}
    leader      name of the leading node
    members     list of {"name", "address", "state", …}
    events      list of {"time", "text"}, oldest first
    revision    newest revision applied on this node
    metrics     {name: number, or {"help": str, "type": str, "labels": {name: str}, "value": number}}
"""

import json
import os
import stat
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple, Protocol, override

from aspenfs import errors
from aspenfs.features.cluster_status.tree.stream_file import StreamRecord, open_stream, reopen_stream
from aspenfs.features.events.core.stream import EventStream
from aspenfs.vfs.mount import Mount
from aspenfs.vfs.records import decode
from aspenfs.vfs.tree import Attr, Caller, OpenFile, SetAttr, Tree

Status = Mapping[str, Any]
ROOT: Final = 1
SUBDIRECTORY: Final = 1 << 20  # the inode of a `Subdirectory`; those of its files follow


def as_json(status: Status) -> str:
    return json.dumps(status, indent=2, sort_keys=True, default=str) + "\n"


def as_text(status: Status) -> str:
    """Renders the status for people, as `name: value` lines. Lists and mappings are indented below a name."""
    return "".join(
        line + "\n"
        for name, value in status.items()
        if name not in ("events", "metrics", "conditions")
        for line in _lines(name, value, "")
    )


def _lines(name: str, value: object, indent: str) -> list[str]:
    if isinstance(value, Mapping) and value:
        below = [line for key, item in value.items() for line in _lines(str(key), item, indent + "  ")]
        return [f"{indent}{name}:", *below]
    if isinstance(value, Sequence) and not isinstance(value, str) and value:
        lines = [f"{indent}{name}:"]
        for item in value:
            if isinstance(item, Mapping):
                row = ", ".join(f"{key} {_word(cell)}" for key, cell in item.items())
            else:
                row = _word(item)
            lines.append(f"{indent}  {row}")
        return lines
    return [f"{indent}{name}: {_word(value)}"]


def _word(value: object) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    if value is None or value in ("", [], {}):
        return "-"
    return " ".join(map(str, value)) if isinstance(value, list) else str(value)


def members(status: Status) -> str:
    """Renders the cluster's members as a table, one on each line."""
    return as_table(status.get("members") or [])


def as_table(rows: Sequence[Mapping[str, Any]]) -> str:
    """Renders rows as a text table, with the columns aligned under their names."""
    if not rows:
        return ""
    names = list(dict.fromkeys(name for row in rows for name in row))
    table = [names, *([_word(row.get(name)) for name in names] for row in rows)]
    widths = [max(len(cells[column]) for cells in table) for column in range(len(names))]
    return "".join(
        "  ".join(cell.ljust(width) for cell, width in zip(cells, widths, strict=True)).rstrip() + "\n"
        for cells in table
    )


def health(status: Status) -> str:
    """Renders the file `health`: `ok`, `not ok` or `unknown` on the first line, then any cause and advice."""
    verdict: Mapping[str, Any] = status.get("health") or {}
    if verdict.get("ok"):
        return "ok\n"
    lines = ["not ok" if verdict else "unknown"]
    lines += [f"{name}: {verdict[name]}" for name in ("cause", "advice") if verdict.get(name)]
    return "\n".join(lines) + "\n"


def leader(status: Status) -> str:
    return f"{_word(status.get('leader'))}\n"


def revision(status: Status) -> str:
    return f"{status.get('revision', 0)}\n"


def metrics(status: Status) -> str:
    """Renders the metrics in the Prometheus text exposition format, version 0.0.4.

    A metric's name may end in labels. The series of a histogram name their `family`.
    """
    lines = []
    last_family = ""
    for name, metric in (status.get("metrics") or {}).items():
        labels = ""
        if isinstance(metric, Mapping):
            family = metric.get("family") or name.partition("{")[0]
            if family != last_family:  # the series of a family follow each other, and share one heading
                if metric.get("help"):
                    lines.append(f"# HELP {family} {_escaped(metric['help'], quotes=False)}")
                lines.append(f"# TYPE {family} {metric.get('type', 'untyped')}")
            last_family = family
            if metric.get("labels"):
                pairs = (f'{label}="{_escaped(value)}"' for label, value in metric["labels"].items())
                labels = f"{{{','.join(pairs)}}}"
            metric = metric["value"]
        lines.append(f"{name}{labels} {float(metric) if isinstance(metric, bool) else metric}")
    return "".join(line + "\n" for line in lines)


def _escaped(value: object, *, quotes: bool = True) -> str:
    text = str(value).replace("\\", "\\\\").replace("\n", "\\n")
    return text.replace('"', '\\"') if quotes else text


def events(status: Status) -> str:
    """Renders recent events, each on a line with its time, the newest last."""
    return "".join(f"{event['time']}  {event['text']}\n" for event in status.get("events") or [])


LOCKS: Final = b"locks"  # not taken from the status: there may be thousands
METRICS: Final = b"metrics"  # likewise
# A new file goes at the end: a successor of a later release must give each inode number the same meaning.
FILES: Final[Mapping[bytes, Callable[[Status], str]]] = {
    b"events": events,
    b"health": health,
    b"leader": leader,
    LOCKS: lambda status: as_table(status.get("locks") or []),
    b"members": members,
    METRICS: metrics,
    b"revision": revision,
    b"status": as_text,
    b"status.json": as_json,
    b"conditions": lambda status: as_table(status.get("conditions") or []),
}
_NAMES: Final = tuple(FILES)
STREAM: Final = b"stream"  # not listed: `grep -r` and `cp -r` would never get to its end
_STREAM_INO: Final = SUBDIRECTORY - 1
_LOCKS_INO: Final = ROOT + 1 + _NAMES.index(LOCKS)
_KEPT_NS: Final = 1_000_000_000  # for which a rendering is reused


class _RenderedFile(NamedTuple):
    """The cached content of a status file, with wall-clock times."""

    content: bytes
    changed_ns: int  # when the content last differed from the previous rendering
    made_ns: int


class Subdirectory(Protocol):
    """A flat, writable directory that another feature shows in cluster/. The calls are those of `Tree`."""

    async def refresh(self) -> None: ...
    def names(self) -> Sequence[bytes]: ...
    async def lookup(self, name: bytes) -> Attr: ...
    def getattr(self, ino: int) -> Attr: ...
    def open(self, ino: int, flags: int, caller: Caller) -> OpenFile: ...
    def create(self, name: bytes, flags: int, caller: Caller) -> tuple[Attr, OpenFile]: ...
    def setattr(self, ino: int, wanted: SetAttr, caller: Caller) -> Attr: ...
    async def unlink(self, name: bytes, caller: Caller | None) -> None: ...
    async def rename(self, name: bytes, new_name: bytes, flags: int, caller: Caller | None) -> None: ...
    def forgotten(self, ino: int) -> None: ...
    def describe(self, ino: int) -> Any: ...
    def adopt(self, described: Mapping[int, Any], last_ino: int) -> None: ...
    def reopen(self, ino: int, description: Any) -> OpenFile: ...


class ClusterTree(Tree):
    """The tree of status files. Inode 1 is the root; the files follow in the order of FILES."""

    name = "cluster"
    lacks_acls = True
    root = ROOT
    keeps_numbers = True
    entry_timeout_s = 3600.0  # names never change; contents are never cached, and neither is their size
    attr_timeout_s = 0.0
    shows_store = False  # it is readable without a quorum, and reports that condition

    def __init__(
        self,
        *,
        status: Callable[[], Status],
        time_ns: Callable[[], int],
        uid: int = 0,
        gid: int = 0,
        locks: Callable[[], Sequence[Mapping[str, Any]]] = lambda: (),
        stream: EventStream | None = None,
        metrics: Callable[[], Mapping[str, Any]] | None = None,
        mount: Mount | None = None,
        fetch_locks: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """Takes the functions that supply the files' data. `metrics`, if given, replaces the metrics in the
        status. `fetch_locks` brings `locks` up to date with other nodes, before that file is opened.
        """
        self._fetch_locks = fetch_locks
        self._stream = stream
        self._metrics = metrics
        self.mount = mount or Mount()
        self.status = status
        self.locks = locks
        self._time_ns = time_ns
        self._uid = uid
        self._gid = gid
        self._began_ns = time_ns()
        self._made: dict[int, _RenderedFile] = {}
        self._child: Subdirectory | None = None
        self._child_name = b""

    def attach(self, name: bytes, child: Subdirectory) -> None:
        """Adds the one subdirectory. Call it before the tree is served.

        It can be entered but is not listed: everybody may read all that is listed, and `cat cluster/*` or
        `grep -r` must not fail.
        """
        assert self._child is None
        self._child_name = name
        self._child = child

    def _child_of(self, ino: int) -> Subdirectory | None:
        return self._child if ino >= SUBDIRECTORY else None

    @override
    def timeouts_of(self, ino: int) -> tuple[float, float] | None:
        return (0.0, 0.0) if ino > SUBDIRECTORY else None

    @override
    def parent_of(self, ino: int) -> int:
        return ROOT

    @property
    def stream(self) -> EventStream:
        if self._stream is None:
            raise errors.NotFound(STREAM)
        return self._stream

    @override
    async def lookup(self, parent: int, name: bytes) -> Attr:
        if parent == SUBDIRECTORY and self._child is not None:
            return await self._child.lookup(name)
        if parent != ROOT:
            raise errors.NotADirectory(parent)
        if name == self._child_name:
            return await self.getattr(SUBDIRECTORY)
        if name == STREAM:
            return await self.getattr(_STREAM_INO)
        if name not in FILES:
            raise errors.NotFound(name)
        return await self.getattr(ROOT + 1 + _NAMES.index(name))

    @override
    async def getattr(self, ino: int) -> Attr:
        if child := self._child_of(ino):
            return child.getattr(ino)
        if ino == ROOT:
            times = (self._began_ns,) * 3
            return Attr(ROOT, stat.S_IFDIR | 0o555, 2, self._uid, self._gid, 0, 0, 0, *times)
        if ino == _STREAM_INO:
            return Attr(ino, stat.S_IFREG | 0o400, 1, self._uid, self._gid, 0, 0, 0, *(self._began_ns,) * 3)
        rendered = self.made(ino)
        times = (rendered.changed_ns,) * 3
        size = len(rendered.content)
        return Attr(ino, stat.S_IFREG | 0o444, 1, self._uid, self._gid, 0, size, -(-size // 512), *times)

    def made(self, ino: int, *, anew: bool = False) -> _RenderedFile:
        """Returns a file's content, rendered within the last second, or with `anew` now.

        Raises Stale for an unknown inode.
        """
        if not ROOT < ino <= ROOT + len(_NAMES):
            raise errors.Stale(ino)
        before = self._made.get(ino)
        now_ns = self._time_ns()
        name = _NAMES[ino - ROOT - 1]
        # Reading the metrics changes them, and tar relies on the size that it gets after the open.
        is_kept = name == METRICS and self.mount.is_open(ino)
        if before is not None and not anew and (is_kept or 0 <= now_ns - before.made_ns < _KEPT_NS):
            return before
        content = FILES[name](self._source(name)).encode()
        changed_ns = before.changed_ns if before is not None and before.content == content else now_ns
        rendered = self._made[ino] = _RenderedFile(content, changed_ns, now_ns)
        return rendered

    def _source(self, name: bytes) -> Status:
        if name == METRICS and self._metrics is not None:
            return {"metrics": self._metrics()}
        return {"locks": self.locks()} if name == LOCKS else self.status()

    @override
    async def open(self, ino: int, flags: int, caller: Caller) -> OpenFile:
        if child := self._child_of(ino):
            return child.open(ino, flags, caller)
        if ino == ROOT:
            raise errors.IsADirectory(ino)
        if flags & os.O_ACCMODE != os.O_RDONLY:
            raise errors.ReadOnly("read-only tree")  # for root, whom modes do not stop
        if ino == _STREAM_INO:
            if caller.uid not in (0, self._uid):  # -o uid= shows the kernel another owner
                raise errors.AccessDenied("only root and the daemon's user may read events")
            return await open_stream(self.stream)
        if ino == _LOCKS_INO and self._fetch_locks is not None:
            await self._fetch_locks()
        return ClusterFile(self, ino, self.made(ino, anew=True).content)

    @override
    async def prepare_listing(self, ino: int) -> None:
        if child := self._child_of(ino):
            await child.refresh()

    @override
    def list_names(self, ino: int, behind: Any, limit: int) -> tuple[Sequence[bytes], Any]:
        if ino == SUBDIRECTORY and self._child is not None:
            return self._child.names(), None
        if ino != ROOT:
            raise errors.NotADirectory(ino)
        return _NAMES, None

    @override
    def listing_version(self, ino: int) -> int | None:
        return 0 if ino == ROOT else None

    @override
    def forgotten(self, ino: int) -> None:
        if child := self._child_of(ino):
            child.forgotten(ino)

    # --- takeover; an open stream is lost ---

    @override
    def describe(self, ino: int) -> Any:
        return child.describe(ino) if (child := self._child_of(ino)) else None

    @override
    def adopt(self, described: Mapping[int, Any], last_ino: int) -> None:
        if self._child is not None:
            self._child.adopt(described, last_ino)

    @override
    def reopen(self, ino: int, description: Any) -> OpenFile:
        if child := self._child_of(ino):
            return child.reopen(ino, description)
        if ino == _STREAM_INO:
            return reopen_stream(self.stream, *decode(StreamRecord, description))
        return ClusterFile(self, ino, *decode(ClusterFileRecord, description))

    # --- changes, which only the subdirectory accepts ---

    def _writable(self, *inos: int) -> Subdirectory:
        if (child := self._child_of(min(inos))) is None:
            raise errors.ReadOnly("read-only tree")
        return child

    @override
    async def create(
        self, parent: int, name: bytes, mode: int, flags: int, caller: Caller
    ) -> tuple[Attr, OpenFile]:
        return self._writable(parent).create(name, flags, caller)

    @override
    async def setattr(self, ino: int, wanted: SetAttr, caller: Caller) -> Attr:
        return self._writable(ino).setattr(ino, wanted, caller)

    @override
    async def unlink_by(self, parent: int, name: bytes, caller: Caller | None) -> None:
        await self._writable(parent).unlink(name, caller)

    @override
    async def rename(
        self,
        parent: int,
        name: bytes,
        new_parent: int,
        new_name: bytes,
        flags: int,
        caller: Caller | None = None,
    ) -> None:
        await self._writable(parent, new_parent).rename(name, new_name, flags, caller)


class ClusterFileRecord(NamedTuple):
    content: bytes
    ended: bool = False


class ClusterFile(OpenFile):
    direct_io = is_generated = True
    keep_cache = False

    def __init__(self, tree: ClusterTree, ino: int, content: bytes, ended: bool = False) -> None:
        self._tree = tree
        self._node = ino
        self._content = content
        self._ended = ended  # it was read to its end

    @override
    def generated_content(self) -> bytes:
        return self._content

    @override
    def describe(self) -> ClusterFileRecord:
        return ClusterFileRecord(self._content, self._ended)

    @override
    async def read(self, offset: int, size: int) -> bytes:
        if offset >= len(self._content) or (self._ended and not offset):
            current = self._tree.made(self._node).content
            # As in any file: a reader at the end gets what was appended, and one that rewinds gets the
            # current content.
            is_new = current != self._content and (not offset or current.startswith(self._content))
            if is_new:
                self._content = current
            self._ended = offset >= len(self._content)
            if is_new:
                self._tree.mount.file_changed(self)
        return self._content[offset : offset + size]
