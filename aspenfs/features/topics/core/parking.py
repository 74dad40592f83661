"""Moves the waiting jobs of a competing group between its row and rows of their own (`job_rows.py`).

A transaction has few operations, and one request may concern a thousand jobs. So a request changes only the
group's row, which is always right, and lists the places whose rows no longer count as *unsettled*. `settle`
ends the request, and brings as many rows up to date as fit. The leader's maintenance does the rest.

A key has its turn with a pending job if it has one, and otherwise with the first of its parked jobs, which
then has a DUE row. Whatever changes the jobs of a key ends in `_give_turn`, which restores that.
"""

from collections.abc import Iterator, Sequence

from aspenfs.features.topics.core import queue_retention, rows
from aspenfs.features.topics.core.group import NEVER, ConsumerGroup, PendingMessage, Place, Receipt
from aspenfs.features.topics.core.job_rows import JobRows
from aspenfs.features.topics.core.model import PENDING_MAX
from aspenfs.features.topics.core.pending_txn import PendingTxn


class Parking:
    """The parked jobs of one group, during one request. It implements `ParkedJobs`."""

    def __init__(self, txn: PendingTxn, group: ConsumerGroup, spans: Sequence[rows.MessageSpan]) -> None:
        self._txn = txn
        self._group = group
        self._spans = spans
        self.rows = JobRows(txn, spans[0].topic_id, group)
        self._has_due_changed = False  # since `ConsumerGroup.next_due_ms` was computed

    # --- out of the group's row ---

    def has_key(self, key: int) -> bool:
        return self.rows.first_of_key(key) is not None

    def may_park(self) -> bool:
        return self._txn.may_park

    def has_room(self) -> bool:
        return self._txn.has_room()

    def park(self, place: Place) -> None:
        group = self._group
        if place in group.unsettled:
            self._settle_place(place)  # otherwise it would delete the new rows later
        job = group.pending.pop(place)
        if job.key and not job.deliveries and group.is_queue and self._txn.knows_job_times:
            job = self._pass_on_delay(place, job)
        # A job without a delay is due from now on, and so after those that have waited longer.
        job = job._replace(due_ms=job.due_ms or self._txn.now_ms)
        number, offset = place
        lane = group.lanes[number]
        lane.parked_from = min(lane.parked_from, offset) if lane.parked else offset
        lane.parked += 1
        group.parked += 1
        group.parked_failing += job.has_failed
        self._txn.set(self.rows.key(rows.JOB, place), rows.pack(*rows.job_fields(job)))
        if group.is_queue and job.has_failed:
            self._txn.set(self.rows.index_key(rows.FAILED, job.failed_ms, place), b"")
        if job.key:
            self._txn.set(self.rows.index_key(rows.CHAIN, job.key, place), b"")
            self._give_turn(job.key)
        else:
            self._make_due(place, job)

    def _pass_on_delay(self, place: Place, job: PendingMessage) -> PendingMessage:
        """Notes a new job's delay for the later jobs of its key. Returns it with that of the earlier ones.

        A job keeps this time, because the delayed job has finished when the job's age begins to matter.
        """
        last = self.rows.last_delay(job.key)
        if job.due_ms > max(self._txn.now_ms, last.end_ms if last else 0):
            self._txn.set(self.rows.held_key(job.key), rows.pack(job.due_ms, place))
            return job
        return job._replace(held_ms=job.held_ms or self.rows.held_ms(job.key, place)) if last else job

    def end_delay(self, place: Place) -> None:
        """Makes a waiting job due, whether it is pending or parked. It stays behind its key."""
        is_parked = place not in self._group.pending
        if is_parked:
            self.fetch(place)
        self._group.pending[place] = self._group.pending[place]._replace(due_ms=0)
        if is_parked:
            self.park(place)

    def _give_turn(self, key: int) -> None:
        """Lets the first parked job of a key become due, unless a pending job has that key."""
        if any(message.key == key for message in self._group.pending.values()):
            return
        place = self.rows.first_of_key(key)
        # If the first is unsettled, this is called again when its rows are deleted.
        if place is not None and (job := self.rows.parked(place)):
            self._make_due(place, job)

    def _make_due(self, place: Place, job: PendingMessage) -> None:
        self._txn.set(self.rows.index_key(rows.DUE, job.due_ms, place), b"")
        self._has_due_changed = True

    # --- back into the group's row ---

    def find(self, place: Place) -> PendingMessage | None:
        """Returns the parked job at a place, unless a seek or retention has ended it."""
        return None if self._has_ended(place) else self.rows.parked(place)

    def _floors(self) -> Sequence[int]:
        return self._group.floors([span.first for span in self._spans])

    def _has_ended(self, place: Place) -> bool:
        lane, offset = place
        is_removed = offset < self._spans[lane].first and offset < self._floors()[lane]
        return is_removed or self.rows.is_void(place)

    def fetch(self, place: Place) -> None:
        """Makes a parked job pending. If it is behind its key, it must leave again in this request."""
        job = self._take(place)
        self._group.pending[place] = job if job.due_ms > self._txn.now_ms else job._replace(due_ms=0)

    def fetch_due(self) -> Iterator[Place]:
        for due_ms, place in self.rows.by_time(rows.DUE):
            if due_ms > self._txn.now_ms or not self._group.has_room():
                return
            if self._has_ended(place):
                self._remove(place)
            else:
                self.fetch(place)
                yield place

    def fetch_for_late_verdict(self, receipt: Receipt) -> None:
        """Fetches a job that was parked after its ack deadline, if the receipt is that of its last run."""
        group = self._group
        place = receipt.lane, receipt.offset
        # Beyond this bound the verdict is refused, and the job runs again, as after any timeout.
        has_room = max(len(group.pending), len(group.unsettled)) < 2 * PENDING_MAX
        job = self.find(place) if has_room else None
        if job is not None and receipt.token and job.last_token == receipt.token:
            self.fetch(place)

    def _take(self, place: Place) -> PendingMessage:
        """Ends the parking of a job in the group's row, and leaves its own rows to `settle`."""
        group = self._group
        job = self.rows.parked(place)
        if job is None:
            raise rows.damaged(f"the parked job at offset {place[1]} of lane {place[0]} is missing")
        number, offset = place
        lane = group.lanes[number]
        group.unsettled[place] = job.key
        lane.parked -= 1
        group.parked -= 1
        group.parked_failing -= job.has_failed
        if offset == lane.parked_from:
            lane.parked_from = next(self.rows.parked_offsets(number, offset + 1), 0)
        self._has_due_changed = True
        return job

    def _remove(self, place: Place) -> None:
        """Removes a parked job that a seek or retention has ended."""
        self._take(place)
        lane, offset = place
        if not self.rows.is_void(place):
            self._group.skipped += 1
        elif self._group.is_queue:
            self._group.note_finished(lane, offset, offset + 1)

    # --- the end of a request ---

    def settle(self) -> None:
        """Deletes outdated rows and parks waiting jobs, as far as the transaction has room."""
        group = self._group
        txn = self._txn
        while group.unsettled and txn.has_room():
            self._settle_place(next(iter(group.unsettled)))
        self._remove_ended()
        if txn.may_park:
            for place in reversed(group.to_park()):  # backwards, so a key's pending jobs precede its parked
                if not txn.has_room():
                    break
                self.park(place)
        if self._has_due_changed:
            due_ms, _ = next(self.rows.by_time(rows.DUE), (NEVER, None))
            group.next_due_ms = due_ms if due_ms > txn.now_ms else 0
            self._has_due_changed = False
        if group.finished:
            queue_retention.record_finished(txn, group, self._spans)

    def has_work_left(self) -> bool:
        """Whether a further `settle` would change something."""
        firsts = [span.first for span in self._spans]
        return self._group.has_rows_to_delete(firsts) or (self.may_park() and bool(self._group.to_park()))

    def _settle_place(self, place: Place) -> None:
        group = self._group
        txn = self._txn
        key = group.unsettled.pop(place)
        if (job := self.rows.stored(place)) is not None:
            txn.set(self.rows.key(rows.JOB, place), None)
            txn.set(self.rows.index_key(rows.DUE, job.due_ms, place), None)
            if key:
                txn.set(self.rows.index_key(rows.CHAIN, key, place), None)
                if self.rows.last_delay(key) == (job.due_ms, place):
                    txn.set(self.rows.held_key(key), None)
            if group.is_queue and job.has_failed:
                txn.set(self.rows.index_key(rows.FAILED, job.failed_ms, place), None)
        if place not in group.pending and (copy := self.rows.copy(place)):
            txn.set(self.rows.key(rows.COPY, place), None)
            group.copies -= 1
            group.copied_bytes -= copy.size
            if copy.upload:
                txn.reference_upload(copy.upload, -1)
        if key and group.parked:
            self._give_turn(key)

    def _remove_ended(self) -> None:
        """Removes the parked jobs that a seek or retention has ended."""
        for number, (lane, floor) in enumerate(zip(self._group.lanes, self._floors(), strict=True)):
            if lane.void_end and self._remove_range(number, lane.void_from, lane.void_end):
                lane.void_from = 0
                lane.void_end = 0
            if lane.parked and lane.parked_from < floor:
                self._remove_range(number, lane.parked_from, floor)

    def _remove_range(self, lane: int, first: int, end: int) -> bool:
        """Removes the parked jobs of a lane in [first, end). Returns whether all of them are gone."""
        first = max(first, self._group.lanes[lane].parked_from)
        for offset in self.rows.parked_offsets(lane, first, end):
            if not self._txn.has_room():
                return False
            self._remove((lane, offset))
            self._settle_place((lane, offset))
        return True
