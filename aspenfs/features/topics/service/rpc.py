"""The methods `topic.*` of the control socket.

Most call the method of `Topics` with the same parameters, which checks their values. This module checks the
names of parameters, and converts messages to and from their wire form.

All methods but `topic.list` and `topic.download` take `topic`. A publish may still take effect after it is
cancelled or its connection ends. A larger publish may have to store chunks first. Its connection reads no
further request until it is answered, so publishes keep their order. A `producer`'s numbers may have gaps: a
refused batch gets `Stale` if it is sent again after a later one.

    topic.create, topic.configure
        params  partitions and queue (create only), max_age_ms, max_messages, max_bytes, publishers, consumers
                (lists of `uid:N`, `gid:N`, `all`)
    topic.delete
    topic.show, topic.list, topic.groups
        params  group (optional, for groups)
        answer  what the commands print with `--json`; as items for the last two
    topic.publish
        params  messages: [{payload, key, headers, upload}], producer, sequence, delay_ms (queues only)
        answer  {places: [partition, offset] for each, or nil if another batch had it; repeated: how many
                were skipped}
    topic.upload
        params  data (1 MiB, the last part less), upload, offset
        answer  the upload's id, for a message with an empty payload
    topic.download
        params  upload
        answer  items: the parts
    topic.read
        params  offsets (one or nil for each partition), limit, wait_ms, id (of the topic, optional)
        answer  [{partition, offset, time_ns, key, headers, size, payload, upload}]
    topic.create_group, topic.configure_group
        params  group, timeout_ms, max_deliveries; mode and from_end (create only)
    topic.delete_group, topic.redrive
        params  group; force (delete only)
        answer  nil; the number of messages
    topic.seek
        params  group, to (an offset, `start` or `end`), partition (optional), replay
        answer  [{partition, from, to, repeated (only if a forward move repeats finished messages)}]
    topic.jobs
        params  group, limit (0: all), failing, payload
        answer  items: {job, key, state, attempts, due_in_ms, behind, reason, time_ns, running_ms}, with
                payload and upload if `payload` is set; then {more}
    topic.next_jobs
        params  group
        answer  `NextJobs`
    topic.retry, topic.drop
        params  group, job
    topic.retry_all
        params  group
        answer  the number of failing jobs whose delay it has ended
    topic.report_gap
        params  group
        answer  the number of messages that retention took from the group since the last report
    topic.join
        params  group, name
        answer  the member's number
    topic.heartbeat, topic.leave
        params  group, member
        answer  the generation, or `Stale` if fenced; nil
    topic.receive
        params  group, limit, wait_ms (up to 60,000), member
        answer  items: messages, with id, attempt and token; then {gap} if `topic.report_gap` has one, else
                nil
    topic.ack, topic.nack, topic.extend
        params  group, ids; delay_ms and reason (nack only)
        answer  the ids that were refused
"""

import heapq
import inspect
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from operator import attrgetter
from typing import Any

import trio

from aspenfs import errors
from aspenfs.control.command import Call, Command
from aspenfs.errors import Reason
from aspenfs.features.topics.core import model, rows
from aspenfs.features.topics.core.api import Topics
from aspenfs.features.topics.core.catalog import page
from aspenfs.features.topics.core.group import Place
from aspenfs.features.topics.core.job_list import job_page
from aspenfs.features.topics.core.model import TopicMessage, check_number
from aspenfs.features.topics.core.next_jobs import next_jobs


def _command(
    method: Callable[..., Awaitable[Any]], *, lasting: bool = False, slow: bool = False, audited: bool = False
) -> Command:
    """Wraps `method` as a control command, whose parameters are those of its signature.

    A parameter `call` gets the `Call`, and `**settings` accepts the settings of topics and groups.
    """
    parameters = dict(inspect.signature(method).parameters)
    takes_call = parameters.pop("call", None)
    takes_settings = parameters.pop("settings", None)
    required = {name for name, parameter in parameters.items() if parameter.default is parameter.empty}
    known = set(parameters)
    if takes_settings:
        known.update(model.TopicSettings._fields, model.GroupSettings._fields)

    async def handle(call: Call) -> Any:
        params = call.params
        if missing := required - params.keys():
            raise errors.InvalidArgument(f"missing parameters: {', '.join(sorted(missing))}")
        if unknown := params.keys() - known:
            raise errors.InvalidArgument(f"unknown parameter {unknown.pop()!r:.40}").because(
                Reason.UNKNOWN_FIELD
            )
        if type(params.get("topic", "")) is not str or type(params.get("group", "")) is not str:
            raise errors.InvalidArgument("the names of topics and groups must be strings")
        return await (method(call, **params) if takes_call else method(**params))

    return Command(handle, lasting=lasting, slow=slow, audited=audited)


