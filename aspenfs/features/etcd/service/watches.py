"""Serves etcd's service Watch: a stream carries many watches, and each is one `etcd.watch` of the daemon.

While a client does not read, the watches of its stream pause. They continue from the history when it has
read what was queued, so a slow client costs bounded memory and misses nothing.

A client resumes a watch at the last revision that it was sent. So no report of progress is below an earlier
response. Only a watch with `progress_notify` gets such reports unasked; any other resumes past automatic
compactions by `state_machine/history/deletions.py`.
"""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import suppress
from time import monotonic
from typing import Any, Final

from aspenfs import errors
from aspenfs.control import protocol
from aspenfs.features.etcd.core.messages import pb
from aspenfs.features.etcd.core.requests import KEY, Row, key_value, span
from aspenfs.features.etcd.core.rights import on_keys
from aspenfs.features.etcd.core.status import EtcdError, translate, unimplemented
from aspenfs.features.etcd.service.callers import EtcdCaller
from aspenfs.features.etcd.service.daemon_link import DaemonLink
from aspenfs.limits import CONTROL_PROGRESS_SECONDS, MIB

QUEUED_BYTES_MAX: Final = 4 * MIB  # of one stream; beyond it, its watches pause
_RESPONSE_BYTES: Final = 500  # of memory for a queued response, beside its fields
_FRAGMENT_BYTES: Final = 3 * MIB // 2  # etcd's default
_NO_WATCH: Final = -1  # the id in a response that is for all watches, or for one that was refused
_CATCH_UP_S: Final = 0.01  # between two looks at a watch that a request for progress waits for


async def watch(
    link: DaemonLink, requests: AsyncIterator[Any], caller: EtcdCaller | None = None
) -> AsyncGenerator[Any]:
    """Yields the responses of one stream. The watches go on after the client's last request.

    Each watch is checked against the rights of `caller`, if there is one.
    """
    stream = _Stream(link, caller)
    reading = asyncio.create_task(stream.read(requests))
    try:
        while True:
            yield await stream.next_response()
    finally:
        reading.cancel()
        stream.close()


async def refuse_watches(requests: AsyncIterator[Any], refusal: EtcdError) -> AsyncGenerator[Any]:
    """Yields the responses of a stream whose caller has no valid login. They tell it nothing of the cluster.

    Like etcd, it refuses each watch and never ends. jetcd logs in again only after such a response.
    """
    async for request in requests:
        if request.HasField("create_request"):
            yield pb.WatchResponse(
                header={}, watch_id=_NO_WATCH, created=True, canceled=True, cancel_reason=_reason(refusal)
            )
    await asyncio.Event().wait()


def _reason(refusal: EtcdError) -> str:
    """Returns an error in the form that etcd's clients match in a cancelled watch."""
    name = refusal.code.name.title().replace("_", "")
    return f"rpc error: code = {name} desc = {refusal.text}"


