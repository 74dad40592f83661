"""Producers and consumers of a topic and of a queue on every node, under the faults of `chaos_faults.py`.

A payload is `KEY NUMBER`, and the numbers of a key rise. On each node one producer uses the control socket
and repeats each batch until it is acknowledged. Another writes to the mount and gives a failed line up.
Three groups consume each: two by the socket, and one by files. During an *outage*, each competing group fails
the jobs of some keys, so that these wait.

The run begins on the last release, which is upgraded during an outage. The queue is made after that. At
the end a full disk makes the queue remove its finished jobs, while some wait and one group rests.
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
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

from aspenfs import errors
from aspenfs.client.connection import ControlClient
from aspenfs.state_machine import levels
from tests.support.faults.chaos import Broken
from tests.support.faults.chaos_faults import Nemesis
from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.mounting import ROOT
from tests.support.mount.releases import PREVIOUS, Release
from tests.support.waiting import pause, wait_for

TOPIC: Final = "chaos"
QUEUE: Final = "jobs"
PARTITIONS: Final = 5
KEYS: Final = 8  # of each producer
GROUPS: Final = {"competing": "competing", "partitioned": "partitioned", "files": "competing"}
QUEUE_GROUPS: Final = {"competing": "competing", "resting": "competing", "files": "competing"}
# By group, the ending of the keys whose jobs it fails during an outage.
_FAILING_KEYS: Final = {"competing": b"-0", "resting": b"-1", "files": b"-0"}
_RETRY_S: Final = 1
_OUTAGE_FAULTS: Final = 3  # an outage begins or ends after so many
_WAITING_MIN: Final = 20  # jobs in each competing group, at the upgrade and at the removal
# Short of space, a queue copies waiting jobs only if it removes at least twice as many messages.
_FINISHED_MIN: Final = 600
_STEP_JOBS: Final = 100  # a long wait begins anew after so many, so that a slow machine has time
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
    """`deliveries`: by group, (fencing token, payload). `acks`: by group, those that were accepted. `done`:
    by group, those for which an acknowledgement was sent, whatever became of it.
    """

    sent: set[bytes] = field(default_factory=set)
    published: dict[bytes, tuple[int, int] | None] = field(default_factory=dict)
    deliveries: dict[str, list[tuple[int, bytes]]] = field(default_factory=lambda: defaultdict(list))
    acks: dict[str, list[bytes]] = field(default_factory=lambda: defaultdict(list))
    done: dict[str, set[bytes]] = field(default_factory=lambda: defaultdict(set))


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
    return _findings(wrong | _judge_groups(history, GROUPS, set(places), set(places)))


def judge_queue(history: History) -> list[str]:
    """What is wrong with a queue. It has removed finished jobs, so only the groups show what it held."""
    done_by_any = set().union(*history.done.values())
    return _findings(_judge_groups(history, QUEUE_GROUPS, done_by_any.union(history.published), history.sent))


def _judge_groups(
    history: History, groups: Mapping[str, str], required: set[bytes], possible: set[bytes]
) -> dict[str, set[bytes]]:
    wrong = {}
    for group, mode in groups.items():
        # Tokens give the cluster's order; a paused node may pass on a delivery long after it has ended.
        delivered = [one for _, one in sorted(history.deliveries[group], key=lambda pair: pair[0])]
        if mode == "partitioned":  # it repeats all from the first unacknowledged message on
            delivered = list(dict.fromkeys(delivered))
        wrong[f"{group}: never delivered"] = required - set(delivered)
        wrong[f"{group}: removed before it was done"] = required.intersection(delivered) - history.done[group]
        wrong[f"{group}: delivered, but not stored"] = set(delivered) - possible
        wrong[f"{group}: delivered out of order"] = _overtaken(delivered)
        wrong[f"{group}: acknowledged twice"] = _twice(history.acks[group])
    return wrong


def _findings(wrong: Mapping[str, set[bytes]]) -> list[str]:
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

    def __init__(self, cluster: Cluster, rng: random.Random, topic: str, groups: Mapping[str, str]) -> None:
        """Creates the groups, each with its mode, and starts the threads."""
        self.history, self._rng = History(), rng
        self.topic, self.groups = topic, groups
        self.failures: list[str] = []
        self.is_outage = True
        self.is_resting = False  # the group "resting" receives nothing
        # Of the messages whose keys never fail: how many are published, and those that each group has got.
        self._sound_count = 0
        self._seen: dict[str, set[bytes]] = {group: set() for group in groups}
        for group, mode in groups.items():
            settings = {"mode": mode, "timeout_ms": _LEASE_MS, "max_deliveries": 0}
            cluster[1].call("topic.create_group", topic=topic, group=group, timeout_s=_CALM_S, **settings)
        self._numbers = itertools.count(1)
        self.stop_producing, self.stop_consuming = threading.Event(), threading.Event()
        self.producers, self.consumers = [], []
        for node in cluster:
            for produce in (self._publish, self._write):
                self.producers.append(self._repeat(partial(produce, node), self.stop_producing))
            for group in groups:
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
        return [len(self.history.published), *(len(self.history.acks[group]) for group in self.groups)]

    def _messages(self, producer: bytes) -> list[dict[str, bytes]]:
        pause(_PAUSE_S)
        if self._sound_count > min(map(len, self._seen.values())) + _AHEAD_MAX:
            raise errors.Overloaded("the consumers lag")
        keys = [b"%s-%d" % (producer, self._rng.randrange(KEYS)) for _ in range(self._rng.randint(1, 4))]
        messages = [{"key": key, "payload": b"%s %d" % (key, next(self._numbers))} for key in keys]
        self.history.sent.update(one["payload"] for one in messages)
        return messages

    def _published(self, payload: bytes, place: tuple[int, int] | None) -> None:
        self.history.published[payload] = place
        self._sound_count += _never_fails(payload)

    def _fails(self, group: str, payload: bytes) -> bool:
        return self.is_outage and group in _FAILING_KEYS and payload.split()[0].endswith(_FAILING_KEYS[group])

    def _publish(self, node: Node) -> None:
        producer, sequence = b"socket%d" % node.number, next(self._numbers)
        messages = self._messages(producer)
        while not self.stop_consuming.is_set():
            with contextlib.suppress(*_OUTAGES), _client(node) as client:
                answer = client.call(
                    "topic.publish", topic=self.topic, messages=messages, producer=producer, sequence=sequence
                )
                for one, (partition, offset) in zip(messages, answer.result["places"], strict=True):
                    self._published(one["payload"], (partition, offset))
                return
            pause(_PAUSE_S)

    def _write(self, node: Node) -> None:
        messages = self._messages(b"file%d" % node.number)
        lines = b"".join(b"%s\t%s\n" % (one["key"], one["payload"]) for one in messages)
        with (node.mountpoint / "topics" / self.topic / "publish-keyed").open("wb", buffering=0) as file:
            file.write(lines)
            for one in messages:
                self._published(one["payload"], None)

    def _delivered(self, group: str, delivery: str, payload: bytes) -> None:
        self.history.deliveries[group].append((int(delivery.rpartition("-")[2]), payload))
        if _never_fails(payload):
            self._seen[group].add(payload)

    def _receive(self, node: Node, group: str) -> None:
        with _client(node) as client:
            call, member = partial(client.call, topic=self.topic, group=group), 0
            if self.groups[group] == "partitioned":
                member = call("topic.join", name=f"n{node.number}").result
            while not self.stop_consuming.is_set():
                if self.is_resting and group == "resting":
                    pause(_PAUSE_S)
                    continue
                if member:
                    call("topic.heartbeat", member=member)
                found = call("topic.receive", limit=20, wait_ms=500, member=member).items
                for one in found:
                    self._delivered(group, one["id"], one["payload"])
                if self._rng.random() < _ABANDONED:
                    return
                failed = [one["id"] for one in found if self._fails(group, one["payload"])]
                done = {one["id"]: one["payload"] for one in found if one["id"] not in failed}
                if failed:
                    call("topic.nack", ids=failed, delay_ms=_RETRY_S * 1000)
                self.history.done[group].update(done.values())
                refused = call("topic.ack", ids=list(done)).result if done else []
                self.history.acks[group].extend([done[one] for one in done if one not in refused])

    def _read(self, node: Node, group: str) -> None:
        folder = node.mountpoint / "topics" / self.topic / "groups" / group
        descriptor = os.open(folder / "next", os.O_RDONLY | os.O_NONBLOCK)
        try:
            delivery, _, payload = os.read(descriptor, 4096).partition(b"\n")
        finally:
            os.close(descriptor)
        self._delivered(group, delivery.decode(), payload)
        if self._rng.random() < _ABANDONED:
            return
        if self._fails(group, payload) or self._rng.random() < _ABANDONED:
            with (folder / "nack").open("wb", buffering=0) as file:
                file.write(b"%s %d\n" % (delivery, _RETRY_S))
            return
        self.history.done[group].add(payload)
        with (folder / "ack").open("wb", buffering=0) as file:
            file.write(delivery + b"\n")
            self.history.acks[group].append(payload)


def _never_fails(payload: bytes) -> bool:
    return not payload.split()[0].endswith(tuple(_FAILING_KEYS.values()))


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


def _groups(node: Node, topic: str) -> list[Any]:
    with contextlib.suppress(*_OUTAGES), _client(node) as client:
        return client.call("topic.groups", topic=topic).items
    return []


def _expect(cluster: Cluster, loads: Sequence[Load], what: str, holds: Callable[[], bool]) -> None:
    def failures() -> list[str]:
        return [failure for load in loads for failure in load.failures]

    cluster.extend()
    if not wait_for(lambda: bool(failures()) or holds(), _CALM_S) or failures():
        cause = "\n".join(failures()) or f"waited {_CALM_S:g} s for {what}"
        groups = [_groups(cluster[1], load.topic) for load in loads]
        raise Broken(f"{cause}\n{groups}\n{cluster.describe()}")


def _strike(nemesis: Nemesis, loads: Sequence[Load], kind: str) -> str:
    def progress() -> list[int]:
        return [count for load in loads for count in load.progress()]

    nemesis.cluster.extend()
    fault = nemesis.strike(kind)
    nemesis.heal()
    before, healed_s = progress(), time.monotonic()
    _expect(
        nemesis.cluster,
        loads,
        f"progress after {fault}",
        lambda: all(map(int.__gt__, progress(), before, strict=False)),
    )
    return (
        f"{kind:10} nodes {list(fault.nodes)}: {fault.seconds} s, "
        f"progress {time.monotonic() - healed_s:.1f} s after the heal; {before[0]:,} published"
    )


def _await_waiting_jobs(cluster: Cluster, load: Load) -> None:
    """Waits until an outage holds up jobs in each competing group."""

    def count(group: str) -> int:
        unfinished = set(load.history.published) - load.history.done[group]
        return sum(payload.split()[0].endswith(_FAILING_KEYS[group]) for payload in unfinished)

    load.is_outage = True
    groups = load.groups.keys() & _FAILING_KEYS
    _expect(cluster, [load], "waiting jobs", lambda: min(map(count, groups)) >= _WAITING_MIN)


def _use(node: Node, old: Path, new: Path) -> None:
    """Makes a node's next daemon run the code in `new`. Its PYTHONPATH also has the tracer of `Nemesis`."""
    node.extra["PYTHONPATH"] = node.extra["PYTHONPATH"].removesuffix(str(old)) + str(new)


