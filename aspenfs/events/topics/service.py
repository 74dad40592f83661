"""Topics: all that can be done with topics and groups, on any node.

Belongs here: checking arguments, large payloads, waiting for messages. A change is committed when its call
returns. Not here: who may call (`Settings.allows`, for the view), what a request does (`requests.py`).
"""

import re
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import suppress
from typing import Any, Final

from aspenfs import errors
from aspenfs.events.topics import model, rows
from aspenfs.events.topics.catalog import Catalog, page
from aspenfs.events.topics.courier import Courier
from aspenfs.events.topics.group import Group, Receipt
from aspenfs.events.topics.model import Delivery, GroupSettings, Message, Settings, Stored, check_number
from aspenfs.events.topics.ports import Chunks, Done, Host
from aspenfs.events.topics.sequencer import Sequencer
from aspenfs.events.topics.waiting import Waiting
from aspenfs.events.topics.waitlist import Waiter
from aspenfs.kv.store import Store
from aspenfs.kv.types import EQUAL, compare_mod_revision, put
from aspenfs.limits import CHUNK_BYTES_MAX
from aspenfs.seams import Clock, Entropy

LEVEL: Final = 2  # release 0.1.0 has no sequencer, and does not know that these rows name chunks
_UPLOAD_MS: Final = 3_600_000  # an upload that no message names is kept for so long
_PRODUCER_BYTES_MAX: Final = 256
_ID: Final = re.compile("([0-9]{1,3})-([0-9]{1,18})-([0-9]{1,18})")