class _Stream:
    def __init__(self, link: DaemonLink, caller: EtcdCaller | None) -> None:
        self.link = link
        self._caller = caller
        self.watches: dict[int, _Watch] = {}  # by their ids
        self.paused: list[_Watch] = []  # stopped by a full queue, until that is empty
        # While a report of progress waits for some watches, the others are held at the revision `reached`.
        self.held: list[_Watch] | None = None
        self.reached = 0  # the highest revision that was sent, or that a report is about to name
        self._next_id = 0
        self._queue: deque[tuple[Any, int]] = deque()
        self._queued_bytes = 0
        self._failure: Exception | None = None
        self._has_news = asyncio.Event()
        self._has_room = asyncio.Event()
        self._progress: asyncio.Task[None] | None = None
        self._wants_progress = False

    @property
    def is_full(self) -> bool:
        return self._queued_bytes > QUEUED_BYTES_MAX

    def send(self, revision: int, watch_id: int, **fields: Any) -> None:
        response = pb.WatchResponse(header=self.link.header(revision), watch_id=watch_id, **fields)
        size = response.ByteSize() + _RESPONSE_BYTES
        self._queue.append((response, size))
        self._queued_bytes += size
        self.reached = max(self.reached, revision)
        self._has_news.set()

    def fail(self, error: Exception) -> None:
        self._failure = error
        self._has_news.set()

    async def next_response(self) -> Any:
        while not self._queue:
            if self._failure is not None:
                raise self._failure
            self._has_room.set()
            while self.paused:
                self.paused.pop().start()
            self._has_news.clear()
            await self._has_news.wait()
        response, size = self._queue.popleft()
        self._queued_bytes -= size
        return response

    def close(self) -> None:
        if self._progress is not None:
            self._progress.cancel()
        for watch in self.watches.values():
            watch.stop()

    async def read(self, requests: AsyncIterator[Any]) -> None:
        try:
            async for request in requests:
                if self.is_full:
                    self._has_room.clear()
                    await self._has_room.wait()
                match request.WhichOneof("choice"):
                    case "create_request":
                        await self._create(request.create_request)
                    case "cancel_request":
                        self.cancel(request.cancel_request.watch_id)
                    case "progress_request":
                        self._wants_progress = True
                        if self._progress is None or self._progress.done():
                            self._progress = asyncio.create_task(self._report_progress())
                    case _:
                        raise unimplemented("this kind of watch request")
        except Exception as error:  # `next_response` raises it
            self.fail(error)

    async def _create(self, request: Any) -> None:
        """Begins a watch. Clients match the responses to their requests by order, so it waits for its own."""
        if not set(request.filters) <= {pb.FilterType.NOPUT, pb.FilterType.NODELETE}:
            raise unimplemented("this filter")
        keys = span(request.key or b"\0", request.range_end)
        refusal = ""
        if request.range_end not in (b"", b"\0") and request.key >= request.range_end:
            refusal = "mvcc: watcher range is empty"
        elif request.watch_id and request.watch_id in self.watches:
            refusal = "mvcc: duplicate watch ID provided on the WatchStream"
        elif request.start_revision < 0:
            refusal = translate(errors.Compacted(0)).text
        need = on_keys("read", request.key or b"\0", request.range_end)
        if not refusal and self._caller is not None:
            try:
                await self._caller.check([need])
            except EtcdError as error:
                refusal = _reason(error)
        if refusal:
            await self.link.refresh_view()
            self.send(
                self.link.view["revision"], _NO_WATCH, created=True, canceled=True, cancel_reason=refusal
            )
            return
        if not (number := request.watch_id):
            while self._next_id in self.watches:
                self._next_id += 1
            number = self._next_id
            self._next_id += 1
        new = self.watches[number] = _Watch(self, number, keys, request)
        if self._caller is not None:
            self._caller.lasting[number] = need
        new.start()
        await new.created.wait()

    def cancel(self, number: int, **fields: Any) -> None:
        if (ended := self.watches.pop(number, None)) is not None:
            ended.stop()
            if self._caller is not None:
                del self._caller.lasting[number]
            for waiting in self.paused, self.held or []:
                if ended in waiting:
                    waiting.remove(ended)
            self.send(self.link.view["revision"], number, canceled=True, **fields)

    async def _report_progress(self) -> None:
        """Reports the current revision, as soon as every watch has sent its events up to it.

        As in etcd, there is no report while a watch begins after that revision, as on a member that lags.
        """
        try:
            while self._wants_progress:
                self._wants_progress = False
                revision = (await self.link.refresh_view())["revision"]
                self.reached = max(self.reached, revision)
                self.held = []
                while behind := [watch for watch in self.watches.values() if watch.position < self.reached]:
                    for watch in behind:
                        if watch in self.held:  # another response has raised `reached`
                            self.held.remove(watch)
                            watch.start()
                        await watch.skip_unchanged()
                    if any(watch.position < self.reached for watch in behind):
                        await asyncio.sleep(_CATCH_UP_S)
                if all(watch.told <= self.reached for watch in self.watches.values()):
                    self.send(self.reached, _NO_WATCH)
                held, self.held = self.held, None
                for watch in held:
                    watch.start()
        except errors.AspenError as error:
            self.fail(error)