class _Methods:
    def __init__(self, topics: Topics) -> None:
        self._topics = topics
        self._store = topics.store

    async def all(self, call: Call) -> None:
        await self._store.barrier()
        for description in [self._topics.describe(name) for name in self._topics.names()]:
            await call.item(description)

    async def show(self, topic: str) -> Any:
        await self._store.barrier()
        return self._topics.describe(topic)

    async def groups(self, call: Call, topic: str, group: str | None = None) -> None:
        await self._store.barrier()
        names = [group] if group is not None else self._topics.group_names(topic)
        for description in [self._topics.describe_group(topic, name) for name in names]:
            await call.item(description)

    async def jobs(
        self, call: Call, topic: str, group: str, limit: int = 0, failing: bool = False, payload: bool = False
    ) -> Any:
        check_number("limit", limit)
        await self._store.barrier()
        count = 0
        start: Place | None = 0, 0
        while start is not None:
            now_ms = self._topics.now_ms()
            jobs, start = job_page(
                self._topics,
                topic,
                group,
                start,
                now_ms,
                only_failing=bool(failing),
                with_payloads=bool(payload),
            )
            for job in jobs:
                if limit and count == limit:
                    return {"more": True}
                await call.item(job)
                count += 1
            await trio.lowlevel.checkpoint()
        return {"more": False}

    async def next_jobs(self, topic: str, group: str) -> Any:
        await self._store.barrier()
        return next_jobs(self._topics, topic, group, self._topics.now_ms())

    async def publish(
        self,
        call: Call,
        topic: str,
        messages: Any,
        producer: bytes = b"",
        sequence: int = 0,
        delay_ms: int = 0,
    ) -> Any:
        try:
            batch = [TopicMessage(**fields) for fields in messages]
        except TypeError:
            raise errors.InvalidArgument(
                "messages must be a list of {payload, key, headers, upload}"
            ) from None
        caller = _caller(producer, call.client) if producer else None
        result = await self._topics.publish_batch(topic, batch, producer, sequence, caller, delay_ms=delay_ms)
        return _published(result)

    def start_publish(self, params: Mapping[str, Any], client: bytes, done: Callable[[Any], None]) -> bool:
        """Starts a publish without a task. False leaves the request to `publish`, which reports errors."""

        def answer(outcome: Any) -> None:
            done(outcome if isinstance(outcome, Exception) else _published(model.Published(*outcome)))

        try:
            batch = [TopicMessage(**fields) for fields in params["messages"]]
            if type(params["topic"]) is not str or "delay_ms" in params:
                return False
            caller = _caller(params.get("producer"), client)
            return self._topics.start_publish(answer, caller=caller, **{**params, "messages": batch})
        except KeyError, TypeError, errors.AspenError:
            return False

    async def read(self, topic: str, offsets: Any, limit: int = 1, wait_ms: int = 0, id: int = 0) -> Any:
        check_number("limit", limit, 1, model.BATCH_MESSAGES_MAX)
        check_number("wait_ms", wait_ms, 0, model.WAIT_MS_MAX)
        deadline = trio.current_time() + wait_ms / 1000
        await self._store.barrier()
        while True:
            state = self._topics.topic(topic)
            if id and id != state.id:
                raise errors.NotFound(
                    f"topic {topic} was deleted and created again: read it from its beginning"
                )
            if not isinstance(offsets, list) or len(offsets) != len(state.partitions):
                raise errors.InvalidArgument("offsets must have a number or nil for each partition")
            readers = []
            for span, offset in zip(rows.spans(state), offsets, strict=True):
                if offset is not None:
                    check_number("an offset", offset)
                    readers.append(rows.messages(self._store, span, offset))
            messages = page(heapq.merge(*readers, key=attrgetter("log_ms", "offset")), limit)
            del readers  # they must not walk the state across an await
            left_s = deadline - trio.current_time()
            if messages or left_s <= 0:
                await self._store.committed(self._store.revision)
                return list(map(_wire, messages))
            await self._topics.changed(topic, left_s)

    async def receive(
        self, call: Call, topic: str, group: str, limit: int = 1, wait_ms: int = 0, member: int = 0
    ) -> Any:
        check_number("wait_ms", wait_ms, 0, model.WAIT_MS_MAX)
        for delivery in await self._topics.receive(topic, group, limit, wait_ms / 1000, member):
            fields = {"id": delivery.id, "attempt": delivery.attempt, "token": delivery.token}
            await call.item(fields | _wire(delivery.message))
        with suppress(errors.NotFound):  # it was deleted meanwhile, which the next request reports
            if gap := self._topics.gap(topic, group):
                return {"gap": gap}
        return None

    async def report_gap(self, topic: str, group: str) -> int:
        await self._store.barrier()
        return await self._topics.report_gap(topic, group)

    async def download(self, call: Call, upload: bytes) -> None:
        if type(upload) is not bytes or len(upload) != 16:
            raise errors.InvalidArgument("the id of an upload must be 16 bytes long")
        await self._store.barrier()
        async for part in self._topics.parts(upload):
            await call.item(part)


