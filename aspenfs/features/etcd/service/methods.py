"""The methods `etcd.*` of the control socket: what the server's process needs beyond `kv.*` and `lease.*`.

They exist only with `-o etcd=`. Their one caller is of the daemon's own release, so their form may change.
None is ordered, because the requests of many clients share a connection.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

import trio

from aspenfs import errors
from aspenfs.cluster.store.node_store import NodeStore
from aspenfs.control.command import Call, Command, Cursor, ItemSubscription
from aspenfs.features.etcd.service import client_urls
from aspenfs.features.etcd.service.writers import EtcdWriters
from aspenfs.features.kv.api import KeyChanges, key_range, kv_commands
from aspenfs.features.resources import Resources
from aspenfs.limits import CONTROL_PAGE_BYTES, CONTROL_PAGE_KEYS
from aspenfs.monitoring.entrances import EntranceRequest, Requester
from aspenfs.monitoring.histogram import Histogram
from aspenfs.state_machine import leases, ranges
from aspenfs.state_machine.history import deletions, history
from aspenfs.state_machine.key_files.swap_files import is_swap_file
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.store import REVISION
from aspenfs.state_machine.types import Event, Record

_PRIVATE: Final = 0o600
_STEP_KEYS: Final = 128  # that a range reads before other tasks run
_FAST_BYTES_MAX: Final = 4_096  # of a value on the fast path, whose answers must be small


def etcd_commands(resources: Resources, writers: EtcdWriters | None = None) -> dict[str, Command]:
    methods = _Methods(resources, writers or EtcdWriters())
    txn = _txn_command(resources)
    return {
        "etcd.range": Command(methods.range, fast_path=methods.get_at_once, fast_path_keeps_order=True),
        "etcd.txn": Command(txn.handler, fast_path=txn.fast_path, fast_path_keeps_order=True),
        "etcd.compact": Command(methods.compact, small=True),
        "etcd.watch": Command(methods.watch, lasting=True),
        "etcd.unchanged": Command(methods.unchanged, small=True),
        "etcd.grant": Command(methods.grant, small=True),
        "etcd.keepalive": Command(methods.keepalive, small=True),
        "etcd.revoke": Command(methods.revoke, small=True),
        "etcd.lease": Command(methods.lease),
        "etcd.urls": Command(methods.urls, small=True),
        "etcd.view": Command(methods.view, small=True, periodic=True),
        "etcd.timings": Command(methods.timings, small=True),
        "etcd.calls": Command(methods.calls, small=True),
    }


def _txn_command(resources: Resources) -> Command:
    """Returns `kv.txn` with the modes that the options give to keys."""
    chosen = resources.options.get("etcd_mode")
    has_logins = bool(resources.options.get("etcd_cert"))
    if chosen == "private":
        commands = kv_commands(resources.store, resources.clock, mode=_PRIVATE)
    elif has_logins and chosen != "keep":
        commands = kv_commands(resources.store, resources.clock, new_mode=_PRIVATE)
    else:
        commands = kv_commands(resources.store, resources.clock)
    return commands["kv.txn"]


def _row(key: bytes, record: Record | None) -> list[Any]:
    """Encodes a record as `kv.range` does, without size and attributes."""
    if record is None:
        return [key[len(KEYS) :]]
    # The slice has create_revision, mod_revision, version and lease.
    return [key[len(KEYS) :], record.value, None, *record[1:5]]


def _one_key(key: bytes, record: Record | None, revision: int) -> dict[str, Any]:
    records = [] if record is None else [_row(key, record)]
    return {"revision": revision, "count": len(records), "records": records}


def _unless_swap_file(key: bytes, record: Record | None) -> Record | None:
    return None if record is None or is_swap_file(key, record.attributes) else record


def _row_bytes(row: list[Any]) -> int:
    """Returns the bytes of the key and the value of a row from `_row`."""
    return sum(map(len, row[:2]))


def _pages(entries: Iterable[Any], measure: Callable[[Any], int] = _row_bytes) -> Iterator[list[Any]]:
    """Groups entries into lists that fit a frame."""
    page = []
    size = 0
    for entry in entries:
        page.append(entry)
        size += measure(entry)
        if len(page) == CONTROL_PAGE_KEYS or size >= CONTROL_PAGE_BYTES:
            yield page
            page = []
            size = 0
    if page:
        yield page


class _Methods:
    def __init__(self, resources: Resources, writers: EtcdWriters) -> None:
        self._writers = writers
        assert isinstance(resources.store, NodeStore)
        self._store = resources.store
        self._resources = resources

    async def range(self, call: Call) -> Any:
        """Sends pages with the first `rows` records (nil: all), and returns {revision, count, records}.

        `count` is that of the whole range. One key alone comes in the result, which saves a message.
        A wider range has editors' swap files only with `swap_files`.
        """
        store = self._store
        params = call.params
        start, end = key_range(call.params)
        # A later revision may come from the answer of a member that is ahead of this one.
        is_local = params["serializable"] and params["revision"] <= store.revision
        newest = store.revision if is_local else await store.barrier(REVISION)
        revision = params["revision"] or newest
        rows_max = params["rows"]
        count = 0
        if end == start + b"\0":
            # No other key lies between a key and that key with a NUL appended.
            return _one_key(start, store.get(start, revision=revision), newest)

        async def pause() -> int:
            await trio.lowlevel.checkpoint()
            store.health.check_sound()
            return store.revision

        history.check_readable(store.engine.overlay, revision, newest)
        swap_files = params.get("swap_files", False)
        rest: bytes | None = start  # the key at which the unread part begins; None at the end
        while rest is not None and count != rows_max:
            await call.wait_room()
            limit = _STEP_KEYS if rows_max is None else min(_STEP_KEYS, rows_max - count)
            rows, rest = store.page(rest, end, limit, revision=revision, keys_only=params["keys_only"])
            if not swap_files:
                rows = [row for row in rows if not is_swap_file(row[0], row[1].attributes)]
            count += len(rows)
            if rows:
                await call.item([_row(key, record) for key, record, _ in rows])
            if rest is not None:
                await pause()
        if rest is not None:  # the keys beyond the wanted rows are only counted
            count += await ranges.count(
                store.engine.overlay, rest, end, revision, pause, swap_files=swap_files
            )
        return {"revision": newest, "count": count, "records": []}

    def get_at_once(self, params: Mapping[str, Any], client: bytes, done: Callable[[Any], None]) -> bool:
        """Answers `range` without a task, if it is for one small key and need not wait."""
        store = self._store
        try:
            start, end = key_range(params)
            if end != start + b"\0" or not (params["serializable"] or store.try_barrier()):
                return False
            record = store.get(start, revision=params["revision"] or store.revision)
        except errors.AspenError:
            return False
        if record is not None and len(record.value) > _FAST_BYTES_MAX:
            return False
        done(_one_key(start, record, store.revision))
        return True

    async def compact(self, call: Call) -> int:
        """Discards the history below `revision`. As in etcd, the same revision cannot be compacted twice."""
        store = self._store
        revision = call.params["revision"]
        if revision > await store.barrier(REVISION):
            raise errors.FutureRevision(f"revision {revision}")
        oldest = history.compacted(store.engine.overlay)
        if revision > 0:  # also if it is refused: automatic compaction has spared values below `oldest`
            await store.compact(revision)
        is_repeated = revision == oldest and revision != 0
        if revision < oldest or is_repeated:
            raise errors.Compacted(oldest)
        return await self._committed()

    async def watch(self, call: Call) -> ItemSubscription:
        """Sends the current revision, and then items like those of `kv.watch` with progress.

        Without `progress`, it is reported only when the `horizon` of the history moves, which each item has.
        A watch from a revision that automatic compaction has dropped continues if it has missed nothing.

        An event is a pair: the new row, and with `previous` the replaced one, else an empty list.
        """
        revision = await self._committed()
        await call.item(revision)
        source = _Events(
            self._store,
            *key_range(call.params),
            previous=call.params["previous"],
            progress=call.params["progress"],
        )
        return ItemSubscription(source, (call.params["from_revision"] or revision + 1, 0))

    async def unchanged(self, call: Call) -> int:
        """Returns a revision up to which the range has no change after revision `after`."""
        first = call.params["after"] + 1
        batches = self._store.watch(*key_range(call.params), from_revision=first)  # dropping it ends it
        batch = batches.poll()
        return (batches.next_revision if batch is None else batch.revision) - 1

    async def grant(self, call: Call) -> Any:
        lease = await self._store.lease_grant(call.params["ttl_ms"], call.params["lease"])
        return {"lease": lease, "revision": await self._committed()}

    async def keepalive(self, call: Call) -> Any:
        """Renews `leases` at once, so that they share a commit. The TTL of one that has expired is 0."""
        ttls_ms = dict.fromkeys(call.params["leases"], 0)
        failures = []

        async def renew(lease: int) -> None:
            try:
                with suppress(errors.LeaseNotFound):
                    ttls_ms[lease] = await self._store.lease_keepalive(lease)
            except errors.AspenError as error:
                failures.append(error)

        async with trio.open_nursery() as nursery:
            for lease in ttls_ms:
                if lease > 0:
                    nursery.start_soon(renew, lease)
        if failures:
            raise failures[0]
        return {
            "ttls_ms": [ttls_ms[lease] for lease in call.params["leases"]],
            "revision": await self._committed(),
        }

    async def revoke(self, call: Call) -> int:
        await self._store.lease_revoke((await self._users_lease(call)).lease)
        return await self._committed()

    async def lease(self, call: Call) -> Any:
        """Returns {revision, ttl_ms, remaining_ms} of a lease. With `keys`, sends pages of its keys first."""
        lease = await self._users_lease(call)
        engine = self._store.engine
        result = {
            "revision": engine.revision,
            "ttl_ms": lease.ttl_ms,
            "remaining_ms": engine.remaining_ms(lease),
        }
        if call.params["keys"]:
            keys = [key for key in leases.attached(engine.overlay, lease.lease) if key.startswith(KEYS)]
            for page in _pages(_row(key, None) for key in keys):
                await call.item(page)
        return result

    async def _users_lease(self, call: Call) -> leases.Lease:
        """Returns the lease of a request. Raises LeaseNotFound, also for the leases of mounts."""
        await self._store.barrier(REVISION)
        state = self._store.engine.overlay
        lease = call.params["lease"]
        if not leases.is_of_user(state, lease):
            raise errors.LeaseNotFound(f"lease {lease}")
        return leases.require(state, lease)

    async def urls(self, call: Call) -> Any:
        """Returns pairs of a member and its client URL, for the clients of this node's `url`."""
        return list(client_urls.usable(self._store, call.params["url"]))

    async def view(self, call: Call) -> Any:
        """Returns the cluster as this node sees it, without waiting for any other node."""
        store = self._store
        view = self._resources.view()
        return {
            "cluster": int.from_bytes(store.identity.cluster_id[:8], "big"),
            "node": store.node_id,
            "leader": view.leader,
            "term": view.term,
            "failing": self._resources.failing(),
            "revision": store.engine.committed_revision,
            "members": [
                [node, member.name, member.role == "learner"] for node, member in sorted(view.members.items())
            ],
        }

    async def timings(self, call: Call) -> bool:
        """Adds the calls that the process has answered since its last report: a histogram by method.
        Returns whether `etcd.calls` should follow.
        """
        for method, words in call.params.items():
            self._resources.timings["etcd", method, ""] += Histogram(words)
        return self._resources.entrances.observer is not None

    async def calls(self, call: Call) -> None:
        """Passes the single calls of the last report to `aspen top` and `aspen requests`."""
        if (observer := self._resources.entrances.observer) is not None:
            for method, remote, failure, duration_ns, token in call.params["calls"]:
                requester = Requester(address=remote, token_name=self._writers.name_of(token))
                request = EntranceRequest(("etcd", method, ""), requester)
                observer(request, failure or "ok", bool(failure), duration_ns)

    async def _committed(self) -> int:
        return await self._store.committed(self._store.revision)


