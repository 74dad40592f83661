"""Compares the members' states periodically, and quarantines a node whose state differs.

The leader appends a checkpoint to the log, and every member computes the digest of its state at that entry
(`checkpoints.py`). The leader collects the digests and writes them to a row. Each node that applies the row
compares its own digest with it, so a slow or absent node finds out too. If no majority of the voters shares a
digest, the right state is unknown: every node reports that, and keeps its state.

    state.checkpoint  {index, hurry}  ->  {digest, rows, cpu_ms}, {why} if there is none, {} if pending
    state.compare     {index}         ->  {index, verdict: packed, or nil if pending}; sent to the leader.
                                          Index 0 starts a comparison, unless one is running

Recovery is in `state_fetcher.py`. See docs/dev/design/consensus.md.
"""

import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgpack
import trio

from aspenfs import errors
from aspenfs.cluster.raft.types import Configuration
from aspenfs.cluster.state import quarantine
from aspenfs.cluster.state.quarantine import StateQuarantine
from aspenfs.cluster.store.checkpoints import UNREADABLE, CheckpointDigest, Checkpoints
from aspenfs.cluster.store.node_store import NodeStore
from aspenfs.errors import AspenError, Corrupt
from aspenfs.host.loop import recurring
from aspenfs.host.loop.shared_timer import poll
from aspenfs.limits import (
    DIGEST_AGAIN_S,
    DIGEST_AGE_MAX_S,
    DIGEST_MEAN_PERCENT,
    DIGEST_PERIOD_S,
    PROPOSAL_TIMEOUT_MS,
)
from aspenfs.seams import Clock, PeerRequests
from aspenfs.state_machine.types import Event, put

logger = logging.getLogger(__name__)

ROW_KEY: Final = b"c/digests"
CHECKPOINT = "state.checkpoint"
COMPARE = "state.compare"

IN_QUARANTINE: Final = "in quarantine: it is fetching another state"  # why a member sent no digest

_POLL_S: Final = 1.0
_ASK_S: Final = 5.0  # for one answer of a member
_ASK_PAUSE_S: Final = (0.05, 0.1, 0.2, 0.5, 1.0)  # between polls; the last one repeats
_FAILURES_MAX: Final = 3  # consecutive failed requests to one member
_ANSWER_S: Final = 5.0  # how long `state.compare` waits for the verdict
_COMPARE_S: Final = _ANSWER_S + PROPOSAL_TIMEOUT_MS / 1000
_ATTEMPTS: Final = 3  # of `compare`, while the leader changes


class DigestComparison(NamedTuple):
    """The members' state digests at one entry. The field names are stored and sent: see `pack`."""

    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody needs
    time_ns: int  # wall clock of the leader
    digest: bytes  # shared by a majority of the voters; empty if there is none
    told: Mapping[int, bytes]  # by node; UNREADABLE: it cannot read its state
    silent: Mapping[int, str]  # members that sent no digest, and why

    @property
    def differing(self) -> tuple[int, ...]:
        """The nodes whose digest is not the majority's.

        Without a majority these are all that answered, unless they agree.
        """
        if self.digest:
            return tuple(node for node, digest in self.told.items() if digest != self.digest)
        digests = set(self.told.values())
        return tuple(self.told) if len(digests) > 1 or UNREADABLE in digests else ()

    @property
    def is_conclusive(self) -> bool:
        return bool(self.digest or self.differing)

    @property
    def quarantined(self) -> tuple[int, ...]:
        return tuple(node for node, why in self.silent.items() if why == IN_QUARANTINE)


def pack(verdict: DigestComparison) -> bytes:
    packed: bytes = msgpack.packb(verdict._asdict())
    return packed


def unpack(value: bytes) -> DigestComparison:
    """Decodes a comparison. Raises ValueError, KeyError or TypeError for the format of another release."""
    fields = msgpack.unpackb(value, strict_map_key=False)
    return DigestComparison(
        int(fields["index"]),
        int(fields["time_ns"]),
        bytes(fields["digest"]),
        {int(node): bytes(digest) for node, digest in fields["told"].items()},
        {int(node): str(why) for node, why in fields["silent"].items()},
    )


def majority(configuration: Configuration, told: Mapping[int, bytes]) -> bytes:
    """Returns the digest that a majority of the voters share, or b"" if there is none.

    In a joint configuration it needs a majority of both halves.
    """
    halves = [half for half in (configuration.voters, configuration.outgoing) if half]
    for digest in sorted(set(told.values()) - {UNREADABLE}):
        if all(2 * sum(told.get(node) == digest for node in half) > len(half) for half in halves):
            return digest
    return b""


def _members(configuration: Configuration) -> list[int]:
    return sorted(configuration.members)