class _Watch:
    """One watch. All its events up to the revision `position` are queued or sent."""

    def __init__(self, stream: _Stream, number: int, keys: dict[str, Any], request: Any) -> None:
        self._stream = stream
        self._number = number
        self._keys = keys
        self._request = request
        self.position: int = request.start_revision - 1  # -1 until the daemon has named the current revision
        self.told = self.position  # the revision after which its client would resume it
        self._told_s = monotonic()
        self.created = asyncio.Event()
        self.stop: Callable[[], None] = lambda: None
        self._events: list[Any] = []  # of a revision that has not arrived completely

    def start(self) -> None:
        self._events = []
        options = {"previous": self._request.prev_kv, "progress": self._request.progress_notify}
        params = {**self._keys, "from_revision": self.position + 1, **options}
        self.stop = self._stream.link.start_watch("etcd.watch", params, self._receive)

    async def skip_unchanged(self) -> None:
        """Advances `position` over the revisions that have no event for this watch."""
        if self.created.is_set():
            with suppress(errors.Compacted):  # the daemon reports progress at a compaction, or ends the watch
                revision = await self._stream.link.call(
                    "etcd.unchanged", {**self._keys, "after": self.position}
                )
                self.position = max(self.position, revision)

    def _receive(self, message: protocol.Message) -> None:
        stream = self._stream
        item = message.get("item")
        if item is None:
            self._end(protocol.decode_error(message["error"]))
        elif isinstance(item, int):  # the current revision, with which the daemon answers each `start`
            if not self.created.is_set():
                if self.position < 0:
                    self.position = item
                self.told = self.position
                stream.send(item, self._number, created=True)
                self.created.set()
        elif stream.is_full:
            self.stop()
            stream.paused.append(self)
        elif not item["events"]:  # the daemon reports progress
            self._advance(item["revision"], is_due=True)
        elif stream.held is not None and item["revision"] > stream.reached:
            # These events must not overtake the stream's report. They are fetched again after it.
            self.stop()
            self.position = item["revision"] - 1
            stream.held.append(self)
        else:
            self._take(item["revision"], item["events"], is_last=item["last"])
            if self._request.filters and item["last"] and self.told < item["revision"]:
                # The filters have dropped all events, so the watch is quiet although its keys are not.
                is_due = monotonic() - self._told_s >= CONTROL_PROGRESS_SECONDS
                self._advance(item["revision"], is_due=is_due)

    def _advance(self, revision: int, *, is_due: bool) -> None:
        self.position = max(self.position, revision)
        if is_due and self._request.progress_notify:
            self.told = self.position
            self._told_s = monotonic()
            self._stream.send(self.position, self._number)

    def _take(self, revision: int, pairs: list[tuple[Row, Row]], *, is_last: bool) -> None:
        for row, previous in pairs:
            kind = pb.EventType.PUT if len(row) > 1 else pb.EventType.DELETE
            if kind not in self._request.filters:  # a filter has the number of the type that it drops
                new = key_value(row) if len(row) > 1 else pb.KeyValue(key=row[KEY], mod_revision=revision)
                self._events.append(
                    pb.Event(type=kind, kv=new, prev_kv=key_value(previous) if previous else None)
                )
        if not is_last:
            return
        self.position = max(self.position, revision)
        events = self._events
        self._events = []
        if events:
            self.told = revision
            self._told_s = monotonic()
            *fragments, last = _fragments(events) if self._request.fragment else [events]
            for fragment in fragments:
                self._stream.send(revision, self._number, events=fragment, fragment=True)
            self._stream.send(revision, self._number, events=last)

    def _end(self, error: errors.AspenError) -> None:
        if isinstance(error, errors.Compacted):
            self._stream.cancel(self._number, compact_revision=error.oldest)
        elif isinstance(error, errors.Lagged):  # after a state transfer, the history has what was missed
            try:
                self.start()
            except errors.Overloaded as overloaded:
                self._stream.fail(overloaded)
        else:
            self._stream.fail(error)


def _fragments(events: list[Any]) -> list[list[Any]]:
    fragments: list[list[Any]] = [[]]
    size = 0
    for event in events:
        if size and size + event.ByteSize() > _FRAGMENT_BYTES:
            fragments.append([])
            size = 0
        fragments[-1].append(event)
        size += event.ByteSize()
    return fragments
