"""The control methods behind `aspen top` and `aspen requests`.

Single requests are observed only while one of them runs. Neither is on the users' socket, since the log has
the names that any user looks up. It has no value, no link's target, and neither the path of an HTTP request
nor the parameters of a method, in which a token may be.

- `requests.top` {interval_ms} sends the item {seconds, requests, callers, waiting} after each interval.
- `requests.log` {slower_ms} sends items {requests, dropped}: the requests that took at least that long, and
  the number of those that were left out because the client was slow.

Both also send nil at least once a second. The help of the two commands describes the fields.
"""

import errno
import struct
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

import trio

from aspenfs import errors
from aspenfs.control.command import Call, Command
from aspenfs.control.keepalive import with_keepalive
from aspenfs.daemon.status.metrics import LOCK_WAITS
from aspenfs.fuse import tap
from aspenfs.fuse.request_counts import OPERATIONS, RequestCounts
from aspenfs.fuse.slots import names_in
from aspenfs.host.loop.fair_shares import FairShares
from aspenfs.host.processes.callers import CALLERS
from aspenfs.monitoring.entrances import HTTP_MAY_WAIT, EntranceRequest, Entrances, Requester
from aspenfs.monitoring.histogram import Histogram, Timings
from aspenfs.monitoring.token_name import TOKEN_NAME
from aspenfs.vfs.handles import Handles
from aspenfs.vfs.inodes import ROOT_INODE, MountInodes
from aspenfs.vfs.kernel.names import Name
from aspenfs.web.connection import HttpPeer

_BACKLOG_MAX: Final = 20_000  # requests that a reader of the log may lag behind
_PAGE: Final = 128  # requests of the log that are described in one step of the loop
_FLUSH_S: Final = 0.1  # between two looks at the log's backlog
_REMEMBERED_MAX: Final = 65_536  # names, and callers of one interval
_CALLER_NS: Final = 100_000_000  # for which a thread is taken to run the same program
_ROWS_MAX: Final = 20  # of callers, and of waiting requests
_WAITING_NS: Final = 1_000_000_000  # after which an unanswered request is shown
_DEPTH_MAX: Final = 64  # of a path in the log
_NAMING: Final = frozenset({"lookup", "create", "mknod", "mkdir", "symlink", "link"})  # the reply is an entry
_OF_KERNEL: Final = frozenset({"release", "releasedir"})  # they name no caller
_WRITE_SIZE: Final = struct.Struct("=16xI")
_READ_HANDLE: Final = struct.Struct("=Q")
_ETCD_WAITS: Final = "Lock", "Campaign"  # they last as long as another client holds the lock or leads
_GIT_PATHS: Final = "/info/refs", "/git-upload-pack", "/git-receive-pack"
_USER_REQUEST_KINDS: Final = ("fuse", "client", "http", "ssh", "etcd")  # commands may only be polling


class _Program(NamedTuple):
    """A caller. `pid` is 0 for the kernel, for another PID namespace, and for a client at `address`."""

    uid: int | None
    pid: int = 0
    command: str = ""
    parent: int = 0
    address: str = ""
    token_name: str = ""  # see `CallerIdentity`

    def fields(self) -> dict[str, Any]:
        return {
            "uid": self.uid,
            "pid": self.pid,
            "command": self.command,
            "address": self.address,
            "token_name": self.token_name,
        }


class _Answered(NamedTuple):
    """A request with its outcome, as the observers get it."""

    key: tuple[str, str, str]  # kind, group and detail, such as ("fuse", "kv", "open"); see `Timings`
    program: _Program
    result: str
    has_failed: bool
    duration_ns: int
    ended_ns: int  # of the wall clock
    size: int | None = None  # of a read or a write
    inode: int = 0
    names: tuple[Name, ...] = ()  # the directory entries that it names; a rename has two
    entry: int = 0  # the inode that the reply has given for the name
    # The files for the log's `paths`. Each is an inode or a path, and a name below that or b"".
    places: tuple[tuple[int | bytes, bytes], ...] = ()
    may_wait: bool = False  # it is a long poll or a stream

    @property
    def is_wait(self) -> bool:
        """Whether it lasts until a message, an event or a lock comes, which causes no load."""
        kind, group, detail = self.key
        return self.may_wait or detail in LOCK_WAITS or (kind == "etcd" and group in _ETCD_WAITS)


