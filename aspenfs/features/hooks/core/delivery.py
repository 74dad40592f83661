"""Records an attempt to deliver an event: cursor, counters, history and dead letters change in one
transaction.

The transaction succeeds only if the hook's owner row is unchanged since the attempt began. So a node that has
lost a hook records nothing.
"""

import json
from dataclasses import dataclass, replace
from typing import Any, Final

import msgpack

from aspenfs import errors
from aspenfs.features.events.core import journal_reader
from aspenfs.features.events.core.envelope import GAP, StreamEvent, StreamPosition, from_envelope
from aspenfs.features.hooks.core import rows
from aspenfs.features.hooks.core.declaration import RetryPolicy
from aspenfs.features.hooks.core.registry import HookRegistry
from aspenfs.features.hooks.core.rows import DEAD, HISTORY, OWNER, PROGRESS, HookProgress
from aspenfs.limits import KIB
from aspenfs.state_machine.types import EQUAL, Operation, compare_mod_revision, delete, put

OUTPUT_BYTES_MAX: Final = 4 * KIB  # of an attempt
_ERROR_CHARS_MAX: Final = 400


@dataclass(frozen=True, slots=True)
class HookDelivery:
    """One attempt to deliver an event to a hook's handler.

    `series` identifies a run of deliveries whose positions only rise, which lets a receiver drop duplicates.
    A replay begins a new series, and so does each redriven letter.
    """

    hook: str
    event: StreamEvent
    attempt: int  # for this event, from 1
    number: int  # among all attempts of the hook
    series: str
    letter: int = 0  # the number of the dead letter that is redriven
    first_series: str = ""  # of a redriven letter: the series in which its event was first tried

    @property
    def body(self) -> bytes:
        return json.dumps(self.event.envelope()).encode()

    @property
    def identity(self) -> str:
        """A text that is the same for all attempts at this event, also after a redrive, but not a replay."""
        return f"{self.event.source} {self.first_series or self.series} {self.event.id}"


@dataclass(frozen=True, slots=True)
class DeliveryOutcome:
    error: str = ""  # "": delivered
    output: bytes = b""
    is_final: bool = False  # another attempt would fail too
    retry_after_s: float = 0.0
    pauses: bool = False  # the receiver wants no more events; this one waits too
    is_away: bool = False  # the receiver takes no event now, so the failure says nothing about this one


