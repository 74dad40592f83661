"""Producers and consumers of one topic on every node, under the faults of `chaos_faults.py`.

A payload is `KEY NUMBER`, and the numbers of a key rise. On each node one producer uses the control socket
and repeats each batch until it is acknowledged. Another writes to the mount and gives a failed line up.
Three groups consume: a competing and a partitioned one by the socket, and one by files.
"""

import contextlib
import ctypes
import itertools
import os
import random
import threading
import time
import traceback
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from aspenfs import errors
from aspenfs.client.connection import ControlClient
from tests.support.faults.chaos import Broken
from tests.support.faults.chaos_faults import Nemesis
from tests.support.mount.clusters import Cluster, Node
from tests.support.waiting import pause, wait_for

TOPIC: Final = "chaos"
PARTITIONS: Final = 5
KEYS: Final = 8  # of each producer
GROUPS: Final = {"competing": "competing", "partitioned": "partitioned", "files": "competing"}
_LEASE_MS: Final = 3_000
_CLONE_FILES: Final = 0x400
_PAUSE_S: Final = 0.1
_CALM_S: Final = 120.0
_AHEAD_MAX: Final = 500  # messages by which producers may lead the slowest group
_ABANDONED: Final = 0.01  # of deliveries: the consumer acts as if it was killed
_OUTAGES: Final = (
    errors.ClusterError,
    errors.Unreachable,
    errors.Closed,
    errors.NoSpace,
    errors.Overloaded,
    OSError,
)


@dataclass
class History:
    """`deliveries`: by group, (fencing token, payload). `acks`: by group, those that were accepted."""

    sent: set[bytes] = field(default_factory=set)
    published: dict[bytes, tuple[int, int] | None] = field(default_factory=dict)
    deliveries: dict[str, list[tuple[int, bytes]]] = field(default_factory=lambda: defaultdict(list))
    acks: dict[str, list[bytes]] = field(default_factory=lambda: defaultdict(list))


def judge(history: History, partitions: Sequence[Sequence[bytes]]) -> list[str]:
    """What is wrong, given the payloads that the topic holds at the end."""
    stored = list(itertools.chain(*partitions))
    places = {
        one: (index, offset) for index, part in enumerate(partitions) for offset, one in enumerate(part)
    }
    wrong = {
        "acknowledged, but lost": history.published.keys() - places.keys(),
        "stored, but never sent": places.keys() - history.sent,
        "stored twice": _twice(stored),
        "stored out of order": _overtaken(stored),
        "moved": {one for one, place in history.published.items() if place not in (None, places.get(one))},
    }
    for group in GROUPS:
        # Tokens give the cluster's order; a paused node may pass on a delivery long after it has ended.
        delivered = [one for _, one in sorted(history.deliveries[group], key=lambda pair: pair[0])]
        if GROUPS[group] == "partitioned":  # it repeats all from the first unacknowledged message on
            delivered = list(dict.fromkeys(delivered))
        wrong[f"{group}: never delivered"] = places.keys() - set(delivered)
        wrong[f"{group}: delivered, but not stored"] = set(delivered) - places.keys()
        wrong[f"{group}: delivered out of order"] = _overtaken(delivered)
        wrong[f"{group}: acknowledged twice"] = _twice(history.acks[group])
    return [f"{what}: {len(found)}, such as {sorted(found)[:5]}" for what, found in wrong.items() if found]


def _twice(payloads: Sequence[bytes]) -> set[bytes]:
    return {one for one, count in Counter(payloads).items() if count > 1}


def _overtaken(payloads: Sequence[bytes]) -> set[bytes]:
    last: dict[bytes, int] = {}
    found = set()
    for one in payloads:
        key, number = one.split()
        if int(number) < last.get(key, 0):
            found.add(one)
        last[key] = int(number)
    return found


def _client(node: Node) -> ControlClient:
    return ControlClient(str(node.state / "ctl.sock"))


def _keep_descriptors_private() -> None:
    """Gives this thread a descriptor table of its own. Otherwise the command that heals a fault would inherit
    open files of a paused mount, and wait for ever while closing them."""
    assert ctypes.CDLL(None).unshare(_CLONE_FILES) == 0
    os.closerange(3, os.sysconf("SC_OPEN_MAX"))


