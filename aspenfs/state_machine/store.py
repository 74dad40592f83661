"""The Store port: the only interface between the features and the replicated state. Its names are etcd's.

Reads are local and synchronous: every node is a replica, and holds its applied state and its accepted
transactions in the process. `barrier` makes reads linearizable. Keys are changed with `txn`.

There are two points of acknowledgement. `txn` returns when the transaction is *accepted*: ordered, visible to
local reads, and in the log's page cache, where it survives the end of this process. `committed` returns when
it is applied and durable on a majority, where it survives a power failure.

Every implementation passes `tests/support/state_machine/conformance.py`.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Final, Protocol

from aspenfs.state_machine.engine import Dedup as Dedup
from aspenfs.state_machine.engine import Observer as Observer
from aspenfs.state_machine.history.attribution import Writer
from aspenfs.state_machine.history.endings import Ending
from aspenfs.state_machine.history.forgetting import Forgotten
from aspenfs.state_machine.history.past_values import PastValue
from aspenfs.state_machine.history.spared import KeyValue
from aspenfs.state_machine.ranges import RangePage
from aspenfs.state_machine.speculative.writes import SpeculativeWrites
from aspenfs.state_machine.state import Listable
from aspenfs.state_machine.types import Compare, Operation, Record, TxnResult
from aspenfs.state_machine.watch import Watcher

# A read that reports its revision, or is given one, passes this to `barrier` in place of inodes. The barrier
# then also waits for this node's speculative writes, whose revision another member may have reported already.
REVISION: Final = frozenset({0})


class Store(Protocol):
    @property
    def node_id(self) -> int:
        """The id of this node in its cluster; never reused, and never 0."""

    @property
    def alone(self) -> bool:
        """Whether this node is the only member, and has no proposal in flight. If so, `txn` accepts a
        transaction without suspending.

        Otherwise `txn` returns once the transaction is committed and applied locally, and others may come
        first.
        """

    @property
    def is_only_member(self) -> bool:
        """Whether the cluster has no other member. `alone` follows later, so ask this before a step that only
        a cluster of several nodes may take.
        """

    @property
    def ahead(self) -> SpeculativeWrites:
        """The speculative writes of this node: transactions accepted ahead of the log in a cluster.

        Reads without a `revision` see them. They get a revision, and reach observers and watchers, when
        applied.
        """

    @property
    def revision(self) -> int:
        """The newest revision that local reads see."""

    @property
    def replay_floor(self) -> int:
        """The index up to which no restart of this node, even after a crash, evaluates entries again.

        Chunks that only those entries reference may be deleted. It never decreases.
        """

    @property
    def level(self) -> int:
        """The feature level in force (`state_machine/levels.py`): features of higher levels must not be used
        yet.
        """

    @property
    def level_changed(self) -> list[Callable[[], object]]:
        """Callbacks that run synchronously when `level` has changed. They must not change the store."""

    def had_level(self, level: int, revision: int) -> bool:
        """Whether `level` is known to have been in force at `revision`."""

    async def require_level(self, level: int) -> None:
        """Waits until feature `level` is in force, raising the cluster's level if necessary. This is
        irreversible.

        Raises UpgradeNeeded, naming the members that do not support it, or NoQuorum if it is not committed in
        time.
        """

    def name_writers_by(self, complete: Callable[[Writer], Writer]) -> None:
        """Sets the function that adds names to the writer which an entrance has set (`attribution.py`)."""

    def current_writer(self) -> Writer | None:
        """Returns the writer of the running call; None if it has none, or below feature level 8."""

    def all_rows(self) -> Listable:
        """Returns the state with the store's own rows, for `recent_keys.py`. Do not keep it over an await."""

    def get(self, key: bytes, *, revision: int | None = None) -> Record | None:
        """Returns the record of `key`, now or as of `revision`. Raises Compacted or FutureRevision.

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
        """Returns the keys in [start, end) with their records, in byte order.

        An empty `end` means no end, and `limit` 0 no limit. `reverse` starts at the greatest key. With
        `keys_only` the records have empty values, and large ones are not loaded.
        """

    def page(
        self, start: bytes, end: bytes, limit: int, *, revision: int | None = None, keys_only: bool = False
    ) -> RangePage:
        """Returns the first rows of a range like `range`, as a step of a listing: at most `limit`, and fewer
        if their values are large. They fit a frame of the control socket.

        Unlike `range`, it passes only a bounded number of keys that were absent at `revision`. So a page may
        be empty, and only its `rest` tells whether the range has ended.
        """

    def heads(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, Record]]:
        """Iterates like `scan`, but large values may be `Unloaded`. Do not await during the iteration."""

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, Record]]:
        """Iterates lazily over [start, end), for long ranges. Concurrent changes may or may not be seen."""

    async def txn(
        self,
        compares: Sequence[Compare],
        then: Sequence[Operation],
        else_: Sequence[Operation] = (),
        *,
        dedup: Dedup | None = None,
        origin: object = None,
    ) -> TxnResult:
        """Runs `then` if all compares hold, and `else_` otherwise. Returns once the transaction is
        *accepted*.

        On a single node it does not suspend, so no other transaction comes between the caller's reads and its
        return, unless it must wait for room or for a deletion of thousands of keys. With `dedup`, a retry is
        applied only once and returns the original result. Local observers receive `origin`. Raises
        TxnTooLarge or NoSpace.
        """

    async def committed(self, revision: int | None = None) -> int:
        """Waits until `revision` (default: all accepted so far) is committed. Returns the committed revision.

        The default includes `ahead.drain`. Only `ahead.wait` reports the loss of speculative writes.
        """

    def observe(self, observer: Observer, keyspaces: Collection[bytes] = ()) -> Callable[[], None]:
        """Registers `observer(revision, events, origin)` for local cache coherence. Returns a function that
        removes it.

        It is called synchronously and in order, as each change becomes visible on this node. With `keyspaces`
        (two-byte key prefixes) it is called only for changes that touch one of them, but gets all their
        events.
        """

    def watch(self, start: bytes, end: bytes, *, from_revision: int | None = None) -> Watcher:
        """Returns an iterator over the committed changes in [start, end): one batch per revision, without
        gaps.

        `from_revision` is inclusive and replays history; Compacted carries the oldest revision left. None
        starts after the current commit. A slow reader is served from history, or gets Lagged if the range has
        none. The transactions of topics are left out; `observe` has them.
        """

    async def lease_grant(self, ttl_ms: int, lease: int = 0) -> int:
        """Creates a lease and returns its id, chosen by the store if `lease` is 0. Raises AlreadyExists."""

    async def lease_keepalive(self, lease: int) -> int:
        """Renews a lease and returns its TTL in ms. Raises LeaseNotFound."""

    async def lease_revoke(self, lease: int) -> None:
        """Ends a lease and deletes its keys. Raises LeaseNotFound."""

    def leases(self, *, of_users: bool = False) -> list[tuple[int, int, int]]:
        """Returns (id, ttl_ms, remaining_ms in log time) of every lease."""

    async def compact(self, revision: int) -> None:
        """Drops the history below `revision` on all nodes, with the values that were spared of it."""

    def last_values(self, key: bytes) -> list[KeyValue]:
        """Returns the current value of a user's key and up to ten earlier ones, the newest first."""

    def past_values(self, key: bytes, *, whole: bool = False, with_erased: bool = False) -> list[PastValue]:
        """Like `last_values`, with the times and the ending of each value. `whole` adds all further values
        that are not compacted yet.

        Without `with_erased` it leaves out erased values, and returns none at all if the last one is erased.
        """

    def departure(self, key: bytes, revision: int) -> tuple[Record, Ending] | None:
        """Returns the last version of the key that existed at a readable revision, and its deletion or
        rename. Returns None if that key is still there, or was absent.
        """

    def first_with_history(self, start: bytes, end: bytes) -> bytes | None:
        """Returns the first of the users' keys in [start, end) that may have earlier values."""

    async def erase_history(self, start: bytes, end: bytes) -> None:
        """Drops the earlier values of the keys in [start, end). That compacts the whole history, but spares
        the last values of other keys. Raises UpgradeNeeded.
        """

    async def forget(self, versions: Sequence[Forgotten]) -> None:
        """Erases a bounded number of earlier versions of users' keys. Raises UpgradeNeeded."""

    @property
    def abandoned_total(self) -> int:
        """How many proposals of this node have failed with an unknown outcome. Such a one may still take
        effect, but not after a later proposal of this node.
        """

    def is_current(self, inodes: Collection[int] | None = None) -> bool:
        """Whether local reads of these inodes of `files/` (None: of any key) see every committed change.

        That requires a valid leader lease or read lease, and no unapplied entry that changes the inodes or
        ends a delegation. This node's own groups do not count. Call it after reading, with no await in
        between. `inodes` may also stand for single names (`features/files/core/scopes.py`), or for keys and
        secrets (`scopes.py`).
        """

    async def barrier(self, inodes: Collection[int] | None = None) -> int:
        """Waits until local reads of `inodes` see everything committed before the call. Returns the revision.

        Does not suspend while `is_current(inodes)`. It obtains and renews a read lease, but the leader may
        refuse one, so `is_current` can be false afterwards. Raises NoQuorum.
        """
