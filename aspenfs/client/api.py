"""`Client` and `Topic`, which programs use (docs/reference/python.md).

Belongs here: the choice of a connection, and the public types of arguments and results. The protocols are in
the other modules, which the commands use too.
"""

import logging
import os
import threading
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import chain
from typing import Any, Final, NamedTuple

from aspenfs import errors
from aspenfs.client.connection import (
    PASSING,
    TIMEOUT_SECONDS,
    Cancelled,
    ControlClient,
    ControlResponse,
    KeyEvent,
    KeyRecord,
    retried,
)
from aspenfs.client.keys import (
    Compare,
    Data,
    Op,
    Operation,
    TxnResult,
    delete_in_steps,
    follow_records,
    prefix_range,
    to_bytes,
    txn_result,
)
from aspenfs.client.leases import Lease
from aspenfs.client.locks import ELECTIONS, LOCKS, Lock, LockClaim, holders, owner, queue_prefix
from aspenfs.client.topics import GroupConsumer, Received, TopicClient, member_name, renewal_period_s
from aspenfs.host.state_directory.paths import choose_socket
from aspenfs.host.user_files import umask

_IDLE_MAX: Final = 4  # connections that stay open between requests; a user's share of the node's is bounded
_log = logging.getLogger("aspenfs.client")


