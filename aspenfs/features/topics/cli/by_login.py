"""Reaches a topic through /api/v1/topics/ with the token of `aspen login`, on a host without a node.

`LoginTopics` stands in for the control client, so that `publish` and `consume` run the same code on any host.
It has only what those five routes offer: it reads no topic without a group, and creates nothing.
"""

import os
from base64 import b64encode
from collections.abc import Iterable, Iterator, Mapping
from contextlib import AbstractContextManager
from typing import Any, Final

from aspenfs import errors
from aspenfs.client.connection import ControlResponse
from aspenfs.client.topics import Received, TopicClient
from aspenfs.console.output import Failure
from aspenfs.features.access.cli import remote
from aspenfs.features.access.cli.lasting_login import LastingLogin
from aspenfs.features.access.cli.saved_logins import SavedLogin
from aspenfs.features.topics.core import model
from aspenfs.formats.text import from_json_bytes, json_bytes
from aspenfs.limits import HTTP_JSON_BYTES_MAX, HTTP_JSON_VALUES_MAX, KIB, MIB, PROPOSAL_TIMEOUT_MS

PAYLOAD_BYTES_MAX: Final = 1 * MIB  # in base64, it fits into one request beside a whole batch
_WAIT_MS: Final = 5_000  # of one request for messages; a worker that is told to stop waits for its end
# After this silence another member is tried, so that a frozen one does not let a running job time out.
_SILENCE_S: Final = PROPOSAL_TIMEOUT_MS / 1000
_BATCH_BYTES_MAX: Final = HTTP_JSON_BYTES_MAX - 16 * KIB  # the rest is for the producer's name
_FIELD_BYTES: Final = 64  # of the JSON around a payload, a key or a header
_VALUES_A_FIELD: Final = 4  # likewise, as the server counts the values of a body


class LoginTopics(AbstractContextManager["LoginTopics"]):
    """Takes calls of the control socket's methods `topic.*`. Any thread may use it.

    An outage raises one of the errors that `retried` outlasts, and a refusal raises Failure.
    """

    has_answered = True  # at the login

    def __init__(self, login: SavedLogin, timeout_s: float) -> None:
        self.timeout_s = timeout_s
        self._silence_s = min(timeout_s, _SILENCE_S)
        self.login = LastingLogin(login, self._silence_s)

    def __exit__(self, *_: object) -> None:
        """Closes nothing, since other threads may share the connections."""

    def close(self) -> None:
        """Has nothing to do after an outage: a connection that has failed is closed already."""

    def number_messages(self, count: int) -> tuple[bytes, int]:
        """Returns a producer that nobody else uses, and its first number."""
        return os.urandom(16).hex().encode(), 0

    def call(self, method: str, **params: Any) -> ControlResponse:
        try:
            return self._call(method.removeprefix("topic."), **params)
        except remote.Outage as outage:
            kind = errors.Unreachable if outage.name == "Unreachable" else errors.Unavailable
            raise kind("; ".join(filter(None, [outage.message, outage.advice]))) from None

    def _call(self, action: str, topic: str, group: str = "", **params: Any) -> ControlResponse:
        model.check_name("topic", topic)  # it becomes a part of the URL
        if action == "publish":
            return self._publish(topic, **params)
        model.check_name("group", group)
        path = f"topics/{topic}/groups/{group}"
        if action == "groups":
            return self._describe(path)
        if action == "next_jobs":
            return self._next_jobs(path)
        if action == "receive":
            return self._receive(path, params["limit"], params["wait_ms"])
        if action in ("ack", "nack", "extend"):
            answer = self.login.post(f"{path}/{action}", params, self._silence_s)
            return ControlResponse(answer["refused"], [])
        raise errors.NotSupported(f"topic.{action} cannot use your login: run it on a member of the cluster")

    def _publish(
        self, topic: str, messages: Iterable[Mapping[str, Any]], producer: bytes, **numbers: int
    ) -> ControlResponse:
        fields = {"messages": list(map(_sent, messages)), **json_bytes("producer", producer), **numbers}
        answer = self.login.post(f"topics/{topic}/publish", fields, self.timeout_s)
        places = [place and (place["partition"], place["offset"]) for place in answer["places"]]
        return ControlResponse({**answer, "places": places}, [])

    def _describe(self, path: str) -> ControlResponse:
        try:
            answer = self.login.post(f"{path}/receive", {"limit": 0}, self._silence_s)
        except Failure as failure:
            if failure.name == "NotFound":
                failure.advice = "a login cannot create topics or groups: do that on a member of the cluster"
            elif failure.name == "InvalidArgument":
                failure.advice = "a worker that uses a login needs a competing group"
            raise
        return ControlResponse(None, [{**answer, "mode": model.COMPETING}])

    def _next_jobs(self, path: str) -> ControlResponse:
        answer = self.login.post(f"{path}/receive", {"limit": 0}, self._silence_s)
        if "next_jobs" not in answer:
            raise errors.NotSupported("--burst needs members of release 0.11.0 or newer: upgrade them")
        return ControlResponse(answer["next_jobs"], [])

    def _receive(self, path: str, limit: int, wait_ms: int) -> ControlResponse:
        fields = {"limit": limit, "wait_ms": wait_ms}
        answer = self.login.post(f"{path}/receive", fields, self._silence_s + wait_ms / 1000)
        return ControlResponse(None, list(map(_received, answer["messages"])))


