"""Everything of the Store port that does not depend on where the log is kept.

An engine lives over a base state, the applied one. It gives each command its index, evaluates it on the
overlay, shows it to reads and observers, and, once the owner reports how far the log is committed, to
watchers and waiters. The owner does the input and output: it writes the entry to the log
between `prepare` and `accept`, calls `committed_to` when it is durable, applies `overlay.pending` to the
base, and calls `overlay.evict`.

All methods run in one thread. None suspends but the two marked async, so each is atomic.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from heapq import heappop, heappush
from itertools import islice

from aspenfs import errors
from aspenfs.kv import commands, history, journal, keys, leases, levels, writers
from aspenfs.kv.apply import evaluate
from aspenfs.kv.commands import TXN, Command
from aspenfs.kv.history_size import HISTORY_BYTES_MAX, HistorySize
from aspenfs.kv.leases import Lease
from aspenfs.kv.log_clock import LogClock
from aspenfs.kv.overlay import Overlay
from aspenfs.kv.state import Effect, Outcome, State
from aspenfs.kv.types import Batch, Compare, Event, Operation, Record
from aspenfs.kv.watch import Hub, Signal, Watcher
from aspenfs.limits import LEASE_EXPIRE_MAX, LEASE_TIME_WRITE_MS, LEASE_TTL_MS_MAX
from aspenfs.seams import Clock, Entropy

Dedup = tuple[bytes, int]  # (client id of 16 bytes, sequence number from 1)
Observer = Callable[[int, Sequence[Event], object], None]

_new = tuple.__new__
_NS_PER_MS = 1_000_000
_NEVER = 1 << 63
_CONCERNED_MAX = 256  # combinations of keyspaces whose observers are cached


class Engine:
    """The store of one node, without its log. `index` is that of the last entry in `base`."""

    def __init__(
        self,
        base: State,
        clock: Clock,
        entropy: Entropy,
        event_factory: Callable[[], Signal],
        *,
        index: int = 0,
        observer_failed: Callable[[Exception], object] | None = None,
    ) -> None:
        """`observer_failed` gets the error of an observer, and the entry stands; without it the error
        is raised from `accept`, after all observers were called (for tests)."""
        self.overlay = Overlay(base)
        self.visible = self.overlay  # to reads: see `show`
        self._shown_lease = 0
        self._shown_origin: object = None
        self._clock, self._entropy, self._event_factory = clock, entropy, event_factory
        self.log_clock = LogClock(clock, self.overlay)
        self._observer_failed = observer_failed
        self._last = index
        self._uncommitted: deque[Batch] = deque()
        self._hub = Hub(self.overlay, index, event_factory)
        # Replaced, never changed in place: an observer may be added or ended during a notification.
        self._observers: list[tuple[Observer, frozenset[bytes]]] = []
        self._concerned: dict[frozenset[bytes], list[Observer]] = {}  # a cache, by an entry's keyspaces
        self._waiters: list[tuple[int, int, Signal]] = []  # a heap; the number keeps order among equals
        self._waited = 0
        self._compacted_at = _NEVER  # the entry of a compaction that watchers have yet to learn of
        self._closed: errors.AspenError | None = None
        self.level = levels.FIRST  # in force, as local reads see it
        self.level_changed: list[Callable[[], object]] = []
        self._reload_caches()
        self.observe(self._note_journal, (journal.KEYSPACE,))

    # --- commands ---
    def txn_command(
        self,
        compares: Sequence[Compare],
        then: Sequence[Operation],
        else_: Sequence[Operation] = (),
        dedup: Dedup | None = None,
    ) -> tuple[Command, bytes]:
        """The checked command and its bytes. TxnTooLarge, NameTooLong, TooLarge, InvalidArgument."""
        command = _new(Command, (TXN, self._clock.time_ns(), dedup, (compares, then, else_)))
        encoded = commands.encode(command)
        commands.check_size(compares, then, else_, len(encoded))
        if dedup is not None:
            commands.check_dedup(dedup)
        return command, encoded

    def grant_command(self, ttl_ms: int, lease: int = 0) -> Command:
        """`lease` 0 picks a free id."""
        while not lease:
            lease = int.from_bytes(self._entropy.random_bytes(8), "big") >> 1
            if leases.find(self.overlay, lease) is not None:
                lease = 0
        commands.check_lease(lease, ttl_ms)
        return self._command(commands.LEASE_GRANT, lease, ttl_ms)

    def life_command(self, node: int, position: int) -> Command:
        lease, _ = self.grant_command(LEASE_TTL_MS_MAX).body
        return self._command(commands.LIFE, node, lease, position)

    def keepalive_command(self, lease: int) -> Command:
        commands.check_natural(lease)
        return self._command(commands.LEASE_KEEPALIVE, lease)

    def revoke_command(self, lease: int) -> Command:
        commands.check_natural(lease)
        return self._command(commands.LEASE_REVOKE, lease)

    def expire_command(self) -> Command | None:
        """Ends leases whose time is over, LEASE_EXPIRE_MAX at a time; None if there are none. Cheap."""
        due = self.expired_leases()[:LEASE_EXPIRE_MAX]
        return self._command(commands.LEASE_EXPIRE, *due) if due else None

    def time_command(self) -> Command | None:
        """Writes log time down, if a crash would otherwise give a lease much of its time back; else None.

        For a node alone, after `expire_command`. In a cluster the sessions of mounts write it often."""
        now = self.log_clock.now_ns()
        period_ns = max(LEASE_TIME_WRITE_MS * _NS_PER_MS, (self._expiry_ns - now) // 100)
        is_due = self._expiry_ns != _NEVER and now - leases.log_time(self.overlay) >= period_ns
        return self._command(commands.LEASE_EXPIRE) if is_due else None

    def compact_command(self, revision: int) -> Command:
        """To be repeated while the outcome's result is 1: each entry forgets a bounded part."""
        commands.check_natural(revision)
        return self._command(commands.COMPACT, revision)

    def checkpoint_command(self) -> Command:
        """Changes nothing; its index is the result. Every node digests its state at that index."""
        return self._command(commands.CHECKPOINT)

    def level_command(self, level: int) -> Command:
        """Every member must support that level, including those that join later."""
        commands.check_level(level)
        return self._command(commands.LEVEL, level)

    def compaction_due(self, bytes_max: int = HISTORY_BYTES_MAX, *, is_strict: bool = False) -> int | None:
        """See `HistorySize.due`."""
        return self._history.due(bytes_max, is_strict=is_strict)

    def _command(self, kind: int, *body: int) -> Command:
        return Command(kind, self.log_clock.now_ns(), None, body)

    # --- changing ---
    def prepare(self, command: Command) -> tuple[int, Outcome]:
        """The index and outcome of `command` as the next entry. Changes nothing.

        An outcome without effects need not be logged: raise or return its result and go on.
        """
        index = self._last + 1
        outcome = evaluate(self.overlay, index, command)
        if self.may_journal and self.level >= journal.LEVEL:
            outcome = journal.recorded(self.overlay, index, command, outcome)
        return index, outcome

    def accept(self, index: int, outcome: Outcome, origin: object = None) -> None:
        """Stages the result of `prepare`. Nothing may have been prepared or accepted in between."""
        assert index == self._last + 1, f"entry {index} after {self._last}"
        _, effects, events = outcome
        self._last = index
        if not effects:
            return
        self.overlay.stage(index, effects)
        if len(effects) != len(events):
            self._note(effects[len(events) :])
        if events:
            self._uncommitted.append(_new(Batch, (index, events)))
            self._notify(index, events, origin)

    def submit(self, command: Command, origin: object = None) -> tuple[int, Outcome]:
        """`prepare` and `accept` in one: for entries that are in the log already, or need none."""
        index, outcome = self.prepare(command)
        self.accept(index, outcome, self._shown_origin if self.is_shown(command) else origin)
        return index, outcome

    def show(self, ahead: Overlay, lease: int, origin: object, observer: Observer) -> Callable[[], None]:
        """Shows reads the work that the life `lease` accepts ahead of the log, until the result is called.

        `observer` runs before all others, to evict from `ahead`. Evaluation never sees `ahead`.
        """
        self.visible, self._shown_lease, self._shown_origin = ahead, lease, origin
        end = self.observe(observer, (writers.PREFIX[:2],))
        self._observers = [self._observers[-1], *self._observers[:-1]]

        def hide() -> None:
            self.visible, self._shown_lease = self.overlay, 0
            end()

        return hide

    def is_shown(self, command: Command) -> bool:
        """Whether `command` is a group whose effects local reads see already."""
        return command.kind == commands.GROUP and command.body[1] == self._shown_lease

    def committed_to(self, index: int) -> None:
        """Everything up to `index` is durable: feeds watchers, wakes waiters."""
        if index <= self._hub.committed:
            return
        assert index <= self._last, f"commit {index} beyond {self._last}"
        uncommitted = self._uncommitted
        batches = []
        while uncommitted and uncommitted[0][0] <= index:
            batches.append(uncommitted.popleft())
        self._hub.publish(index, batches)
        if index >= self._compacted_at:
            self._compacted_at = _NEVER
            self._hub.report_compaction()
        self._wake_waiters(index)

    def _wake_waiters(self, index: int) -> None:
        waiters = self._waiters
        while waiters and waiters[0][0] <= index:
            heappop(waiters)[2].set()

    def rebase(self, index: int) -> None:
        """Continues on a replaced base, the state of entry `index`, which is not below `revision`.

        The overlay is emptied. Waiters for a revision up to `index` return; watchers get Lagged, and watch
        again from their last revision. Observers are not called: the owner has them read the state anew.
        """
        assert index >= self._last, f"a state of entry {index} after {self._last}"
        self.overlay.clear()
        self._uncommitted.clear()
        self._last = index
        self._reload_caches()
        self._hub.rebase(index)
        self._wake_waiters(index)

    def close(self, error: errors.AspenError) -> None:
        """Fails all waiters and watchers, now and later, with `error`."""
        self._closed = error
        self._hub.close(error)
        while self._waiters:
            heappop(self._waiters)[2].set()

    def _notify(self, index: int, events: Sequence[Event], origin: object) -> None:
        failure = None
        keyspaces = frozenset([event[0][:2] for event in events])
        concerned = self._concerned.get(keyspaces)
        if concerned is None:
            concerned = [one for one, wanted in self._observers if not wanted or wanted & keyspaces]
            if len(self._concerned) < _CONCERNED_MAX:
                self._concerned[keyspaces] = concerned
        for observer in concerned:
            try:
                observer(index, events, origin)
            except Exception as error:  # the entry stands, and the other observers must get it
                failure = error
                if self._observer_failed is not None:
                    self._observer_failed(error)
        if failure is not None and self._observer_failed is None:
            raise failure

    def _reload_caches(self) -> None:
        """Reads from the state everything that the engine caches of it."""
        self._history = HistorySize(self.overlay)
        self._expiry_ns = 0  # no lease ends before; 0 = unknown
        self._note_level()
        self._note_journal()

    def _note_journal(self, *_: object) -> None:
        """Caches whether the journal runs, so that evaluation reads no row for it while it does not."""
        self.may_journal = True
        with suppress(errors.Corrupt):  # evaluation meets the damage then, and does not guess
            self.may_journal = self.overlay.get(journal.HEAD) is not None

    def _note(self, effects: Sequence[Effect]) -> None:
        """Updates the caches from effects on internal keys, which follow the effects that have events."""
        for key, record in effects:
            kind = key[:2]
            if kind == keys.CHANGED_AT:
                self._history.note_revision(record)
            elif kind == keys.VERSION_OF:
                if record is not None:
                    self._history.note_version(key, record)
            elif kind == keys.LEASE:  # a renewal must not cost a walk through all leases
                self._expiry_ns = min(self._expiry_ns, leases.deadline_of(record)) if record else 0
            elif kind == keys.LOG_TIME:
                self.log_clock.now_ns()  # which continues it from here on
            elif kind == keys.COMPACTED:
                self._compacted_at = self._last
            elif kind == keys.LEVEL:
                self._note_level()

    def _note_level(self) -> None:
        level = levels.in_force(self.overlay)
        if level != self.level:
            self.level = level
            for callback in self.level_changed:
                callback()

    # --- waiting ---
    async def committed(self, revision: int | None = None) -> int:
        """See Store.committed."""
        self._check_open()
        wanted = self._last if revision is None else revision
        if wanted > self._hub.committed:
            signal = self._event_factory()
            self._waited += 1
            heappush(self._waiters, (wanted, self._waited, signal))
            await signal.wait()
            if wanted > self._hub.committed:  # woken by `close`
                self._check_open()
        return self._hub.committed

    def _check_open(self) -> None:
        if self._closed is not None:
            raise self._closed

    # --- reading ---
    @property
    def revision(self) -> int:
        return self._last

    @property
    def committed_revision(self) -> int:
        return self._hub.committed

    def get(self, key: bytes, *, revision: int | None = None) -> Record | None:
        if key < keys.USER_START:
            return None
        if revision is None:
            return self.visible.get(key)
        if not self._is_old(revision, key[:2] in keys.HISTORY_KEYSPACES):
            return self.overlay.get(key)
        return history.get_at(self.overlay, key, revision)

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
        start = max(start, keys.USER_START)
        if limit < 0:
            raise errors.InvalidArgument(f"limit {limit}")
        if revision is not None and self._is_old(revision, keys.keyspace_with_history(start, end)):
            items = history.items_at(self.overlay, start, end, revision, reverse=reverse)
        elif end and start >= end:
            return []
        else:
            items = (self.visible if revision is None else self.overlay).items(start, end, reverse=reverse)
        rows = list(islice(items, limit) if limit else items)
        if keys_only:
            return [(key, Record(b"", *record[1:])) for key, record in rows]
        return rows

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, Record]]:
        start = max(start, keys.USER_START)
        return iter(()) if end and start >= end else self.visible.items(start, end)

    def _is_old(self, revision: int, kept: bool) -> bool:
        """Whether a read as of `revision` needs history; `kept`: the keyspace has it. Compacted."""
        if revision == self._last:
            return False
        history.check_readable(self.overlay, revision, self._last)
        if not kept:
            raise errors.Compacted(self._last)
        return True

    def watch(self, start: bytes, end: bytes, *, from_revision: int | None = None) -> Watcher:
        """See Store.watch. The watcher is registered when this returns; errors are raised at once.

        Revision 0 is before the first entry. A revision to come is waited for. `aclose` ends it early.
        """
        return self._hub.watch(start, end, from_revision)

    def observe(self, observer: Observer, keyspaces: Collection[bytes] = ()) -> Callable[[], None]:
        """See Store.observe. An observer must not submit commands."""
        entry = observer, frozenset(keyspaces)
        self._observers = [*self._observers, entry]
        self._concerned.clear()

        def end() -> None:
            self._observers = [one for one in self._observers if one is not entry]
            self._concerned.clear()

        return end

    def leases(self) -> list[tuple[int, int, int]]:
        """(id, ttl_ms, remaining_ms) by id."""
        now = self.log_clock.now_ns()
        return [
            (lease.lease, lease.ttl_ms, max(0, self._end_ns(lease) - now) // _NS_PER_MS)
            for lease in leases.everyone(self.overlay)
        ]

    def expired_leases(self) -> list[int]:
        """The leases whose time is over."""
        now = self.log_clock.now_ns()
        if now < self._expiry_ns:
            return []
        due = []
        self._expiry_ns = _NEVER
        for lease in leases.everyone(self.overlay):
            end_ns = self._end_ns(lease)
            if end_ns <= now:
                due.append(lease.lease)
            self._expiry_ns = min(self._expiry_ns, end_ns)
        return due

    def _end_ns(self, lease: Lease) -> int:
        """Its deadline, for a user's lease later by the outages since its renewal."""
        end_ns = self.log_clock.outages.prolonged(lease.renewed_ns, lease.deadline_ns)
        is_prolonged = end_ns != lease.deadline_ns and leases.is_of_user(self.overlay, lease.lease)
        return end_ns if is_prolonged else lease.deadline_ns

    def forget_outages(self, since_ns: int) -> None:
        """The cluster has had a leader since then, although this node saw none."""
        self.log_clock.outages.keep_between(0, since_ns)
        self._expiry_ns = 0

    def oldest_renewal_ns(self) -> int:
        """Of all users' leases; far in the future if there is none."""
        state = self.overlay
        of_users = (one for one in leases.everyone(state) if leases.is_of_user(state, one.lease))
        return min((lease.renewed_ns for lease in of_users), default=_NEVER)