def _caller(producer: object, client: bytes) -> bytes | None:
    """Returns the `caller` for `Topics.publish_batch`, or None if the producer is the client's own id.

    All sockets count as one caller, because the users' socket puts the uid before each producer's name.
    """
    return None if isinstance(producer, bytes) and producer.endswith(client) else b""


def _published(result: model.Published) -> dict[str, Any]:
    return {"places": result.places, "repeated": result.repeated}


def _wire(message: model.StoredMessage) -> dict[str, Any]:
    fields = message._asdict()
    fields["payload"] = fields.pop("inline")
    del fields["log_ms"]
    return fields


def topic_commands(topics: Topics) -> Mapping[str, Command]:
    methods = _Methods(topics)
    return {
        "topic.create": _command(topics.create, audited=True),
        "topic.configure": _command(topics.configure, audited=True),
        "topic.delete": _command(topics.delete, slow=True, audited=True),
        "topic.create_group": _command(topics.create_group, audited=True),
        "topic.configure_group": _command(topics.configure_group, audited=True),
        "topic.delete_group": _command(topics.delete_group, slow=True, audited=True),
        "topic.upload": _command(topics.upload, slow=True),
        "topic.join": _command(topics.join),
        "topic.heartbeat": _command(topics.heartbeat),
        "topic.leave": _command(topics.leave),
        "topic.ack": _command(topics.ack),
        "topic.nack": _command(topics.nack),
        "topic.extend": _command(topics.extend),
        "topic.redrive": _command(topics.redrive, slow=True, audited=True),
        "topic.seek": _command(topics.seek, slow=True, audited=True),
        "topic.retry": _command(topics.retry, slow=True, audited=True),
        "topic.retry_all": _command(topics.retry_all, slow=True, audited=True),
        "topic.drop": _command(topics.drop, slow=True, audited=True),
        "topic.jobs": _command(methods.jobs, slow=True),
        "topic.next_jobs": _command(methods.next_jobs),
        "topic.list": _command(methods.all, slow=True),
        "topic.show": _command(methods.show),
        "topic.groups": _command(methods.groups, slow=True),
        "topic.publish": _command(methods.publish)._replace(
            ordered=True, fast_path=methods.start_publish, fast_path_keeps_order=True
        ),
        "topic.report_gap": _command(methods.report_gap),
        "topic.download": _command(methods.download),
        "topic.read": _command(methods.read, lasting=True),
        "topic.receive": _command(methods.receive, lasting=True),
    }