class Client:
    """A client of the node on this host, with the rights of the calling user. Threads may share it.

    It finds the node as `aspen` does: by `state_dir`, ASPEN_STATE_DIR, or the default. Text is sent as UTF-8;
    keys and values come back as bytes.

    A request is retried through restarts and changes of leader for `timeout_s`, and a write is applied at
    most once. Requests raise the classes of `aspenfs.errors`: Unreachable at once if the daemon has never
    answered, and OutcomeUnknown for a write that may or may not have been applied.
    """

    def __init__(
        self, state_dir: str | os.PathLike[str] | None = None, *, timeout_s: float = TIMEOUT_SECONDS
    ) -> None:
        self._pool = _Pool(None if state_dir is None else os.fspath(state_dir), timeout_s)

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Closes the connections, and ends the loops over watches and topics, also those of other threads.

        A signal handler may call it. Single requests still work, so a consumer can acknowledge its last
        message. Leases and locks have connections of their own, and stay.
        """
        self._pool.close()

    # --- keys ---

    def get(self, key: Data, *, revision: int = 0) -> bytes | None:
        """Returns the value of a key, now or at `revision`, or None if the key is absent."""
        record = self.record(key, revision=revision)
        return None if record is None else record.value

    def record(self, key: Data, *, revision: int = 0) -> KeyRecord | None:
        """Returns the value of a key with its revisions, version and lease, or None if the key is absent."""
        return self._pool.read(lambda connection: connection.get(to_bytes(key), revision=revision))

    def ls(
        self, prefix: Data = b"", *, limit: int = 0, revision: int = 0, keys_only: bool = False
    ) -> list[KeyRecord]:
        """Returns the records of the keys that begin with `prefix`, in byte order."""
        start, end = prefix_range(prefix).values()
        return self._pool.read(
            lambda connection: list(
                connection.range(start, end, limit=limit, revision=revision, keys_only=keys_only)
            )
        )

    def put(self, key: Data, value: Data, *, lease: int = 0) -> int:
        """Sets a key and returns the revision. With the id of a `lease`, the key expires with it."""
        return self.txn([], [Op.put(key, value, lease=lease)]).revision

    def delete(self, key: Data) -> bool:
        """Deletes a key, and returns whether it was there."""
        return bool(self.txn([], [Op.delete(key)]).results[0].key_count)

    def delete_prefix(self, prefix: Data) -> int:
        """Deletes the keys that begin with `prefix`, in several steps, and returns their number.
        `Op.delete_prefix` deletes up to 100,000 in one revision.

        Raises InvalidArgument for an empty prefix, which would be every key.
        """
        if not prefix:
            raise errors.InvalidArgument("the prefix must not be empty: an empty prefix matches every key")
        return sum(delete_in_steps(self._write, to_bytes(prefix)))

    def txn(
        self, compares: Sequence[Compare], then: Sequence[Operation], else_: Sequence[Operation] = ()
    ) -> TxnResult:
        """Runs `then` if all compares hold, otherwise `else_`, as one change. `If` and `Op` build them.

        As with `put`, a new key gets the mode 0644 less your umask.
        """
        branches = {"then": list(then), "else": list(else_)}
        return txn_result(self._write("kv.txn", compares=list(compares), umask=umask(), **branches))

    def _write(self, method: str, **params: Any) -> ControlResponse:
        with self._pool.writing() as connection:
            request = partial(connection.call, method, sequence=connection.next_sequence(), **params)
            return retried(connection, request)

    # --- watches ---

    def watch(
        self, prefix: Data = b"", *, exact: bool = False, from_revision: int = 0
    ) -> Generator[tuple[int, list[KeyEvent]]]:
        """Yields (revision, events) for each change of the keys that begin with `prefix`, or with `exact` of
        that one key.

        The watch has begun when this method returns. It waits through restarts and outages, and neither skips
        nor repeats a revision. Raises Compacted if the history that it needs is gone.
        """
        start, end = prefix_range(prefix).values()
        end = start + b"\0" if exact else end

        def changes(connection: ControlClient) -> Iterator[tuple[int, list[KeyEvent]]]:
            def begin() -> Iterator[tuple[int, list[KeyEvent]]]:
                watch = connection.watch(start, end, from_revision=from_revision)
                return chain([next(watch)], watch)

            return retried(connection, begin)

        stream = self._pool.stream(changes)
        next(stream, None)  # it has no events, and shows that the watch has begun
        return stream

    def follow(self, prefix: Data) -> Generator[dict[bytes, bytes]]:
        """Yields the values of all keys that begin with `prefix`: now, and after each change.

        It waits through restarts and outages, and reads the keys again if the history is gone or the
        user's rights have changed. Raises AccessDenied if the user cannot list the directory of `prefix`.
        """

        def values(connection: ControlClient) -> Iterator[dict[bytes, bytes]]:
            states = follow_records(
                connection, to_bytes(prefix), is_patient=connection.has_answered, tracks_rights=True
            )
            for records in states:
                yield {key: record.value or b"" for key, record in records.items()}

        return self._pool.stream(values)

    def lease(self, ttl_s: float) -> Lease:
        """Grants a lease, and keeps it alive until it is revoked."""
        return Lease(self._pool.connect, ttl_s)

    def lock(self, name: Data, *, ttl_s: float = 15, timeout_s: float | None = None) -> Lock:
        """Waits for the lock `name`, the one of `aspen lock`, and returns it. It is not reentrant.

        Raises WouldBlock if it is still taken after `timeout_s`; 0 does not wait.
        """
        return self._hold(queue_prefix(LOCKS, to_bytes(name)), owner(), ttl_s, timeout_s)

    def campaign(self, name: Data, value: Data, *, ttl_s: float = 15, timeout_s: float | None = None) -> Lock:
        """Waits to lead the election `name`, as `lock` waits. Observers see `value` until the release."""
        return self._hold(queue_prefix(ELECTIONS, to_bytes(name)), to_bytes(value), ttl_s, timeout_s)

    def _hold(self, prefix: bytes, value: bytes, ttl_s: float, timeout_s: float | None) -> Lock:
        return Lock(LockClaim(self._pool.connect, prefix, value, round(ttl_s * 1000)), timeout_s)

    def leader(self, name: Data) -> bytes | None:
        """Returns the value of the leader of an election, or None if it has none."""
        prefix = queue_prefix(ELECTIONS, to_bytes(name))
        claim = self._pool.read(lambda connection: next(holders(connection, prefix)))
        return None if claim is None else claim.value

    def observe(self, name: Data) -> Generator[bytes | None]:
        """Yields what `leader` returns: now, and after each change of leader."""
        prefix = queue_prefix(ELECTIONS, to_bytes(name))

        def leaders(connection: ControlClient) -> Iterator[bytes | None]:
            for claim in holders(connection, prefix, is_patient=connection.has_answered):
                yield None if claim is None else claim.value

        return self._pool.stream(leaders)

    # --- topics ---

    def topic(self, name: str) -> Topic:
        """Returns the topic `name`, which `aspen topic create` has made. This sends no request."""
        return Topic(self._pool, name)


class Message(NamedTuple):
    """A message of a topic. Only one from `Topic.consume` has the fields from `group` on.

    `attempt` counts its deliveries from 1, and `token` is greater for each later holder.
    """

    payload: bytes
    key: bytes
    headers: dict[str, bytes]
    partition: int
    offset: int
    time_ns: int
    group: str = ""
    id: str = ""
    attempt: int = 0
    token: int = 0


class Topic:
    """One topic, from `Client.topic`. Outages, and messages that retention has removed before they were read,
    are warnings of the logger `aspenfs.client`.
    """

    def __init__(self, pool: _Pool, name: str) -> None:
        self._pool = pool
        self.name = name

    def publish(
        self, *payloads: Data, key: Data = b"", headers: Mapping[str, Data] | None = None, delay_s: float = 0
    ) -> list[tuple[int, int]]:
        """Publishes each payload as a message, all or none, and returns their (partition, offset). Only a
        queue takes `delay_s`, after which it delivers them.
        """
        encoded = {name: to_bytes(value) for name, value in (headers or {}).items()}
        messages = [
            {"payload": to_bytes(payload), "key": to_bytes(key), "headers": encoded} for payload in payloads
        ]
        with self._pool.writing() as connection:
            numbering = connection.number_messages(len(messages))
            answer = self._link(connection).publish(messages, *numbering, delay_ms=round(delay_s * 1000))
        return [(partition, offset) for partition, offset in answer["places"]]

    def read(self, *, follow: bool = False, from_end: bool = False) -> Generator[Message]:
        """Yields the messages that the topic has, and changes nothing. With `follow` it waits for new ones,
        through any outage. `from_end` leaves out those that are there when the loop begins.
        """

        def messages(connection: ControlClient) -> Iterator[Message]:
            link = self._link(connection, waits=follow)
            shown = link.call("show").result
            offsets = [partition["end" if from_end else "first"] for partition in shown["partitions"]]
            return _with_payloads(link, link.read(shown, offsets, follow=follow))

        return self._pool.stream(messages)

    def consume(self, group: str) -> Generator[Message]:
        """Yields this consumer's share of the messages of a group, one at a time, through any outage. A
        missing group is created, if the user may do that; in a queue, only the first group is.

        A thread keeps the message reserved until the loop continues. Call `ack` or `nack` before that, or the
        message is delivered again.
        """
        return self._pool.stream(partial(self._consume, group))

    def _consume(self, group: str, connection: ControlClient) -> Iterator[Message]:
        link = self._link(connection, waits=True)
        ended = threading.Event()
        group_status = link.open_group(group)
        is_member = group_status["mode"] != "competing"
        consumer = GroupConsumer(self.name, group, member_name() if is_member else "")
        for_renewals = self._pool.connect()

        def renew() -> None:
            period_s = renewal_period_s(group_status)
            with for_renewals:
                while not ended.wait(period_s):
                    with suppress(errors.AspenError):  # the loop meets it too, and reports it
                        consumer.renew(for_renewals)
                        latest_status = for_renewals.call("topic.groups", topic=self.name, group=group).items[
                            0
                        ]
                        period_s = renewal_period_s(latest_status)

        threading.Thread(target=renew, daemon=True).start()
        try:
            while True:
                yield from _with_payloads(link, consumer.receive(link, 1, link.wait_ms), group)
                consumer.let_go()
        finally:
            ended.set()
            with self._pool.connect(timeout_s=link.wait_ms / 1000) as last:  # `connection` may be cancelled
                consumer.leave(last)

    def ack(self, message: Message) -> bool:
        """Marks a message as handled. Returns False if that was refused, so it may be delivered again."""
        return self._decide("ack", message)

    def nack(self, message: Message, *, delay_s: float = 0, reason: str = "") -> bool:
        """Rejects a message: it comes again after the delay, or becomes a dead letter. Returns as `ack`.

        Without a delay, a queue applies its backoff. The job keeps the first 256 bytes of `reason`.
        """
        return self._decide("nack", message, delay_ms=round(delay_s * 1000), reason=reason)

    def _decide(self, verdict: str, message: Message, **params: Any) -> bool:
        if not message.group:
            raise errors.InvalidArgument(f"{verdict} requires a message from `consume`")
        with self._pool.writing() as connection:
            link = self._link(connection)
            return not link.call(verdict, group=message.group, ids=[message.id], **params).result

    def _link(self, connection: ControlClient, *, waits: bool = False) -> TopicClient:
        note = partial(_log.warning, "topic %s: %s", self.name)
        return TopicClient(connection, self.name, lambda: waits, note=note)


def _with_payloads(link: TopicClient, received: Iterable[Received], group: str = "") -> Iterator[Message]:
    """Yields messages with their payloads, and leaves out those whose payload retention has removed."""
    for message in received:
        try:
            payload = link.payload(message)
        except errors.NotFound as error:
            link.note(f"partition {message['partition']}, offset {message['offset']}: {error}")
            continue
        fields = {name: message[name] for name in Message._fields if name in message}
        yield Message(**{**fields, "payload": payload, "group": group})


class _Pool:
    """The connections of a `Client`. Each request and each stream has one to itself, so requests may come
    from several threads, and from the body of a loop over a stream.
    """

    def __init__(self, state_dir: str | None, timeout_s: float) -> None:
        self._state_dir = state_dir
        self._timeout_s = timeout_s
        self._path: str | None = None  # of the socket, once a daemon has answered there
        self._is_closed = False
        self._forget()

    def _forget(self) -> None:
        self._pid = os.getpid()
        self._idle: list[ControlClient] = []
        self._streaming: set[ControlClient] = set()

    def _drop_inherited(self) -> None:
        """Drops the connections that a fork has inherited. Sharing their client ids would lose writes."""
        if self._pid != os.getpid():
            inherited = self._idle
            self._forget()
            for connection in inherited:
                connection.close()

    def connect(self, timeout_s: float | None = None) -> ControlClient:
        """Returns a new connection. The choice of the socket is final once a daemon has answered there."""
        timeout_s = self._timeout_s if timeout_s is None else timeout_s
        path = self._path or str(choose_socket(os.environ, os.geteuid(), self._state_dir))
        remember = partial(setattr, self, "_path", path)
        return ControlClient(path, timeout_s=timeout_s, has_answered=bool(self._path), on_greeted=remember)

    @contextmanager
    def _borrowed(self) -> Iterator[ControlClient]:
        self._drop_inherited()
        try:
            connection = self._idle.pop()
        except IndexError:
            connection = self.connect()
        try:
            yield connection
        finally:
            if connection.has_answered and not self._is_closed and len(self._idle) < _IDLE_MAX:
                self._idle.append(connection)
            else:
                connection.close()

    def read[T](self, request: Callable[[ControlClient], T]) -> T:
        with self._borrowed() as connection:
            return retried(connection, partial(request, connection))

    @contextmanager
    def writing(self) -> Iterator[ControlClient]:
        """Lends a connection for a write, and raises OutcomeUnknown if its retries did not settle it."""
        with self._borrowed() as connection:
            try:
                yield connection
            except PASSING as error:
                if not connection.has_answered:
                    raise
                raise errors.OutcomeUnknown(f"the write may or may not take effect: {error}") from error

    def stream[T](self, items: Callable[[ControlClient], Iterator[T]]) -> Generator[T]:
        """Yields `items` of a new connection, until the pool is closed."""
        self._drop_inherited()
        streaming = self._streaming
        with self.connect() as connection, suppress(Cancelled):
            streaming.add(connection)
            try:
                if not self._is_closed:
                    yield from items(connection)
            finally:
                streaming.discard(connection)

    def close(self) -> None:
        self._drop_inherited()
        self._is_closed = True
        idle, self._idle = self._idle, []
        for connection in list(self._streaming):
            connection.cancel()
        for connection in idle:
            connection.close()