class _Waiting(NamedTuple):
    """A request that has no answer yet."""

    age_ns: int
    group: str  # its tree or API
    operation: str
    requester: Requester


@dataclass(slots=True)
class _Load:
    """The requests of one caller in one interval, by tree or API."""

    groups: Counter[str] = field(default_factory=Counter)
    errors: int = 0
    sum_ns: int = 0
    wait_ns: int = 0  # the part of `sum_ns` that was spent in waits


def _program(thread: int, uid: int | None) -> _Program:
    if (process := CALLERS.process(thread)) is None:
        return _Program(uid, thread)
    if process.pid != thread:  # a thread may have a name of its own
        process = CALLERS.process(process.pid) or process
    return _Program(uid, process.pid, process.name.decode(errors="backslashreplace"), process.parent)


def _labels(key: tuple[str, str, str]) -> tuple[str, str]:
    """Returns the tree or API of a request, and its operation or method."""
    kind, group, detail = key
    return (group, detail) if detail else (kind, group)


def _api_of(path: str) -> str:
    if path.startswith("/v1/"):
        return "vault"
    if path.startswith("/api/"):
        return "api"
    return "git" if path.endswith(_GIT_PATHS) or "/info/lfs/" in path else "pages"


class RequestMonitor:
    """Has the timings of a daemon's requests, and their callers' shares. Other parts add to `timings`."""

    def __init__(self, inodes: MountInodes, handles: Handles) -> None:
        self.shares = FairShares()
        self.entrances = Entrances(time.monotonic_ns, self.shares)
        self.timings = self.entrances.timings
        self._inodes = inodes
        self._handles = handles
        self._counts: RequestCounts | None = None
        self._observers: list[Callable[[_Answered], None]] = []
        # Maps the id of each FUSE request, until its reply, to its header, caller, names and written size,
        # and whether it reads a stream. The values are plain tuples, since one is built for each request.
        self._in_flight: dict[int, tuple[tap.FuseInHeader, _Program, tuple[Name, ...], int | None, bool]] = {}
        # Caches the program by thread and uid. It is emptied at `_programs_end_ns`.
        self._programs: dict[tuple[int, int | None], _Program] = {}
        self._programs_end_ns = 0

    def begin(self) -> None:
        """Begins to count the requests of the mount, if there is one, when that has its trees and root."""
        self.shares.start()
        self._counts = RequestCounts(self._inodes)
        if self._observers:
            self._counts.observe(self._on_request, self._on_reply)

    def all_timings(self) -> Timings:
        """Returns a copy of all timings."""
        copied = {key: Histogram(histogram.words) for key, histogram in self.timings.items()}
        return copied if self._counts is None else self._counts.timings() | copied

    def user_request_count(self) -> int:
        """Returns how many requests the mount, its clients and the servers have answered."""
        timings = self.all_timings().items()
        return sum(histogram.count for (kind, _, _), histogram in timings if kind in _USER_REQUEST_KINDS)

    def commands(self) -> dict[str, Command]:
        return {
            "requests.top": Command(with_keepalive(self._top), lasting=True),
            "requests.log": Command(with_keepalive(self._log), lasting=True),
        }

    # --- observing ---

    def note_http(self, peer: HttpPeer, method: str, path: str, status: int, duration_ns: int) -> None:
        api = _api_of(path)
        has_failed = status >= 500
        self.timings["http", api, str(status)].note(duration_ns, has_failed)
        if self._observers:
            program = _program(peer.pid or 0, peer.uid)._replace(
                address=peer.remote, token_name=TOKEN_NAME.get()
            )
            key = "http", api, method[:16]
            request = _Answered(key, program, str(status), has_failed, duration_ns, time.time_ns())
            self._publish(request._replace(may_wait=HTTP_MAY_WAIT.get()))

    def _on_answer(self, request: EntranceRequest, result: str, has_failed: bool, duration_ns: int) -> None:
        program = self._program_of(request.requester)
        ended_ns = time.time_ns()
        names = tuple((parent, name) for parent, name in request.places if name and isinstance(parent, int))
        self._publish(
            _Answered(
                request.key,
                program,
                result,
                has_failed,
                duration_ns,
                ended_ns,
                request.size,
                names=names,
                entry=request.entry if names else 0,
                places=request.places,
                may_wait=request.may_wait,
            )
        )

    def _program_of(self, requester: Requester) -> _Program:
        if requester.address:
            return _Program(
                None, command=requester.name, address=requester.address, token_name=requester.token_name
            )
        if (now_ns := time.monotonic_ns()) > self._programs_end_ns:
            self._programs = {}
            self._programs_end_ns = now_ns + _CALLER_NS
        caller = requester.pid, requester.uid
        if (program := self._programs.get(caller)) is None:
            program = self._programs[caller] = _program(*caller)
        return program

    @contextmanager
    def _observing(self, observer: Callable[[_Answered], None]) -> Iterator[None]:
        """Passes each answered request to `observer` during the block."""
        self._observers.append(observer)
        self.entrances.observer = self._on_answer
        if self._counts is not None:
            self._counts.observe(self._on_request, self._on_reply)
        try:
            yield
        finally:
            self._observers.remove(observer)
            if not self._observers:
                self.entrances.observer = None
                if self._counts is not None:
                    self._counts.stop_observing()
                self._in_flight.clear()

    def _on_request(self, request: bytes) -> None:
        """Identifies the caller at once, since a short process may end right after the reply."""
        header = tap.FuseInHeader._make(tap.HEADER.unpack_from(request))
        arguments = request[tap.ARGUMENTS :]
        program = self._program_of(Requester(header.uid, header.pid))
        operation = OPERATIONS[header.opcode]
        size = _WRITE_SIZE.unpack_from(arguments)[0] if operation == "write" else None
        handle = self._handles.get(_READ_HANDLE.unpack_from(arguments)[0]) if operation == "read" else None
        reads_stream = handle is not None and handle.target.endless
        names = tuple(names_in(header, arguments))
        self._in_flight[header.unique] = header, program, names, size, reads_stream

    def _on_reply(
        self, unique: int, error: int, has_failed: int, duration_ns: int, length: int, first_word: int
    ) -> None:
        """Publishes a FUSE request. `first_word` begins the reply's payload; in an entry it is the inode."""
        request = self._in_flight.pop(unique, None)
        if request is None or self._counts is None:
            return
        header, program, names, size, reads_stream = request
        operation = OPERATIONS[header.opcode]
        self._publish(
            _Answered(
                ("fuse", self._counts.tree_of(header.inode), operation),
                program,
                errno.errorcode.get(error, str(error)) if error else "ok",
                bool(has_failed),
                duration_ns,
                time.time_ns(),
                length if operation == "read" else size,
                header.inode,
                names,
                first_word if operation in _NAMING else 0,
                may_wait=reads_stream,
            )
        )

    def _publish(self, request: _Answered) -> None:
        for observer in self._observers:
            observer(request)

    def _waiting_rows(self) -> list[dict[str, Any]]:
        """Returns the requests that have waited longest. Those that wait for a lock come last."""
        now_ns = time.monotonic_ns()
        waiting = [
            _Waiting(now_ns - request.began_ns, *_labels(request.key), request.requester)
            for request in self.entrances.unanswered
        ]
        of_mount = self._counts.unanswered() if self._counts else []
        waiting += [
            _Waiting(request.age_ns, request.tree, request.operation, Requester(request.uid, request.thread))
            for request in of_mount
        ]
        late = [row for row in waiting if row.age_ns >= _WAITING_NS]
        late.sort(key=lambda row: (row.operation in LOCK_WAITS, -row.age_ns))
        return [
            {
                **self._program_of(who).fields(),
                "group": group,
                "operation": operation,
                "seconds": age_ns / 1e9,
            }
            for age_ns, group, operation, who in late[:_ROWS_MAX]
        ]

    # --- the methods ---

    async def _top(self, call: Call) -> None:
        interval_s = max(_FLUSH_S, _milliseconds(call, "interval_ms") / 1000)
        loads: dict[_Program, _Load] = {}

        def add(request: _Answered) -> None:
            _, _, detail = request.key
            if detail in _OF_KERNEL:
                return
            load = loads.get(request.program)
            if load is None:
                if len(loads) >= _REMEMBERED_MAX:
                    return
                load = loads[request.program] = _Load()
            group, _ = _labels(request.key)
            load.groups[group] += 1
            load.errors += request.has_failed
            load.sum_ns += request.duration_ns
            if request.is_wait:
                load.wait_ns += request.duration_ns

        with self._observing(add):
            before = self.all_timings()
            began_s = trio.current_time()
            while True:
                await call.item(None)  # so that the client knows from when on it observes
                await trio.sleep(interval_s)
                now = self.all_timings()
                now_s = trio.current_time()
                past = loads
                loads = {}
                seconds = now_s - began_s
                changes = {key: histogram - before.get(key, Histogram()) for key, histogram in now.items()}
                before = now
                began_s = now_s
                await call.item(
                    {
                        "seconds": seconds,
                        "requests": _request_rows(changes),
                        "callers": await _caller_rows(past),
                        "waiting": self._waiting_rows(),
                    }
                )

    async def _log(self, call: Call) -> None:
        slower_ns = _milliseconds(call, "slower_ms") * 1_000_000
        backlog = deque[_Answered]()
        paths = InodePaths(self._inodes)
        dropped = 0

        def add(request: _Answered) -> None:
            nonlocal dropped
            paths.learn(request)
            if request.duration_ns >= slower_ns:
                if len(backlog) < _BACKLOG_MAX:
                    backlog.append(paths.with_present_names(request))
                else:
                    dropped += 1

        with self._observing(add):
            await call.item(None)
            while True:
                await trio.sleep(0 if len(backlog) >= _PAGE else _FLUSH_S)
                if backlog:
                    page = [_log_row(backlog.popleft(), paths) for _ in range(min(_PAGE, len(backlog)))]
                    item = {"requests": page, "dropped": dropped}
                    dropped = 0
                    await call.item(item)