class DeliveryRecorder:
    """Records the delivery attempts of one hook, on the node that owns it.

    `token` is the revision of the owner row. Methods raise Stale once that row has changed.
    """

    def __init__(self, registry: HookRegistry, name: str, token: int, retry: RetryPolicy, node: str) -> None:
        self._registry = registry
        self._store = registry.store
        self._name = name
        self._token = token
        self._retry = retry
        self._node = node
        self._fence = compare_mod_revision(rows.key(OWNER, name), EQUAL, token)

    def delivery(self, event: StreamEvent, letter: int = 0) -> HookDelivery:
        """Returns the next attempt for an event, or for the dead letter with the number `letter`."""
        progress = self._progress()
        created_revision = self._registry.row(PROGRESS, self._name).create_revision
        series = f"{created_revision}.{progress.replays}"
        first_series = ""
        if row := self._store.get(rows.numbered(DEAD, self._name, letter)):
            # A letter of release 0.9.0 lacks the field. Unless there was a replay, it is of this series.
            first_series = msgpack.unpackb(row.value).get("series", f"{series}.0")
        attempt = progress.failures + 1 if progress.failing == event.id else 1
        number = progress.attempts + 1
        return HookDelivery(self._name, event, attempt, number, f"{series}.{letter}", letter, first_series)

    def redriven(self) -> HookDelivery | None:
        if letter := self._registry.due_letter(self._name):
            return self.delivery(from_envelope(json.loads(letter["event"])), letter["number"])
        return None

    def cursor(self) -> StreamPosition:
        self._progress()  # raises if this node has lost the hook
        cursor = self._registry.stream.cursor(rows.follower(self._name))
        assert cursor is not None, "it is removed with the owner's row"
        return cursor

    async def skip_to(self, position: StreamPosition) -> None:
        await self._registry.stream.acknowledge(rows.follower(self._name), position, [self._fence])

    async def record(
        self, delivery: HookDelivery, outcome: DeliveryOutcome, time_ns: int, took_ms: int
    ) -> bool:
        """Records an attempt. Returns whether the event is settled: delivered, or made a dead letter.

        After an error of the store it may be called again; the attempt is recorded only once.
        """
        key = rows.key(PROGRESS, self._name)
        # It repeats until the stored progress has this attempt, since a transaction's compares may fail.
        while (before := self._progress()).attempts < delivery.number:
            same = [self._fence, rows.unchanged(key, self._store.get(key))]
            after, writes = self._effects(before, delivery, outcome, time_ns, took_ms)
            writes.append(put(key, after.encode()))
            if after.failing or delivery.letter:  # the cursor stays
                await self._store.txn(same, writes)
            else:
                cursor = delivery.event.following
                await self._registry.stream.acknowledge(rows.follower(self._name), cursor, same, writes)
        return not before.failing

    def _progress(self) -> HookProgress:
        owner = self._store.get(rows.key(OWNER, self._name))
        if owner is None or owner.mod_revision != self._token:
            raise errors.Stale(f"the hook {self._name} has changed, or another node runs it")
        return self._registry.progress(self._name)

    def _waits(self, delivery: HookDelivery, outcome: DeliveryOutcome) -> bool:
        """Whether a failure uses up no attempt, because the hook waits for its receiver.

        The wait ends when the journal drops the hook's events, or else one event that crashes the receiver
        would cost all later ones. A gap, which stands for dropped events, goes on waiting.
        """
        if not (self._retry.waits_for_receiver and outcome.is_away) or outcome.is_final:
            return False
        return delivery.event.type == GAP or self.cursor().revision >= journal_reader.oldest(self._store)

    def _effects(
        self,
        before: HookProgress,
        delivery: HookDelivery,
        outcome: DeliveryOutcome,
        time_ns: int,
        took_ms: int,
    ) -> tuple[HookProgress, list[Operation]]:
        """Returns the progress after an attempt, and the writes to the history and the dead letters."""
        name = self._name
        event = delivery.event
        number = delivery.number
        error = one_line(outcome.error)
        letter = rows.numbered(DEAD, name, delivery.letter)
        other_letters = before.dead - (self._store.get(letter) is not None)
        is_last_attempt = outcome.is_final or delivery.attempt >= self._retry.attempts
        waits = self._waits(delivery, outcome)
        gives_up = is_last_attempt and not waits and other_letters < rows.DEAD_MAX
        if not error:
            result = "delivered"
        elif gives_up and not outcome.pauses:
            result = "dead"
        else:
            result = "failed"
        entry: dict[str, Any] = {
            "number": number,
            "time_ns": time_ns,
            "node": self._node,
            "id": event.id,
            "type": event.type,
            "subject": one_line(event.subject),
            "revision": event.revision,
            "attempt": delivery.attempt,
            "result": result,
            "took_ms": took_ms,
            "error": error,
            "output": outcome.output[-OUTPUT_BYTES_MAX:],
        }
        writes = [put(rows.numbered(HISTORY, name, number), msgpack.packb(entry))]
        if number > rows.HISTORY_MAX:
            writes.append(delete(rows.numbered(HISTORY, name, number - rows.HISTORY_MAX)))
        after = replace(
            before,
            delivered=before.delivered + (not error),
            failed=before.failed + bool(error),
            busy_ms=before.busy_ms + took_ms,
            error=error,
            is_waiting=waits,
        )
        if not error:
            after = replace(after, delivered_revision=max(before.delivered_revision, event.revision))
        if outcome.pauses:
            after = replace(after, paused=True, is_refused=True)
        if result == "failed":
            failures = delivery.attempt - 1 if waits else delivery.attempt
            return replace(after, failing=event.id, failures=failures), writes
        if delivery.letter:
            writes.append(delete(letter))
        if error:
            dead_letter = entry | {"event": delivery.body, "series": delivery.first_series or delivery.series}
            writes.append(put(rows.numbered(DEAD, name, number), msgpack.packb(dead_letter)))
        if event.type == GAP and not delivery.letter:
            after = replace(after, gaps=before.gaps + 1, last_gap_ns=time_ns)
        return replace(after, failing="", failures=0, dead=other_letters + bool(error)), writes


def one_line(text: str) -> str:
    """Truncates untrusted text and escapes its unprintable characters, for a log or a terminal."""
    return "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text[:_ERROR_CHARS_MAX])
