"""Sends the requests of `aspen topic` to the daemon, with retries, and prints received messages."""

import os
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

import click

from aspenfs import errors
from aspenfs.client.connection import ControlClient, ControlResponse
from aspenfs.console import output
from aspenfs.features.topics.core import model
from aspenfs.limits import CHUNK_BYTES_MAX
from aspenfs.text import json_bytes

Received = dict[str, Any]  # a message as the control socket has it
PASSING: Final = (
    errors.NoQuorum, errors.OutcomeUnknown, errors.NotLeader, errors.PeerUnreachable, errors.Unreachable,
    errors.Closed, errors.Overloaded, errors.Unavailable, errors.BucketUnavailable,
)  # fmt: skip
_PAUSE_S: Final = 0.5


class TopicClient:
    """A client for one topic that retries requests while the cluster has no leader or the daemon restarts.

    It gives up after the client's timeout, unless `waits` returns true. It does not retry for a daemon that
    has never answered, unless `has_answered` reports an answer on another connection.
    """

    def __init__(
        self,
        client: ControlClient,
        topic: str,
        waits: Callable[[], bool] = bool,
        *,
        has_answered: bool = False,
    ) -> None:
        self._client, self.topic, self._waits, self._has_answered = client, topic, waits, has_answered
        self.wait_ms = int(min(1000, client.timeout_s * 500))  # for messages, in one request

    def call(self, method: str, **params: Any) -> ControlResponse:
        return self._call(method, topic=self.topic, **params)

    def _call(self, method: str, **params: Any) -> ControlResponse:
        deadline, is_reported = time.monotonic() + self._client.timeout_s, False
        while True:
            try:
                return self._client.call(f"topic.{method}", **params)
            except PASSING as error:
                is_known = self._has_answered or self._client.greeting
                if not is_known or (time.monotonic() > deadline and not self._waits()):
                    raise
                if not is_reported:
                    note(f"{error}; trying again")
                is_reported = True
                time.sleep(_PAUSE_S)

    def publish(self, messages: Sequence[model.TopicMessage], producer: bytes, sequence: int) -> Any:
        wire = [self._uploaded(message)._asdict() for message in messages]
        return self.call("publish", messages=wire, producer=producer, sequence=sequence).result

    def _uploaded(self, message: model.TopicMessage) -> model.TopicMessage:
        model.check_message(message)
        if len(message.payload) <= model.INLINE_BYTES_MAX:
            return message
        upload = b""
        for offset in range(0, len(message.payload), CHUNK_BYTES_MAX):
            data = message.payload[offset : offset + CHUNK_BYTES_MAX]
            upload = self.call("upload", data=data, upload=upload, offset=offset).result
        return message._replace(payload=b"", upload=upload)

    def payload(self, message: Received) -> bytes | None:
        """Returns a message's payload, and downloads a large one. Returns None, with a note on stderr, if
        retention has removed it.
        """
        if not message["upload"]:
            return bytes(message["payload"])
        try:
            return b"".join(self._call("download", upload=message["upload"]).items)
        except errors.NotFound as error:
            note(f"{self.place(message)}: {error}")
            return None

    def place(self, message: Received) -> str:
        """Returns TOPIC/PARTITION/OFFSET of a message. For a dead letter or redriven message, that is its
        original place.
        """
        origin = message["headers"].get("aspen-origin")
        return (
            output.escape_bytes(origin)
            if origin
            else f"{self.topic}/{message['partition']}/{message['offset']}"
        )

    def read(
        self, shown: Received, offsets: list[int | None], *, follow: bool, count: int = 0
    ) -> Iterator[Received]:
        """Yields a topic's messages from `offsets` on, one offset for each partition; None skips that
        partition.

        It stops at the ends in `shown`, the result of `topic.show`, unless `follow` is set, and after `count`
        messages unless that is 0.
        """
        ends = [model.NUMBER_MAX if follow else one["end"] for one in shown["partitions"]]
        left, wait_ms = count or model.NUMBER_MAX, self.wait_ms if follow else 0
        while left:
            offsets = [None if at is None or at >= end else at for at, end in zip(offsets, ends, strict=True)]
            limit = min(left, model.BATCH_MESSAGES_MAX)
            found = self.call("read", offsets=offsets, limit=limit, wait_ms=wait_ms, id=shown["id"]).result
            if not found and not follow:
                for partition, (at, end) in enumerate(zip(offsets, ends, strict=True)):
                    if at is not None:
                        _note_removed(partition, at, end)
                return
            for message in found:
                partition, offset = message["partition"], message["offset"]
                if offset != offsets[partition]:
                    _note_removed(partition, offsets[partition], offset)
                offsets[partition] = offset + 1
                yield message
            left -= len(found)
            output.flush()


def _note_removed(partition: int, first: int, end: int) -> None:
    note(f"partition {partition}: retention removed {first} to {end - 1}")


def note(text: str) -> None:
    click.echo(f"aspen: {text}", err=True)


def printer(*, as_json: bool, null: bool, raw: bool) -> Callable[[TopicClient, Received], None]:
    """Returns a function that prints a message in the chosen format. On a terminal it escapes control
    characters, unless `raw`.
    """
    if as_json + null + raw > 1:
        raise click.UsageError("--json, --null and --raw exclude each other")
    escapes, end = os.isatty(1) and not raw, b"" if raw else b"\0" if null else b"\n"

    def show(link: TopicClient, message: Received) -> None:
        payload = link.payload(message)
        if payload is None:
            return
        if not as_json:
            output.print_bytes([output.escape_bytes(payload).encode() if escapes else payload, end])
            return
        numbers = {
            name: message[name] for name in ("partition", "offset", "time_ns", "attempt") if name in message
        }
        headers = [{"name": name, **json_bytes("value", value)} for name, value in message["headers"].items()]
        key = json_bytes("key", message["key"])
        output.print_json({**numbers, **key, "headers": headers, **json_bytes("payload", payload)})

    return show