def _milliseconds(call: Call, name: str) -> int:
    if type(value := call.params.get(name)) is not int or value < 0:
        raise errors.InvalidArgument(f"{name} must be a non-negative number of milliseconds")
    return value


def _request_rows(changes: Timings) -> list[dict[str, Any]]:
    """Returns a row for each kind of request that has occurred, the most frequent first."""
    rows = []
    for (kind, group, detail), histogram in sorted(changes.items(), key=lambda item: -item[1].count):
        if not histogram.count:
            continue
        p99_ns = histogram.bound_ns(0.99)
        rows.append(
            {
                "kind": kind,
                "group": group,
                "detail": detail,
                "count": histogram.count,
                "errors": histogram.errors,
                "seconds": histogram.sum_ns / 1e9,
                "p99_seconds": p99_ns and p99_ns / 1e9,
            }
        )
    return rows


async def _caller_rows(loads: dict[_Program, _Load]) -> list[dict[str, Any]]:
    """Returns the busiest callers.

    Processes that have ended count for their parent, such as a script that runs `cat` in a loop.
    """
    rows: dict[_Program, _Load] = {}
    children: dict[_Program, Counter[str]] = {}
    for number, (program, load) in enumerate(loads.items(), 1):
        if not number % _PAGE:
            await trio.lowlevel.checkpoint()
        counted_for = program
        process = CALLERS.process(program.pid)
        if program.token_name:  # many processes may share it
            counted_for = _Program(None, address=program.address, token_name=program.token_name)
        elif process is not None and not process.is_exiting:
            counted_for = _program(program.pid, program.uid)  # it may have run another program since
        elif (parent := _program(program.parent, program.uid)).command:
            counted_for = parent
            children.setdefault(parent, Counter())[program.command] += load.groups.total()
        total = rows.setdefault(counted_for, _Load())
        total.groups += load.groups
        total.errors += load.errors
        total.sum_ns += load.sum_ns
        total.wait_ns += load.wait_ns
    return [
        {
            **program.fields(),
            "children": [name for name, _ in children.get(program, Counter()).most_common(3)],
            "count": load.groups.total(),
            "errors": load.errors,
            "seconds": load.sum_ns / 1e9,
            "wait_seconds": load.wait_ns / 1e9,
            "groups": dict(load.groups.most_common()),
        }
        for program, load in sorted(rows.items(), key=lambda item: -item[1].groups.total())[:_ROWS_MAX]
    ]