def _upgrade(cluster: Cluster, load: Load, release: Release) -> int:
    """Upgrades one node after another while jobs wait. Returns their number at the end."""
    _await_waiting_jobs(cluster, load)
    for node in cluster:
        cluster.extend()
        _use(node, release.path, ROOT)
        node.restart()
    _expect(
        cluster, [load], "the new level", lambda: cluster[1].call("status")["feature_level"] == levels.KNOWN
    )
    return sum(group["waiting"] for group in _groups(cluster[1], TOPIC))


def _force_removal(nemesis: Nemesis, load: Load) -> int:
    """Fills a disk until the queue removes jobs beyond some that wait.

    Returns how many it has removed, or 0 if it has passed no waiting job.
    """
    cluster = nemesis.cluster

    def firsts() -> list[int]:
        return [one["first"] for one in cluster[1].call("topic.show", topic=QUEUE)["partitions"]]

    def has_passed_waiting_job() -> bool:
        with contextlib.suppress(*_OUTAGES):
            groups = _groups(cluster[1], QUEUE)
            lanes = [pair for group in groups for pair in zip(group["partitions"], firsts(), strict=True)]
            return any(lane["committed"] < first for lane, first in lanes)
        return False

    def finished_count() -> int:
        return min(len(load.history.acks[group]) for group in load.groups)

    def has_finished(count: int) -> bool:
        return finished_count() >= count

    def has_each_group_failed() -> bool:
        return sum(bool(group["failing"]) for group in _groups(cluster[1], QUEUE)) == len(load.groups)

    load.is_outage = False
    finished_before = finished_count()
    for count in range(0, _FINISHED_MIN + 1, _STEP_JOBS):
        _expect(cluster, [load], "finished jobs", partial(has_finished, finished_before + count))
    _await_waiting_jobs(cluster, load)
    _expect(cluster, [load], "failed jobs", has_each_group_failed)
    load.is_resting = True
    unread_from = len(load.history.published)
    _expect(cluster, [load], "unread jobs", lambda: len(load.history.published) > unread_from + _WAITING_MIN)
    nemesis.disk.fill()
    cluster.extend()
    has_passed = wait_for(has_passed_waiting_job, _CALM_S)
    nemesis.heal()
    load.is_resting = False
    return sum(firsts()) if has_passed else 0