class Topics(Catalog):
    def __init__(self, store: Store, chunks: Chunks, clock: Clock, entropy: Entropy, host: Host) -> None:
        super().__init__(store, host)
        self._chunks, self._clock, self._entropy = chunks, clock, entropy
        self.sequencer = Sequencer(store, chunks, clock, host)
        self.courier = Courier(store.node_id, self.sequencer, clock, entropy, host)
        self._consumers = Waiting(self, self.courier, self.sequencer.waitlist, clock)

    async def _require(self, topic: str) -> None:
        """NotFound, without a write: a cluster without topics gets no row of theirs."""
        if self.store.get(rows.topic_key(topic)) is None:
            await self.store.barrier()
            self.topic(topic)

    async def _ask(self, request: str, topic: str, *arguments: Any, size: int = 0) -> Any:
        await self._require(topic)
        return await self.courier.ask(request, topic, *arguments, size=size)

    async def _ask_group(self, request: str, topic: str, group: str, *arguments: Any, size: int = 0) -> Any:
        model.check_name("group", group)
        return await self._ask(request, topic, group, *arguments, size=size)

    # --- topics and groups; local reads see these changes when the call returns ---

    async def create(self, topic: str, partitions: int = 1, **settings: Any) -> None:
        model.check_name("topic", topic)
        if topic.endswith(model.DEAD_SUFFIX):
            raise errors.InvalidArgument(
                f"names that end in {model.DEAD_SUFFIX} are for dead letters: use another"
            )
        check_number("partitions", partitions, 1, model.PARTITIONS_MAX)
        model.check_settings(settings, Settings._fields)
        await self.store.require_level(LEVEL)
        await self.courier.ask("create", topic, partitions, settings)
        await self.store.barrier()

    async def configure(self, topic: str, **settings: Any) -> None:
        model.check_settings(settings, Settings._fields)
        await self._ask("configure", topic, settings)
        await self.store.barrier()

    async def delete(self, topic: str) -> None:
        """With its messages and groups. Their dead-letter topics stay."""
        await self._ask("delete", topic)
        await self.store.barrier()

    async def create_group(self, topic: str, group: str, from_end: bool = False, **settings: Any) -> None:
        model.check_group_name(topic, group)
        model.check_settings(settings, GroupSettings._fields)
        await self._ask("create_group", topic, group, bool(from_end), settings)
        await self.store.barrier()

    async def configure_group(self, topic: str, group: str, **settings: Any) -> None:
        model.check_settings(settings, GroupSettings._fields)
        await self._ask_group("configure_group", topic, group, settings)
        await self.store.barrier()

    async def delete_group(self, topic: str, group: str) -> None:
        await self._ask_group("delete_group", topic, group)
        await self.store.barrier()

    async def seek(self, topic: str, group: str, to: int | str, partition: int | None = None) -> Any:
        """Moves a group to an offset, START or END, in one partition or in all. Running deliveries end.

        Returns {partition, from, to} for each partition that was moved.
        """
        if to not in (model.START, model.END):
            check_number(f"a position other than {model.START} and {model.END}", to)
        if partition is not None:
            check_number("partition", partition)
        moves = await self._ask_group("seek", topic, group, to, partition)
        await self.store.barrier()
        return [dict(zip(("partition", "from", "to"), move, strict=True)) for move in moves]

    # --- publishing ---

    async def publish(
        self, topic: str, messages: Sequence[Message], producer: bytes = b"", sequence: int = 0
    ) -> Sequence[tuple[int, int] | None]:
        """Appends all messages or none; (partition, offset) of each. `model.batches` splits longer lists.

        The messages of a `producer` are numbered from `sequence`. One whose number is not above the
        producer's last is not appended again. It gets its first place if it was in the last batch, else None.
        """
        return (await self.publish_counted(topic, messages, producer, sequence))[0]

    async def publish_counted(
        self, topic: str, messages: Sequence[Message], producer: bytes, sequence: int
    ) -> tuple[Sequence[tuple[int, int] | None], int]:
        """As `publish`, and how many of the first messages were repetitions."""
        size = _check_batch(messages, producer, sequence)
        if size > model.INLINE_BYTES_MAX:
            messages = [await self._by_chunk(topic, message) for message in messages]
        places, repeated = await self._ask("publish", topic, messages, producer, sequence, size=size)
        return places, repeated

    def start_publish(
        self, done: Done, topic: str, messages: Sequence[Message], producer: bytes = b"", sequence: int = 0
    ) -> bool:
        """`publish_counted` without a task. False, and no effect, if it may need an upload or a barrier."""
        size = _check_batch(messages, producer, sequence)
        if size > model.INLINE_BYTES_MAX or self.store.get(rows.topic_key(topic)) is None:
            return False
        self.courier.post(("publish", topic, messages, producer, sequence), size, done)
        return True

    async def _by_chunk(self, topic: str, message: Message) -> Message:
        if len(message.payload) <= model.INLINE_BYTES_MAX:
            return message
        upload = b""
        for offset in range(0, len(message.payload), CHUNK_BYTES_MAX):
            upload = await self.upload(
                topic, message.payload[offset : offset + CHUNK_BYTES_MAX], upload, offset
            )
        return message._replace(payload=b"", upload=upload)

    async def upload(self, topic: str, data: bytes, upload: bytes = b"", offset: int = 0) -> bytes:
        """Stores the next MiB of a payload, or its end; the id for the next part and for `Message.upload`."""
        check_number("offset", offset)
        if type(data) is not bytes or not 0 < len(data) <= CHUNK_BYTES_MAX or offset % CHUNK_BYTES_MAX:
            raise errors.InvalidArgument(f"each part of an upload but the last has {CHUNK_BYTES_MAX} bytes")
        if type(upload) is not bytes or len(upload) != (16 if offset else 0):
            raise errors.InvalidArgument("each part of an upload but the first names the id of the upload")
        if offset + len(data) > model.PAYLOAD_BYTES_MAX:
            raise model.too_large()
        await self._require(topic)
        upload = upload or self._entropy.random_bytes(16)
        key, digest = rows.UPLOAD + upload, self._chunks.put(data)
        head = rows.UPLOAD_HEAD.pack(0, offset + len(data))
        try:
            while True:
                await self.store.barrier()
                row = self.store.get(key)
                value = row.value if row else rows.UPLOAD_HEAD.pack(0, 0)
                if value.startswith(head) and value.endswith(digest):
                    await self.store.committed(self.store.revision)
                    return upload
                if rows.UPLOAD_HEAD.unpack_from(value) != (0, offset):
                    raise errors.NotFound("no upload ends at that offset: publish the message again")
                same = compare_mod_revision(key, EQUAL, row.mod_revision if row else 0)
                mark = put(rows.UNUSED + upload, rows.pack(self.sequencer.time.now_ms() + _UPLOAD_MS))
                await self._chunks.txn(
                    [same], [put(key, head + value[len(head) :] + digest), mark], {digest: 1}
                )
        finally:
            self._chunks.release([digest])

    async def parts(self, upload: bytes) -> AsyncIterator[bytes]:
        """A large payload, chunk by chunk. NotFound: retention has removed it."""
        row = self.store.get(rows.UPLOAD + upload)
        if row is None:
            raise errors.NotFound("the message was removed while it was read")
        _, size = rows.UPLOAD_HEAD.unpack_from(row.value)
        for index, digest in enumerate(rows.digests(row.value)):
            yield await self._chunks.read(digest, 0, min(CHUNK_BYTES_MAX, size - index * CHUNK_BYTES_MAX))

    async def payload(self, message: Stored) -> bytes:
        return (
            b"".join([part async for part in self.parts(message.upload)])
            if message.upload
            else message.inline
        )

    # --- consuming ---

    async def join(self, topic: str, group: str, name: str) -> int:
        """Makes a member of a partitioned group; its number, for `receive`, `heartbeat` and `leave`."""
        model.check_name("member", name)
        return int(await self._ask_group("join", topic, group, name))

    async def heartbeat(self, topic: str, group: str, member: int) -> int:
        """Renews the member's session; the group's generation. Stale: the member is fenced."""
        check_number("member", member)
        return int(await self._ask_group("heartbeat", topic, group, member))

    async def leave(self, topic: str, group: str, member: int) -> None:
        check_number("member", member)
        await self._ask_group("leave", topic, group, member)

    async def receive(
        self, topic: str, group: str, limit: int = 1, wait_s: float = 0, member: int = 0
    ) -> list[Delivery]:
        """Up to `limit` messages, fewer if they are large; none if there are none within `wait_s`.

        By calling, the `member` of a partitioned group declares that it works on no message: it gets the
        unacknowledged ones again, and gives up the partitions that were assigned to others. Stale: fenced.
        """
        check_number("limit", limit, 1, model.BATCH_MESSAGES_MAX)
        check_number("member", member)
        deadline_ns = self._clock.monotonic_ns() + int(wait_s * 1e9)
        await self.store.barrier()
        with self._consumers.call():
            found = None
            while found is None:
                if self.group(topic, group)[0].is_partitioned:
                    found = await self._receive_owned(topic, group, limit, member, deadline_ns)
                else:
                    found = await self._receive_leased(topic, group, limit, deadline_ns)
            return found

    async def _wait(self, topic: str, group: str, deadline_ns: int) -> bool:
        """Waits for a change of the topic or group; False at once if the deadline has passed."""
        left_ns = deadline_ns - self._clock.monotonic_ns()
        if left_ns > 0:
            await self.changed(topic, left_ns / 1e9, group)
        return left_ns > 0

    async def _receive_owned(
        self, topic: str, group: str, limit: int, member: int, deadline_ns: int
    ) -> list[Delivery] | None:
        """One attempt on a partitioned group. None: try again."""
        if not member:
            raise errors.InvalidArgument(
                f"group {group} is partitioned: join it, as `aspen topic consume` does"
            )
        state, lanes = self.group(topic, group)
        state.member(member)
        if state.owed(member):
            await self._ask("release", topic, group, member)
            await self.store.barrier()
            return None
        if found := self._owned(state, lanes, member, limit):
            # A node alone shows messages before they are durable.
            await self.store.committed(self.store.revision)
            self._hold(topic, group, member, found)
            return found
        return None if await self._wait(topic, group, deadline_ns) else []

    def _hold(self, topic: str, group: str, member: int, found: Sequence[Delivery]) -> None:
        """Records what a member has received, so that its death counts as a failure of those messages.

        The member does not wait for this commit, which precedes that of its verdict. If the request fails,
        one delivery is not counted.
        """
        lasts = {one.id.partition("-")[0]: one.id for one in found}
        request = "hold", topic, group, member, list(map(_receipt, lasts.values()))
        with suppress(errors.Overloaded):
            self.courier.post(request, 24 * len(lasts), lambda _: None)

    def _owned(self, state: Group, spans: Sequence[rows.Span], member: int, limit: int) -> list[Delivery]:
        """From the lanes with the oldest messages first, so that none starves.

        A message that has failed comes alone, so that it and no other is blamed if the member dies.
        """
        heads = [
            (head.log_ms, head.offset, index)
            for index, lane in enumerate(state.lanes)
            if lane.owner == member and not lane.due_ms
            for head in page(rows.messages(self.store, spans[index], lane.next), 1)
        ]
        found: list[Delivery] = []
        size = 0
        for _, offset, index in sorted(heads)[:limit]:
            lane = state.lanes[index]
            if lane.failures and found:
                break
            for message in page(rows.messages(self.store, spans[index], offset), limit - len(found)):
                failures = lane.failures if message.offset == lane.next else 0
                found.append(_delivery(Receipt(index, message.offset, lane.token), failures + 1, message))
                size += model.weight(message)
                if failures or size > model.BATCH_BYTES_MAX:
                    return found
        return found

    async def _receive_leased(
        self, topic: str, group: str, limit: int, deadline_ns: int
    ) -> list[Delivery] | None:
        """One attempt on a competing group. None: try again."""
        waiter = Waiter(int.from_bytes(self._entropy.random_bytes(8), "big") or 1, topic, group, limit)
        try:
            found = await self._await_leases(waiter, deadline_ns)
            if found:
                # A node alone shows leases before they are durable.
                await self.store.committed(self.store.revision)
        except BaseException:
            self._consumers.abandon(waiter)
            raise
        self._consumers.finish(waiter, is_served=bool(found))
        return found

    async def _await_leases(self, waiter: Waiter, deadline_ns: int) -> list[Delivery] | None:
        """None if the group was replaced by a partitioned one, or retention removed the leased messages."""
        _, topic, group, limit = waiter
        while True:
            state, lanes = self.group(topic, group)
            if state.is_partitioned:
                return None
            if leased := state.leased_to(waiter.id):
                return self._read_leased(leased, lanes) or None
            if state.can_lease([lane.end for lane in lanes]):
                await self._ask("lease", topic, group, limit, waiter.id)
                if not self.group(topic, group)[0].leased_to(waiter.id):
                    await self.store.barrier()
                if self.group(topic, group)[0] != state:
                    continue
            self._consumers.enlist(waiter, deadline_ns)
            if not await self._wait(topic, group, deadline_ns):
                return []

    def _read_leased(
        self, leased: Sequence[tuple[Receipt, int]], spans: Sequence[rows.Span]
    ) -> list[Delivery]:
        found = []
        readers: dict[tuple[int, int], Iterator[Stored]] = {}  # by the place that each reads next
        for receipt, attempt in leased:
            lane, offset, _ = receipt
            if offset >= spans[lane].first:
                reader = readers.pop((lane, offset), None) or rows.messages(self.store, spans[lane], offset)
                if (message := next(reader, None)) is None:
                    raise rows.damaged(f"offset {offset} of partition {spans[lane].partition} is missing")
                found.append(_delivery(receipt, attempt, message))
                readers[lane, offset + 1] = reader
        return found

    async def ack(self, topic: str, group: str, ids: Sequence[str]) -> list[str]:
        """The messages are done. Returns the ids that were refused: too late, fenced, or decided already."""
        return await self._decide(topic, group, "ack", ids, 0)

    async def nack(self, topic: str, group: str, ids: Sequence[str], delay_ms: int = 0) -> list[str]:
        """The messages come again after the delay, or become dead letters. Returns the refused ids."""
        check_number("delay_ms", delay_ms, 0, model.DELAY_MS_MAX)
        return await self._decide(topic, group, "nack", ids, delay_ms)

    async def extend(self, topic: str, group: str, ids: Sequence[str]) -> list[str]:
        """Their timeout begins anew. Returns the refused ids."""
        return await self._decide(topic, group, "extend", ids, 0)

    async def _decide(
        self, topic: str, group: str, verdict: str, ids: Sequence[str], delay_ms: int
    ) -> list[str]:
        if not isinstance(ids, list | tuple) or len(ids) > model.BATCH_MESSAGES_MAX:
            raise errors.InvalidArgument(f"ids is a list of at most {model.BATCH_MESSAGES_MAX}")
        receipts = list(map(_receipt, ids))
        taken = await self._ask_group("decide", topic, group, verdict, receipts, delay_ms, size=24 * len(ids))
        return [one for one, is_taken in zip(ids, taken, strict=True) if not is_taken]

    async def report_gap(self, topic: str, group: str) -> int:
        """Returns `gap`, which the caller must pass on to its consumer: no other caller gets it."""
        if self.gap(topic, group):
            with suppress(errors.NotSupported):  # by a leader with release 0.2.0; a later one reports the gap
                count = int(await self._ask_group("report_gap", topic, group))
                await self.store.barrier()
                return count
        return 0

    async def redrive(self, topic: str, group: str) -> int:
        """Delivers the group's dead letters to it again, and to no other group; their number."""
        return int(await self._ask_group("redrive", topic, group))


def _check_batch(messages: Sequence[Message], producer: bytes, sequence: int) -> int:
    """The weight of a batch that is valid."""
    check_number("sequence", sequence, 0, 1 << 63)
    if type(producer) is not bytes or len(producer) > _PRODUCER_BYTES_MAX:
        raise errors.InvalidArgument(f"the name of a producer is up to {_PRODUCER_BYTES_MAX} bytes")
    for message in messages:
        model.check_message(message)
    size = sum(map(model.weight, messages))
    if len(messages) > model.BATCH_MESSAGES_MAX or size > model.BATCH_BYTES_MAX:
        raise errors.TooLarge(
            f"a batch has at most {model.BATCH_MESSAGES_MAX} messages "
            f"and {model.BATCH_BYTES_MAX} bytes: split it"
        )
    return size


def _delivery(receipt: Receipt, attempt: int, message: Stored) -> Delivery:
    return Delivery("-".join(map(str, receipt)), attempt, message, receipt.token)


def _receipt(text: object) -> Receipt:
    found = _ID.fullmatch(text) if isinstance(text, str) else None
    if found is None:
        raise errors.InvalidArgument(f"{text!r:.60} is not the id of a delivery, which looks like 0-17-42")
    return Receipt(*map(int, found.groups()))