def _log_row(request: _Answered, paths: InodePaths) -> dict[str, Any]:
    kind, _, _ = request.key
    group, operation = _labels(request.key)
    return {
        "time_ns": request.ended_ns,
        **request.program.fields(),
        "kind": kind,
        "group": group,
        "operation": operation,
        "paths": [paths.of(parent, name) for parent, name in request.places],
        "bytes": request.size,
        "result": request.result,
        "seconds": request.duration_ns / 1e9,
    }


class InodePaths:
    """Finds the path of an inode below the mountpoint, from the names that are in memory."""

    def __init__(self, inodes: MountInodes, known_names: Iterable[tuple[int, Name]] = ()) -> None:
        self._inodes = inodes
        # Both have the entries that replies have given since the log began, and are emptied when full.
        self._name_by_inode = dict(known_names)
        self._inode_by_name: dict[Name, int] = {}

    def learn(self, request: _Answered) -> None:
        """Remembers the name that a request has looked up, created, or renamed a file to."""
        has_renamed = len(request.names) == 2 and request.result == "ok"
        if has_renamed:
            old_name, _ = request.names
            inode = self._inode_by_name.pop(old_name, 0)
        else:
            inode = request.entry
        if not inode:
            return
        if len(self._inode_by_name) + len(self._name_by_inode) >= 2 * _REMEMBERED_MAX:
            self._name_by_inode = {}
            self._inode_by_name = {}
        new_name = request.names[-1]
        self._name_by_inode[inode] = new_name
        self._inode_by_name[new_name] = inode

    def with_present_names(self, request: _Answered) -> _Answered:
        """Completes `places`. Its row is made later, when a file may already have been renamed."""
        places = list(request.places or request.names or ())
        if not places and request.inode:
            places.append((request.inode, b""))
        for index, (inode, name) in enumerate(places):
            if not name and isinstance(inode, int) and inode not in self._inodes.names.directories:
                places[index] = self._name_by_inode.get(inode, (inode, name))
        return request._replace(places=tuple(places))

    def of(self, inode: int | bytes, name: bytes = b"") -> bytes:
        """Returns the path, which has #INODE where a name is unknown."""
        names = [name] if name else []
        if isinstance(inode, bytes):
            return b"/".join([inode, *names])
        while inode != ROOT_INODE:
            if len(names) > _DEPTH_MAX or (link := self._name_of(inode)) is None:
                names.append(b"#%d" % inode)
                if self._inodes.root_number == ROOT_INODE:  # the mount shows all trees
                    names.append(self._inodes.locate(inode)[0].name.encode())
                break
            inode, name = link
            names.append(name)
        return b"/".join(reversed(names)) or b"."

    def _name_of(self, inode: int) -> Name | None:
        inodes = self._inodes
        tree, ino = inodes.locate(inode)
        if ino == tree.root and tree in inodes.trees:
            return ROOT_INODE, tree.name.encode()
        if link := inodes.names.directories.get(inode) or self._name_by_inode.get(inode):
            return link
        if entries := inodes.names.of(inode):
            return entries[-1].name
        if tree.inotify is not None and inodes.knows(inode):
            with suppress(errors.AspenError):
                for parent, name in tree.inotify.places_of(ino):
                    return inodes.inode_of(tree, parent), name
        return inodes.names.last_name(inode)