class _Events(KeyChanges):
    """Produces the items of one `etcd.watch`."""

    def __init__(self, store: NodeStore, start: bytes, end: bytes, *, previous: bool, progress: bool) -> None:
        super().__init__(store, start, end, reports=True, is_periodic=progress)
        self._previous = previous
        self.selection = ("etcd", start, end, previous, progress)
        self._consensus = store.consensus
        self._engine = store.engine
        self._health = store.health

    def _shown(self, events: Sequence[Event]) -> Sequence[Event]:
        """Treats editors' swap files as absent, unless the watch is for that one key."""
        start, end = self._range
        if end == start + b"\0":
            return events
        shown = (
            Event(key, _unless_swap_file(key, record), _unless_swap_file(key, previous))
            for key, record, previous in events
        )
        return [event for event in shown if event.record or event.previous]

    def _item(self, revision: int, events: list[Any], is_last: bool) -> dict[str, Any]:
        return super()._item(revision, events, is_last) | {"horizon": self._engine.horizon}

    async def wait(self, position: Cursor) -> Cursor:
        async def pause() -> None:
            await trio.lowlevel.checkpoint()
            self._health.check_sound()

        try:
            return await super().wait(position)
        except errors.Compacted:
            if oldest := await deletions.resumption(self._engine.overlay, *self._range, position[0], pause):
                return oldest, 0
            raise

    def _pages(self, events: Iterable[Event]) -> Iterator[list[Any]]:
        self._consensus.request_commits()  # more events are likely, and the leader might defer them
        pairs = (
            (_row(key, record), _row(key, previous) if self._previous and previous else [])
            for key, record, previous in events
        )
        return _pages(pairs, lambda pair: sum(map(_row_bytes, pair)))
