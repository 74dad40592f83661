"""The Store port: the one narrow interface between everything above floor 1 and the replicated state.

Names are etcd's. Reads are local and synchronous: a mount is a replica, so its applied state (with
this node's accepted transactions laid over it) is in the process; `barrier` makes them linearizable.
`txn` is the only way to change anything.

Two acknowledgement points: `txn` returns when the transaction is *accepted*: ordered, in
the log's page cache (it survives the death of this process), visible to reads here. `committed`
returns when it is durable on a majority and applied (it survives the loss of power).

Every implementation passes `tests/kv/conformance.py`.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Protocol

from aspenfs.kv.ahead import Ahead
from aspenfs.kv.engine import Dedup as Dedup
from aspenfs.kv.engine import Observer as Observer
from aspenfs.kv.types import Compare, Operation, Record, TxnResult
from aspenfs.kv.watch import Watcher


class Store(Protocol):
    @property
    def node_id(self) -> int:
        """The id of this node in its cluster; never reused, and never 0."""

    @property
    def alone(self) -> bool:
        """The cluster is this node: `txn` accepts by itself and does not suspend. While it is false, `txn`
        returns when the transaction is committed and applied here, and others' come in between."""

    @property
    def ahead(self) -> Ahead:
        """Accepts transactions ahead of the log in a cluster. Reads show them, except reads that name a
        `revision`. They get a revision, and reach observers and watchers, when they are applied."""

    @property
    def revision(self) -> int:
        """The newest revision visible to reads here."""

    @property
    def replay_floor(self) -> int:
        """No start of this node, whatever happens before it, evaluates an entry up to this one again.
        Bytes beside the log that only such entries name may be destroyed. Never goes back."""

    @property
    def level(self) -> int:
        """The feature level in force (`kv/levels.py`): features of higher levels must not be used yet."""

    @property
    def level_changed(self) -> list[Callable[[], object]]:
        """Called at once and synchronously when `level` has changed. They must not change anything."""

    async def require_level(self, level: int) -> None:
        """Returns when `level` is in force; raises it if all members know it. There is no way back.

        UpgradeNeeded names the members that do not know it. NoQuorum: they do, and do not agree in time.
        """

    def get(self, key: bytes, *, revision: int | None = None) -> Record | None:
        """The record as of now, or as of `revision` (Compacted, FutureRevision).

        Only keyspaces with history (`k/`, `c/`, `t/`) can be read at an old revision; others raise Compacted.
        """

    def range(
        self,
        start: bytes,
        end: bytes,
        *,
        limit: int = 0,
        revision: int | None = None,
        keys_only: bool = False,
        reverse: bool = False,
    ) -> list[tuple[bytes, Record]]:
        """Keys in [start, end) in byte order with their records; `end` b'' = no end; `limit` 0 = all.

        `reverse` starts at the greatest key. With `keys_only` the records carry empty values.
        """

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, Record]]:
        """As `range`, lazily, for long walks. Changes made meanwhile may or may not be seen."""

    async def txn(
        self,
        compares: Sequence[Compare],
        then: Sequence[Operation],
        else_: Sequence[Operation] = (),
        *,
        dedup: Dedup | None = None,
        origin: object = None,
    ) -> TxnResult:
        """Evaluates all compares; runs `then` if they hold, else `else_`. Returns when *accepted*.

        On a node that may accept on its own it does not suspend: between reading state and the
        return of this call no other transaction comes in between. `dedup` makes a retry apply once
        and return the first result. `origin` is handed to local observers. TxnTooLarge, NoSpace.
        """

    async def committed(self, revision: int | None = None) -> int:
        """Waits until `revision` (default: all accepted so far) is committed; the revision committed.

        The default includes `ahead.drain`. A loss of that work is reported by `ahead.wait` only."""

    def observe(self, observer: Observer, keyspaces: Collection[bytes] = ()) -> Callable[[], None]:
        """Calls `observer(revision, events, origin)` in order for every change visible here, at
        once and synchronously; the returned function ends it. For cache coherence on this node.

        `keyspaces`, by the two bytes with which their keys begin: only for changes that have a key in one
        of them; it gets all events of those."""

    def watch(self, start: bytes, end: bytes, *, from_revision: int | None = None) -> Watcher:
        """Committed changes in [start, end), one batch per revision, never split, never a gap.

        `from_revision` is inclusive and replays history (Compacted carries the oldest left);
        None starts after what is committed now. A slow reader is served from history, and gets Lagged where
        there is none.
        """

    async def lease_grant(self, ttl_ms: int, lease: int = 0) -> int:
        """A new lease id (`lease` 0 = the store picks one); AlreadyExists if taken."""

    async def lease_keepalive(self, lease: int) -> int:
        """Restarts the lease's time; its ttl in ms. LeaseNotFound."""

    async def lease_revoke(self, lease: int) -> None:
        """Ends the lease and deletes its keys. LeaseNotFound."""

    def leases(self) -> list[tuple[int, int, int]]:
        """(id, ttl_ms, remaining_ms on log time) of every lease."""

    async def compact(self, revision: int) -> None:
        """Forgets history below `revision` (a replicated, deterministic entry)."""

    def is_current(self, inodes: Collection[int] | None = None) -> bool:
        """Whether local reads of these inodes of `files/` (None: of any key) see every committed change.

        That takes a running lease, and no unapplied entry that changes them or ends a delegation. This
        node's own groups do not count. Call it after reading, with no await in between. `inodes` may also
        stand for single names (`filesystem/scopes.py`).
        """

    async def barrier(self, inodes: Collection[int] | None = None) -> int:
        """Waits until local reads of `inodes` see everything committed anywhere before the call.

        Does not suspend while `is_current(inodes)`. It obtains and renews the lease, but the leader may
        refuse one, so `is_current` can be false afterwards. NoQuorum. Returns the revision.
        """