class Load:
    """Threads of this process. One that waits for a mount is freed when the cluster closes."""

    def __init__(self, cluster: Cluster, rng: random.Random) -> None:
        self.history, self._rng = History(), rng
        self.failures: list[str] = []
        self._seen: dict[str, set[bytes]] = {group: set() for group in GROUPS}
        self._numbers = itertools.count(1)
        self.stop_producing, self.stop_consuming = threading.Event(), threading.Event()
        self.producers, self.consumers = [], []
        for node in cluster:
            for produce in (self._publish, self._write):
                self.producers.append(self._repeat(partial(produce, node), self.stop_producing))
            for group in GROUPS:
                consume = self._read if group == "files" else self._receive
                self.consumers.append(self._repeat(partial(consume, node, group), self.stop_consuming))

    def _repeat(self, step: Callable[[], None], stop: threading.Event) -> threading.Thread:
        def run() -> None:
            _keep_descriptors_private()
            while not stop.is_set():
                try:
                    step()
                except (*_OUTAGES, errors.Stale):
                    pause(_PAUSE_S)
                except Exception:
                    self.failures.append(traceback.format_exc())
                    return

        thread = threading.Thread(target=run, daemon=True)
        thread.start()
        return thread

    def progress(self) -> list[int]:
        return [len(self.history.published), *(len(self.history.acks[group]) for group in GROUPS)]

    def _messages(self, producer: bytes) -> list[dict[str, bytes]]:
        pause(_PAUSE_S)
        if len(self.history.published) > min(map(len, self._seen.values())) + _AHEAD_MAX:
            raise errors.Overloaded("the consumers lag")
        keys = [b"%s-%d" % (producer, self._rng.randrange(KEYS)) for _ in range(self._rng.randint(1, 4))]
        messages = [{"key": key, "payload": b"%s %d" % (key, next(self._numbers))} for key in keys]
        self.history.sent.update(one["payload"] for one in messages)
        return messages

    def _publish(self, node: Node) -> None:
        producer, sequence = b"socket%d" % node.number, next(self._numbers)
        messages = self._messages(producer)
        while not self.stop_consuming.is_set():
            with contextlib.suppress(*_OUTAGES), _client(node) as client:
                answer = client.call(
                    "topic.publish", topic=TOPIC, messages=messages, producer=producer, sequence=sequence
                )
                for one, (partition, offset) in zip(messages, answer.result["places"], strict=True):
                    self.history.published[one["payload"]] = partition, offset
                return
            pause(_PAUSE_S)

    def _write(self, node: Node) -> None:
        messages = self._messages(b"file%d" % node.number)
        lines = b"".join(b"%s\t%s\n" % (one["key"], one["payload"]) for one in messages)
        with (node.mountpoint / "topics" / TOPIC / "publish-keyed").open("wb", buffering=0) as file:
            file.write(lines)
            self.history.published.update(dict.fromkeys(one["payload"] for one in messages))

    def _delivered(self, group: str, delivery: str, payload: bytes) -> None:
        self.history.deliveries[group].append((int(delivery.rpartition("-")[2]), payload))
        self._seen[group].add(payload)

    def _receive(self, node: Node, group: str) -> None:
        with _client(node) as client:
            call, member = partial(client.call, topic=TOPIC, group=group), 0
            if GROUPS[group] == "partitioned":
                member = call("topic.join", name=f"n{node.number}").result
            while not self.stop_consuming.is_set():
                if member:
                    call("topic.heartbeat", member=member)
                found = call("topic.receive", limit=20, wait_ms=500, member=member).items
                for one in found:
                    self._delivered(group, one["id"], one["payload"])
                if self._rng.random() < _ABANDONED:
                    return
                refused = call("topic.ack", ids=[one["id"] for one in found]).result if found else []
                self.history.acks[group].extend([one["payload"] for one in found if one["id"] not in refused])

    def _read(self, node: Node, group: str) -> None:
        folder = node.mountpoint / "topics" / TOPIC / "groups" / group
        descriptor = os.open(folder / "next", os.O_RDONLY | os.O_NONBLOCK)
        try:
            delivery, _, payload = os.read(descriptor, 4096).partition(b"\n")
        finally:
            os.close(descriptor)
        self._delivered(group, delivery.decode(), payload)
        if self._rng.random() >= _ABANDONED:
            verdict = "ack" if self._rng.random() >= _ABANDONED else "nack"
            with (folder / verdict).open("wb", buffering=0) as file:
                file.write(delivery + b"\n")
                if verdict == "ack":
                    self.history.acks[group].append(payload)


