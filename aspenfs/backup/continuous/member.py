"""The daemon's side of the runs: it starts the child process, and gives it blocks, chunks and records.

The rows come from a read view that is open only while they are read, and at most as long as for a state
transfer. The chunks are protected from garbage collection from before that view until each has been read.
An archive has its own view and its own protection, so the two do not notice each other.
"""

import socket
import subprocess
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, ExitStack, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import trio

from aspenfs import errors
from aspenfs.backup.continuous import pipe, rows, target
from aspenfs.backup.continuous.blocks import read_block
from aspenfs.backup.continuous.pipe import RunProgress
from aspenfs.backup.continuous.rows import BackupSettings, RunRecord
from aspenfs.backup.format import BackupHeader
from aspenfs.backup.online_backup import PinObjects, catch_up
from aspenfs.chunks.bucket.port import BucketAddress
from aspenfs.chunks.core.refcounted_chunks import RefcountedChunks
from aspenfs.chunks.local.store import ChunkStore
from aspenfs.cluster.state.read_view import ReadView
from aspenfs.cluster.store.node_store import NodeStore
from aspenfs.control.protocol import decode_error, encode_error
from aspenfs.host.processes import children, python_child
from aspenfs.limits import TRANSFER_AGE_MAX_S
from aspenfs.seams import Clock, Entropy

SILENCE_S_MAX: Final = 3600  # a child that asks for nothing keeps deleted files on the disk
_BURST_S: Final = 0.1  # of the child's CPU time
_REST_S: Final = 0.4  # so beside users, a run takes a fifth of one core
_VARIABLES: Final = (
    "AWS_", "BOTO_", "REQUESTS_CA_BUNDLE", "SSL_CERT_",
    "http_proxy", "https_proxy", "no_proxy", "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY",
)  # fmt: skip


class BackedUpNode(NamedTuple):
    """The parts of a node that a run needs."""

    store: NodeStore
    chunks: RefcountedChunks
    chunk_store: ChunkStore
    clock: Clock
    entropy: Entropy
    directory: Path
    release: str
    commit_delegated: Callable[[], Awaitable[None]]
    pin_objects: PinObjects
    count_requests: Callable[[], int]  # all that users have made of this member


class Assignment(NamedTuple):
    """What a child process works for. When any of it changes, its run ends and a new process lists anew."""

    address: BucketAddress
    mark: str
    recipients: Sequence[str]


class _Child(NamedTuple):
    process: trio.Process
    stream: trio.SocketStream
    assignment: Assignment


class MemberRuns:
    """Carries out the runs of this member. `assignment` returns None while it is not the working one."""

    def __init__(self, node: BackedUpNode, assignment: Callable[[], Assignment | None]) -> None:
        self._node = node
        self._assignment = assignment
        self._child: _Child | None = None
        self._run: _Run | None = None
        node.chunks.garbage.protect(lambda digest: self._run is not None and self._run.needs(digest))

    @property
    def progress(self) -> RunProgress | None:
        return None if self._run is None else self._run.progress

    async def run(self, settings: BackupSettings, assignment: Assignment) -> bool:
        """Takes a point. Raises what has stopped it.

        Returns False if the rows were not all uploaded in time, so the next run must go on with the rest.
        """
        if self._child is not None and self._child.assignment != assignment:
            await self.stop()
        last = rows.read_record(self._node.store)
        job = {
            "settings": settings._asdict(),
            "recipients": assignment.recipients,
            "last": last,
            "is_requested": settings.request != last.request,
        }
        self._run = run = _Run(self._node, lambda: self._assignment() == assignment)
        try:
            stream = await self._connected(assignment)
            await pipe.send(stream, "run", job)
            failure = await run.serve(stream)
        except EOFError, trio.BrokenResourceError:
            await self.stop()
            raise errors.Unavailable(
                "the upload process has exited; daemon.log or the kernel's log may have the cause"
            ) from None
        except BaseException:
            await self.stop()  # it may be waiting for an answer
            raise
        finally:
            self._run = None
        if failure is not None and not run.is_view_overdue:
            raise failure
        return failure is None

    async def _connected(self, assignment: Assignment) -> trio.SocketStream:
        if self._child is not None and self._child.process.poll() is not None:
            await self.stop()  # it was killed between two runs
        if self._child is None:
            options = python_child.prepare(
                f"{__package__}.process", self._node.directory, variables=_VARIABLES
            )
            own_end, child_end = socket.socketpair()
            with own_end, child_end:
                process = await children.start(**options, stdin=child_end.fileno(), stdout=subprocess.DEVNULL)
                stream = trio.SocketStream(trio.socket.from_stdlib_socket(own_end.dup()))
            self._child = _Child(process, stream, assignment)
        return self._child.stream

    async def stop(self) -> None:
        """Ends the child process, if there is one, and with it all that this member knows of the bucket."""
        if self._child is not None:
            process, stream, _ = self._child
            self._child = None
            stream.socket.close()
            await children.end(process)
            self._node.store.state.written_keys.forget()


class _Burst(NamedTuple):
    """The child's CPU time, and the count of users' requests, when the child last began to work."""

    cpu_s: float
    requests: int