class _Round:
    """A comparison of states that the leader is running or has finished."""

    def __init__(self, index: int, *, hurry: bool) -> None:
        self.index = index
        self.hurry = hurry
        self.told: dict[int, CheckpointDigest] = {}  # by node: the digests that have arrived
        self.silent: dict[int, str] = {}  # by node: why none will arrive
        self.over = trio.Event()
        self.verdict: DigestComparison | None = None  # set when it is over, unless it failed

    def judged(self, configuration: Configuration, now_ns: int) -> DigestComparison:
        digests = {node: digest.digest for node, digest in sorted(self.told.items())}
        silent = {
            node: self.silent.get(node, "it took too long")
            for node in _members(configuration)
            if node not in digests
        }
        return DigestComparison(self.index, now_ns, majority(configuration, digests), digests, silent)


class DivergenceDetector:
    """Compares the members' states while this node leads, and quarantines this node if its state is bad.

    All methods belong to the loop's thread.
    """

    def __init__(
        self,
        store: NodeStore,
        checkpoints: Checkpoints,
        peers: PeerRequests,
        clock: Clock,
        hand_over: Callable[[], Awaitable[object]],
        *,
        period_s: float = DIGEST_PERIOD_S,
        again_s: float = DIGEST_AGAIN_S,
    ) -> None:
        """`hand_over` tries to transfer the leadership to another node."""
        self._store = store
        self._checkpoints = checkpoints
        self._peers = peers
        self._clock = clock
        self._hand_over = hand_over
        self._period_s = period_s
        self._again_s = again_s
        self.latest: DigestComparison | None = None  # the last one in the log
        self._round: _Round | None = None  # the one under way, or the last one
        self._beginning = trio.Lock()
        self._nursery: trio.Nursery | None = None
        self._next_at = 0.0  # trio's time
        self._bad: StateQuarantine | None = None  # the quarantine that is about to begin
        self._found = trio.Event()  # set with `_bad`
        self._recovered = trio.Event()  # set when a state that `latest` calls bad has been replaced
        self._damaged = trio.Event()  # set when `store.damage.rows` changes
        store.consensus.unreadable.append(self._unreadable)
        store.damage.noticed.append(lambda: self._damaged.set())
        if store.damage.rows:  # found before the start
            self._damaged.set()
        peers.handle(CHECKPOINT, self._answer_checkpoint)
        peers.handle(COMPARE, self._answer_compare)
        checkpoints.digested.append(lambda _: self._compare_own_digest())
        store.observe(self._observe, (ROW_KEY[:2],))
        store.replaced.append(self._replaced)
        self._read_row()

    # --- tasks ---

    async def run(self) -> None:
        """Compares as the leader, and quarantines this node when needed, until cancelled."""
        self._next_at = trio.current_time() + self._period_s
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            nursery.start_soon(self._quarantine_if_due)
            nursery.start_soon(self._stay_no_leader)
            nursery.start_soon(self._compare_when_damaged)
            nursery.start_soon(self._compare_when_recovered)
            while True:
                await poll(min(_POLL_S, self._period_s), lambda: trio.current_time() >= self._next_at)
                if self._leads and self._store.quarantine is None and trio.current_time() >= self._next_at:
                    try:
                        comparison = await self._begin(hurry=False)
                        await comparison.over.wait()
                        recurring.STATE_COMPARISON.succeeded()
                    except AspenError as error:
                        recurring.STATE_COMPARISON.failed(error)
                        logger.debug("states not compared: %s", error)

    @property
    def _leads(self) -> bool:
        return self._store.consensus.leading and not self._store.alone

    async def _quarantine_if_due(self) -> None:
        while True:
            await self._found.wait()
            self._found = trio.Event()
            bad, self._bad = self._bad, None
            if bad is None or self._store.quarantine is not None:
                continue
            self._store.replacement.suspend(bad)
            try:
                await trio.to_thread.run_sync(quarantine.write, self._store.directory, bad)
            except OSError as error:
                logger.error(
                    "index=%d cannot save the quarantine marker, so a restart would ignore it: %s",
                    bad.index,
                    error,
                )

    async def _compare_when_damaged(self) -> None:
        """Requests comparisons while a row is damaged, to find a member with an intact state to fetch.

        Until then, only the damaged row is unreadable.
        """
        store = self._store
        while True:
            await self._damaged.wait()
            self._damaged = trio.Event()
            pause_s = self._again_s
            while store.damage.rows and store.quarantine is None and not store.alone:
                try:
                    await self.compare(_waits)
                except AspenError as error:
                    logger.info("a row is damaged, and states were not compared: %s", error)
                with trio.move_on_after(pause_s):
                    await store.health.wait_quarantined()
                pause_s = min(2 * pause_s, self._period_s)

    async def _compare_when_recovered(self) -> None:
        """Requests a comparison after a recovery, since the other members report this node until the next."""
        while True:
            await self._recovered.wait()
            self._recovered = trio.Event()
            try:
                await self.compare(_waits)
            except AspenError as error:
                logger.info("the state was replaced, and states were not compared: %s", error)

    def _unreadable(self, error: Corrupt) -> None:
        """Handles damage that keeps the next entry from being applied: quarantine, or a stop if alone."""
        members = _members(self._store.consensus.configuration)
        others = tuple(node for node in members if node != self._store.node_id)
        if not others:
            self._store.health.fail(error)
            return
        self._bad = StateQuarantine(self._store.revision, b"", UNREADABLE, others)
        self._found.set()

    async def _stay_no_leader(self) -> None:
        """Hands the leadership over while this node is in quarantine, since it has no state to offer."""
        while True:
            await poll(_POLL_S, lambda: self._store.quarantine is not None)
            if self._store.quarantine is not None and self._leads:
                await self._hand_over()

    # --- comparing, as the leader ---

    async def _begin(self, *, hurry: bool) -> _Round:
        """Returns the running comparison, or starts one. Raises a proposal's errors, such as NoQuorum."""
        async with self._beginning:
            comparison = self._round
            if comparison is None or comparison.over.is_set():
                index = await self._store.checkpoint()
                assert self._nursery is not None, "compared before `run`"
                comparison = self._round = _Round(index, hurry=hurry)
                self._nursery.start_soon(self._compare, comparison)
            comparison.hurry = comparison.hurry or hurry
            return comparison

    async def _compare(self, comparison: _Round) -> None:
        """Collects the members' digests, and writes the verdict to its row if it is conclusive."""
        configuration = self._store.consensus.configuration
        try:
            with trio.move_on_after(DIGEST_AGE_MAX_S + _ASK_S):
                async with trio.open_nursery() as nursery:
                    for node in _members(configuration):
                        nursery.start_soon(self._ask, node, comparison)
            if not self._leads:
                return
            verdict = comparison.judged(configuration, self._clock.time_ns())
            logger.info(
                "index=%d states compared: told=%d silent=%d differing=%s",
                verdict.index,
                len(verdict.told),
                len(verdict.silent),
                " ".join(map(str, verdict.differing)) or "none",
            )
            if verdict.is_conclusive:
                await self._store.txn([], [put(ROW_KEY, pack(verdict))])
            comparison.verdict = verdict
        except AspenError as error:
            logger.info("index=%d states not compared: %s", comparison.index, error)
        finally:
            self._plan(comparison)
            comparison.over.set()

    def _plan(self, comparison: _Round) -> None:
        """Schedules the next comparison, so that digests take at most DIGEST_MEAN_PERCENT of a core."""
        verdict = comparison.verdict
        is_all_sound = verdict is not None and not verdict.differing and not verdict.quarantined
        cpu_s = max((digest.cpu_s for digest in comparison.told.values()), default=0.0)
        usual_pause_s = self._period_s if is_all_sound else self._again_s
        pause_s = max(usual_pause_s, cpu_s * 100 / DIGEST_MEAN_PERCENT)
        self._next_at = trio.current_time() + pause_s

    async def _ask(self, node: int, comparison: _Round) -> None:
        """Polls a member until it sends its digest or fails to, or until this node's leadership ends."""
        failures = attempt = 0
        while self._leads:
            body = {"index": comparison.index, "hurry": comparison.hurry}
            try:
                if node == self._store.node_id:
                    answer = await self._answer_checkpoint(node, body)
                else:
                    answer = await self._peers.request(node, CHECKPOINT, body, timeout_s=_ASK_S)
                failures = 0
                match answer:
                    case {"digest": bytes(digest), "rows": int(rows), "cpu_ms": int(cpu_ms)}:
                        comparison.told[node] = CheckpointDigest(
                            comparison.index, digest, rows, cpu_ms / 1000
                        )
                        return
                    case {"why": str(why)}:
                        comparison.silent[node] = why
                        return
            except AspenError as error:
                failures += 1
                if failures == _FAILURES_MAX:
                    comparison.silent[node] = str(error)
                    return
            await trio.sleep(_ASK_PAUSE_S[min(attempt, len(_ASK_PAUSE_S) - 1)])
            attempt += 1

    # --- requests ---

    async def _answer_checkpoint(self, node: int, body: Any) -> dict[str, Any]:
        """Answers `state.checkpoint` with this node's digest, or with the reason why it has none."""
        match body:
            case {"index": int(index), "hurry": bool(hurry)}:
                pass
            case _:
                raise errors.InvalidArgument("a checkpoint request must have an index")
        if self._store.quarantine is not None:
            return {"why": IN_QUARANTINE}
        if hurry:
            self._checkpoints.hurry(index)
        outcome = self._checkpoints.find(index)
        if isinstance(outcome, CheckpointDigest):
            return {"digest": outcome.digest, "rows": outcome.rows, "cpu_ms": int(outcome.cpu_s * 1000)}
        return {} if outcome is None else {"why": outcome}

    async def _answer_compare(self, node: int, body: Any) -> dict[str, Any]:
        """Answers `state.compare` on the leader: starts or joins a comparison, and waits briefly for it."""
        if not self._leads or self._store.quarantine is not None:
            raise errors.NotLeader(leader=self._store.consensus.leader)
        match body:
            case {"index": int(index)}:
                pass
            case _:
                raise errors.InvalidArgument("a comparison request must have an index, or 0")
        comparison = self._round
        if not index or comparison is None or comparison.index != index:
            comparison = await self._begin(hurry=True)
        with trio.move_on_after(_ANSWER_S):
            await comparison.over.wait()
        if comparison.over.is_set() and comparison.verdict is None:
            raise errors.NoQuorum("the comparison ended without a result: try again")
        return {
            "index": comparison.index,
            "verdict": pack(comparison.verdict) if comparison.verdict is not None else None,
        }

    async def compare(self, waits: Callable[[int], Awaitable[object]]) -> DigestComparison:
        """Has the leader compare all members' states now, and returns the result.

        `waits` is called with the checkpoint's index every few seconds meanwhile. Raises InvalidArgument on a
        single node, Diverged in quarantine, and NoQuorum, NotLeader or PeerUnreachable if no leader completes
        the comparison.
        """
        if self._store.alone:
            raise errors.InvalidArgument(
                "this node is the only member: there is nothing to compare its state with"
            )
        own_id = self._store.node_id
        failures = 0
        index = 0
        while True:
            if self._store.quarantine is not None:
                raise self._store.quarantine.error()
            leader = self._store.consensus.leader
            body = {"index": index}
            try:
                if leader == own_id:
                    answer = await self._answer_compare(own_id, body)
                elif leader:
                    answer = await self._peers.request(leader, COMPARE, body, timeout_s=_COMPARE_S)
                else:
                    raise errors.NoQuorum("there is no leader now: see `aspen status` for the cause")
            except errors.NoQuorum, errors.NotLeader, errors.PeerUnreachable:
                failures += 1
                index = 0
                if failures == _ATTEMPTS:
                    raise
                await trio.sleep(_POLL_S)
                continue
            match answer:
                case {"index": int(index), "verdict": bytes(packed)}:
                    return unpack(packed)
                case {"index": int(index)}:
                    await waits(index)
                case _:
                    raise errors.ProtocolError(f"node {leader} sent a malformed comparison result")

    # --- verdicts in the log ---

    def _observe(self, revision: int, events: Sequence[Event], origin: object) -> None:
        for event in events:
            if event.key == ROW_KEY:
                self._read_row()
                self._next_at = max(self._next_at, trio.current_time() + self._again_s)
                self._compare_own_digest()

    def _read_row(self) -> None:
        try:
            record = self._store.get(ROW_KEY)
        except Corrupt:
            return  # the read has reported the damage, and the node must start in order to repair it
        if record is not None:
            try:
                self.latest = unpack(record.value)
            except (ValueError, KeyError, TypeError) as error:
                logger.info("a comparison of states that this release does not understand: %r", error)

    def _replaced(self) -> None:
        self._checkpoints.forget()
        self._bad = None
        self._read_row()
        verdict = self.latest
        if verdict is not None and self._store.node_id in (*verdict.differing, *verdict.quarantined):
            self._recovered.set()

    def _compare_own_digest(self) -> None:
        """Quarantines this node if its digest differs from the one that the latest comparison calls right.

        It does nothing until both that comparison and the own digest for its entry are there.
        """
        verdict = self.latest
        own_digest = self._checkpoints.find(verdict.index) if verdict is not None else None
        if verdict is None or not isinstance(own_digest, CheckpointDigest):
            return
        right = verdict.digest
        if not right and own_digest.digest == UNREADABLE:
            # No majority, but checksums prove this node's state bad. All readable states must agree.
            readable = set(verdict.told.values()) - {UNREADABLE}
            right = readable.pop() if len(readable) == 1 else b""
        if right and own_digest.digest != right:
            sources = tuple(node for node, digest in verdict.told.items() if digest == right)
            self._bad = StateQuarantine(verdict.index, right, own_digest.digest, sources)
            self._found.set()


async def _waits(_: int) -> None:
    """Ignores the progress of `compare`."""