def _stored(node: Node) -> list[list[bytes]]:
    partitions: list[list[bytes]] = [[] for _ in range(PARTITIONS)]
    while found := node.call(
        "topic.read", topic=TOPIC, offsets=list(map(len, partitions)), limit=1000, timeout_s=_CALM_S
    ):
        for one in found:
            if one["offset"] != len(partitions[one["partition"]]):
                raise Broken(f"offsets are missing before {one}")
            partitions[one["partition"]].append(one["payload"])
    return partitions


def _groups(node: Node) -> list[Any]:
    with contextlib.suppress(*_OUTAGES), _client(node) as client:
        return client.call("topic.groups", topic=TOPIC).items
    return []


def _expect(cluster: Cluster, load: Load, what: str, holds: Callable[[], bool]) -> None:
    cluster.extend()
    if not wait_for(lambda: bool(load.failures) or holds(), _CALM_S) or load.failures:
        cause = "\n".join(load.failures) or f"waited {_CALM_S:g} s for {what}"
        raise Broken(f"{cause}\n{_groups(cluster[1])}\n{cluster.describe()}")


def _strike(nemesis: Nemesis, load: Load, kind: str) -> str:
    nemesis.cluster.extend()
    fault = nemesis.strike(kind)
    nemesis.heal()
    before, healed_s = load.progress(), time.monotonic()
    _expect(
        nemesis.cluster,
        load,
        f"progress after {fault}",
        lambda: all(map(int.__gt__, load.progress(), before)),
    )
    return (
        f"{kind:10} nodes {list(fault.nodes)}: {fault.seconds} s, "
        f"progress {time.monotonic() - healed_s:.1f} s after the heal; {before[0]:,} published"
    )


def _finish(cluster: Cluster, load: Load) -> list[list[bytes]]:
    load.stop_producing.set()
    _expect(cluster, load, "the producers", lambda: not any(one.is_alive() for one in load.producers))
    _expect(cluster, load, "lag 0", lambda: {one["lag"] for one in _groups(cluster[1])} == {0})
    load.stop_consuming.set()
    _expect(cluster, load, "the consumers", lambda: not any(one.is_alive() for one in load.consumers))
    cluster.wait_healthy(_CALM_S)
    partitions = _stored(cluster[1])
    wrong = judge(load.history, partitions)
    if len(set(cluster.digests(_CALM_S).values())) != 1:
        wrong.append("the states of the nodes differ")
    for node in cluster:
        cluster.extend()
        node.aspen("check")
        if (at := (log := node.new_log()).find("unexpected error")) >= 0:
            wrong.append(f"{node} logged: {log[at : at + 3000]}")
    if wrong:
        raise Broken("\n".join(wrong))
    return partitions


def run(seed: int, seconds: float, say: Callable[[str], object]) -> dict[str, int]:
    """The figures of a run in which all was as promised; else Broken."""
    rng, faults = random.Random(seed), Counter[str]()
    with Cluster(3, deadline_s=3 * _CALM_S) as cluster:
        nemesis = Nemesis(cluster, rng)
        call = partial(cluster.start()[1].call, topic=TOPIC, timeout_s=_CALM_S)
        call("topic.create", partitions=PARTITIONS)
        for group, mode in GROUPS.items():
            call("topic.create_group", group=group, mode=mode, timeout_ms=_LEASE_MS, max_deliveries=0)
        load, end_s = Load(cluster, random.Random(seed)), time.monotonic() + seconds
        try:
            kinds: list[str] = []
            while time.monotonic() < end_s:
                pause(rng.uniform(0.5, 3))
                kinds = kinds or rng.sample(list(nemesis.kinds), len(nemesis.kinds))
                faults[kinds[-1]] += 1
                say(_strike(nemesis, load, kinds.pop()))
            partitions = _finish(cluster, load)
        finally:
            load.stop_producing.set()
            load.stop_consuming.set()
    return {
        "faults": faults.total(),
        **{f"faults: {kind}": count for kind, count in sorted(faults.items())},
        "messages sent": len(load.history.sent),
        "messages acknowledged": len(load.history.published),
        "messages stored": sum(map(len, partitions)),
        **{f"deliveries: {group}": len(load.history.deliveries[group]) for group in GROUPS},
    }