class _Run:
    """Answers the child's requests during one run. It is the other end of `WorkingMember`."""

    def __init__(self, node: BackedUpNode, is_assigned: Callable[[], bool]) -> None:
        self._node = node
        self._is_assigned = is_assigned
        self._view: ReadView | None = None
        self._view_deadline = 0.0
        self._view_holder = ExitStack()
        self._pins = AsyncExitStack()
        self._needed_above: bytes | None = None  # chunks with greater digests must stay; None: none must
        self._burst: _Burst | None = None
        self._failed_places: set[int] = set()  # the chunks' object stores that have failed in this run
        self.is_view_overdue = False
        self.progress = RunProgress()

    def needs(self, digest: bytes) -> bool:
        return self._needed_above is not None and digest > self._needed_above

    async def serve(self, stream: trio.SocketStream) -> errors.AspenError | None:
        """Returns the error with which the child has ended the run, or None."""
        handlers: dict[str, Callable[..., Awaitable[Any]]] = {
            "begin": self._begin,
            "block": self._block,
            "end_rows": self._end_rows,
            "chunk": self._chunk,
            "record": self._record,
        }
        async with self._pins:
            with self._view_holder:
                while True:
                    method, arguments, progress, cpu_s = await self._next_request(stream)
                    if method == "ended":
                        return None if arguments[0] is None else decode_error(arguments[0])
                    self.progress = RunProgress(*progress or ())
                    await self._give_way(cpu_s)
                    try:
                        answer = await handlers[method](*arguments)
                    except errors.AspenError as error:
                        await pipe.send(stream, "error", encode_error(error))
                    else:
                        await pipe.send(stream, "answer", answer)

    async def _next_request(self, stream: trio.SocketStream) -> Any:
        """Returns the child's next request. If the read view becomes too old meanwhile, it is closed."""
        if self._view is not None:
            with trio.move_on_at(self._view_deadline) as time_limit:
                await trio.lowlevel.wait_readable(stream.socket)
            if time_limit.cancelled_caught:
                await self._end_rows()
        with trio.move_on_after(SILENCE_S_MAX):
            return await pipe.receive(stream)
        raise errors.Unavailable(
            "the backup has made no progress for an hour; check the store and the network"
        )

    async def _give_way(self, cpu_s: float) -> None:
        """Lets the child rest after each burst of work, if users have made requests meanwhile.

        A low priority alone does not keep their latency down, since the chunks also pass through the loop.
        The rests follow the child's CPU time, so they hardly slow a run that waits for the network.
        """
        if self._burst is not None and cpu_s - self._burst.cpu_s < _BURST_S:
            return
        requests = self._node.count_requests()
        if self._burst is not None and requests != self._burst.requests:
            await trio.sleep(_REST_S)
        self._burst = _Burst(cpu_s, requests)

    async def _begin(self, stored_generation: int) -> tuple[Any, ...]:
        """Opens the read view. Returns the header, the feature level, the generation and the written keys."""
        node = self._node
        store = node.store
        recorded = rows.read_record(store).generation
        generation = target.next_generation(recorded, stored_generation, node.entropy)
        created_ns = node.clock.time_ns()  # first, so that the point has all that was written before its time
        await self._record({"generation": generation, "begun_s": created_ns // 10**9, "is_running": True})
        self._needed_above = b""
        await self._pins.enter_async_context(node.pin_objects(0))
        await catch_up(store, node.commit_delegated)
        # No await follows, so the state is not replaced between the view and its written keys.
        self._view = view = self._view_holder.enter_context(store.read_view())
        self._view_deadline = trio.current_time() + TRANSFER_AGE_MAX_S
        who = store.identity
        header = BackupHeader(
            who.cluster_id,
            who.name,
            who.node_id,
            view.applied_index,
            view.term,
            created_ns,
            node.release,
            0,
            0,
        )
        return header, view.level, generation, store.state.written_keys.take(view.applied_index)

    async def _block(self, start: bytes) -> tuple[bytes, bytes]:
        if self._view is None:
            self.is_view_overdue = True
            raise errors.Overloaded(
                f"the backup timed out: the rows were not uploaded within {TRANSFER_AGE_MAX_S} s"
            )
        return await trio.to_thread.run_sync(read_block, self._view, start)

    async def _end_rows(self) -> None:
        self._view = None
        self._view_holder.close()

    async def _chunk(self, digest: bytes, ahead: Sequence[bytes]) -> bytes | None:
        content = None
        try:
            content = self._node.chunk_store.read(digest)
        except errors.NotFound, errors.Corrupt:
            with suppress(errors.Unavailable):
                content = await self._fetch(digest, ahead)
        self._needed_above = digest  # the child reads them in ascending order
        return content

    async def _fetch(self, digest: bytes, ahead: Sequence[bytes]) -> bytes | None:
        """Fetches a chunk from another node or an object store. Raises Unavailable.

        A store that has failed is not asked again in this run, since each request could take half a minute.
        """
        replicas = self._node.chunks.replicas
        objects = replicas.objects
        if objects is None:
            return await replicas.fetch(digest, ahead)
        if objects.place_of(digest) in self._failed_places:
            return await objects.fetch_from_nodes(digest)
        if self._failed_places:
            ahead = [other for other in ahead if objects.place_of(other) not in self._failed_places]
        try:
            return await replicas.fetch(digest, ahead)
        except errors.BucketError:
            if (place := objects.place_of(digest)) is not None:
                self._failed_places.add(place)
            return None

    async def _record(self, changes: dict[str, Any]) -> RunRecord:
        await change_record(self._node.store, self._is_assigned, changes)
        return rows.read_record(self._node.store)


async def change_record(store: NodeStore, is_assigned: Callable[[], bool], changes: dict[str, Any]) -> None:
    """Commits these fields of the record. Raises Stale unless `is_assigned` holds in the current state."""
    while True:
        await store.barrier()
        if not is_assigned():
            raise errors.Stale("another member has taken over the continuous backups, or they were changed")
        record = rows.read_record(store)
        changed_record = record._replace(**changes)
        if changed_record == record:
            return
        outcome = await store.txn(rows.unchanged(store), [rows.saving(changed_record)])
        if outcome.succeeded:
            await store.committed(outcome.revision)
            return