def _is_drained(node: Node, load: Load) -> bool:
    """Whether all groups have no lag. It ends long backoffs, which follow a timeout after many failures."""
    groups = _groups(node, load.topic)
    for group in groups:
        if load.topic == QUEUE and group["failing"]:
            with contextlib.suppress(*_OUTAGES, errors.NotFound), _client(node) as client:
                call = partial(client.call, topic=QUEUE, group=group["group"])
                for job in call("topic.jobs", failing=True).items:
                    if job["state"] == "delayed":
                        call("topic.retry", job=job["job"])
    return {group["lag"] for group in groups} == {0}


def _drain(cluster: Cluster, load: Load) -> None:
    def done_count() -> int:
        return sum(len(load.history.done[group]) for group in load.groups)

    def is_drained_or_at(count: int) -> bool:
        return _is_drained(cluster[1], load) or done_count() >= count

    _expect(cluster, [load], "the producers", lambda: not any(one.is_alive() for one in load.producers))
    while not _is_drained(cluster[1], load):
        _expect(cluster, [load], "lag 0", partial(is_drained_or_at, done_count() + _STEP_JOBS))
    load.stop_consuming.set()
    _expect(cluster, [load], "the consumers", lambda: not any(one.is_alive() for one in load.consumers))


def _finish(cluster: Cluster, topic: Load, queue: Load) -> list[list[bytes]]:
    for load in (topic, queue):
        load.stop_producing.set()
        load.is_outage = False
    for load in (topic, queue):
        _drain(cluster, load)
    cluster.wait_healthy(_CALM_S)
    partitions = _stored(cluster[1])
    wrong = judge(topic.history, partitions)
    wrong += [f"in the queue, {finding}" for finding in judge_queue(queue.history)]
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
    with contextlib.ExitStack() as stack:
        release = stack.enter_context(contextlib.closing(PREVIOUS()))
        cluster = stack.enter_context(Cluster(3, deadline_s=3 * _CALM_S))
        nemesis = Nemesis(cluster, rng)

        def start_load(name: str, groups: Mapping[str, str], **options: bool) -> Load:
            cluster[1].call("topic.create", topic=name, partitions=PARTITIONS, timeout_s=_CALM_S, **options)
            load = Load(cluster, random.Random(seed), name, groups)
            stack.callback(load.stop_producing.set)
            stack.callback(load.stop_consuming.set)
            return load

        for node in cluster:
            _use(node, ROOT, release.path)
        cluster.start()
        topic = start_load(TOPIC, GROUPS)
        waiting_count = _upgrade(cluster, topic, release)
        say(f"upgraded from {release.name}, with {waiting_count:,} waiting jobs")
        queue = start_load(QUEUE, QUEUE_GROUPS, queue=True)
        end_s = time.monotonic() + seconds
        kinds: list[str] = []
        while time.monotonic() < end_s:
            topic.is_outage = queue.is_outage = faults.total() // _OUTAGE_FAULTS % 2 == 0
            pause(rng.uniform(0.5, 3))
            kinds = kinds or rng.sample(list(nemesis.kinds), len(nemesis.kinds))
            faults[kinds[-1]] += 1
            say(_strike(nemesis, [topic, queue], kinds.pop()))
        removed_count = _force_removal(nemesis, queue)
        partitions = _finish(cluster, topic, queue)
        if not removed_count:  # only now, because a lost or reordered job matters more
            raise Broken("all jobs were done in order, but the queue removed none beyond a waiting one")
    return {
        "faults": faults.total(),
        **{f"faults: {kind}": count for kind, count in sorted(faults.items())},
        "messages sent": len(topic.history.sent),
        "messages acknowledged": len(topic.history.published),
        "messages stored": sum(map(len, partitions)),
        "messages waiting at the upgrade": waiting_count,
        **{f"deliveries: {group}": len(topic.history.deliveries[group]) for group in GROUPS},
        "queue: jobs acknowledged": len(queue.history.published),
        "queue: jobs removed": removed_count,
        **{f"queue: deliveries: {group}": len(queue.history.deliveries[group]) for group in QUEUE_GROUPS},
    }