class LoginTopicClient(TopicClient):
    """A `TopicClient` whose connection is a `LoginTopics`."""

    wait_ms_max = _WAIT_MS

    def check_exists(self) -> None:
        """Leaves a wrong name to the first message, since a producer's token may do nothing but publish."""

    def open_group(self, group: str) -> dict[str, Any]:
        return dict(self.call("groups", group=group).items[0])

    def _uploaded(self, message: Mapping[str, Any]) -> Mapping[str, Any]:
        return message  # the member uploads a large payload


def batches(messages: Iterable[model.TopicMessage]) -> Iterator[list[model.TopicMessage]]:
    """Splits messages like `model.batches`, and further so that each list fits into a request as JSON.

    Raises TooLarge for a payload that fits into none.
    """
    for whole in model.batches(messages):
        batch: list[model.TopicMessage] = []
        size = values = 0
        for message in whole:
            if len(message.payload) > PAYLOAD_BYTES_MAX:
                raise errors.TooLarge(
                    f"with a login, a payload cannot exceed {PAYLOAD_BYTES_MAX // MIB} MiB: "
                    "publish it on a member, or store it elsewhere and publish its address"
                )
            parts = [message.payload, message.key]
            parts += [name.encode() + value for name, value in message.headers.items()]
            message_bytes = sum(len(part) * 4 // 3 + _FIELD_BYTES for part in parts)
            message_values = _VALUES_A_FIELD * len(parts)
            size += message_bytes
            values += message_values
            if size > _BATCH_BYTES_MAX or values > HTTP_JSON_VALUES_MAX:
                yield batch
                batch = []
                size = message_bytes
                values = message_values
            batch.append(message)
        yield batch


def _sent(message: Mapping[str, Any]) -> dict[str, Any]:
    headers = [{"name": name, **_encoded("value", value)} for name, value in message["headers"].items()]
    return {**_encoded("payload", message["payload"]), **_encoded("key", message["key"]), "headers": headers}


def _encoded(name: str, data: bytes) -> dict[str, str]:
    """Returns the JSON fields of bytes. Text is base64 too, because escapes can make it six times as long."""
    return {name: b64encode(data).decode(), f"{name}_encoding": "base64"}


def _received(fields: Mapping[str, Any]) -> Received:
    return {
        **fields,
        "payload": from_json_bytes(fields, "payload"),
        "key": from_json_bytes(fields, "key"),
        "headers": {header["name"]: from_json_bytes(header, "value") for header in fields["headers"]},
        "upload": b"",
    }
