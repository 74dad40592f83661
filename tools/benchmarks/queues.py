"""Measures what waiting jobs cost other requests, and compares groups without failures with a release.

    tools/bench queues                      a queue with 100,000 waiting jobs beside one with none
    tools/bench queues --against 0.9.0      groups without failures, in this checkout and in that release

The jobs either have failed once and wait for a day, each with a key of its own, or are all behind one key.
Each case has a node of its own, and the nodes take turns. The figures are the daemon's CPU time in µs, as
medians of the rounds, and the growth of its anonymous memory.
"""

import itertools
import time

from tests.support.mount.mounting import read_pid
from tools.harness.dispatch import CLEANUP
from tools.harness.figures import cpu_s, in_turn, median_ratio, memory_mib, new_samples, report
from tools.harness.fixtures import ROOT, connect, new_cluster
from tools.harness.sources import release_or_checkout

QUICK = "--jobs 100 --rounds 1 --count 2"
PAYLOAD = bytes(100)
BATCH = 1_000
FAILED_AT_ONCE = 100
DAY_MS = 86_400_000
SETTLE_S = 3  # for the applier to write the last rows


class Subject:
    """A node with the topic `t` and its group `g`."""

    def __init__(self, source=ROOT, **settings):
        (node,) = new_cluster(1, source=source).start()
        self.pid = read_pid(node.state / "daemon.pid")
        self.client = CLEANUP.enter_context(connect(node))
        self.numbers = itertools.count()
        self.client.call("topic.create", topic="t", **settings)
        self.ask("create_group", timeout_ms=DAY_MS)

    def ask(self, method, **params):
        return self.client.call(f"topic.{method}", topic="t", group="g", **params)

    def new_keys(self, count):
        return [b"%d" % next(self.numbers) for _ in range(count)]

    def publish(self, keys):
        self.client.call(
            "topic.publish", topic="t", messages=[{"payload": PAYLOAD, "key": key} for key in keys]
        )

    def receive(self, limit):
        return [job["id"] for job in self.ask("receive", limit=limit).items]

    def work(self, count, limit):
        """Receives and acknowledges `count` jobs."""
        while count > 0:
            ids = self.receive(limit)
            self.ask("ack", ids=ids)
            count -= len(ids)

    def fill(self, count, *, has_one_key):
        """Makes `count` jobs wait. Returns the seconds that this took, and the growth of the memory."""
        self.publish(self.new_keys(BATCH))  # the first large batch grows the memory of any daemon
        self.work(BATCH, BATCH)
        before_mib, began = memory_mib(self.pid), time.monotonic()
        for done in range(0, count, BATCH):
            size = min(BATCH, count - done)
            self.publish([b"busy"] * size if has_one_key else self.new_keys(size))
            while self.ask("groups").items[0]["waiting"] < done + size:
                self.ask("nack", ids=self.receive(FAILED_AT_ONCE), delay_ms=DAY_MS, reason="exit code 73")
        took_s = time.monotonic() - began
        time.sleep(SETTLE_S)
        return took_s, memory_mib(self.pid) - before_mib

    def cost_us(self, count, work):
        before_s = cpu_s(self.pid)
        work()
        return 1e6 * (cpu_s(self.pid) - before_s) / count

    def requests(self, count):
        """Returns the cost of each kind of request, for jobs with keys."""
        return {
            "publish": self.cost_us(count, lambda: [self.publish([key]) for key in self.new_keys(count)]),
            "receive and acknowledge": self.cost_us(2 * count, lambda: self.work(count, 1)),
            "publish, receive, fail, receive, acknowledge": self.cost_us(
                5 * count, lambda: [self.fail_once() for _ in range(count)]
            ),
            "describe the group": self.cost_us(count, lambda: [self.ask("groups") for _ in range(count)]),
        }

    def fail_once(self):
        self.publish(self.new_keys(1))
        self.ask("nack", ids=self.receive(1), delay_ms=1)
        time.sleep(0.002)
        self.work(1, 1)

    def drains(self, count):
        """Returns the cost of a job, for several ways to drain a topic without failures."""
        costs = {}
        for name, keys, limit in (
            ("one at a time", [b""] * count, 1),
            ("one at a time, with keys", self.new_keys(count), 1),
            ("batches of 100", self.new_keys(BATCH), 100),
            ("batches of 100, 10 keys", [b"%d" % (number % 10) for number in range(BATCH)], 100),
        ):
            self.publish(keys)
            costs[name] = self.cost_us(len(keys), lambda: self.work(len(keys), limit))  # noqa: B023 – called now
        return costs


def compare(subjects, measure, arguments, results):
    """Measures each subject in each round, and adds the ratios to the first subject."""
    for number in range(-1, arguments.rounds):  # the first round is not counted
        for name in in_turn(subjects, number + 1):
            for row, cost in measure(subjects[name], arguments.count).items():
                if number >= 0:
                    results[row][name].append(cost)
    base, *others = subjects
    for row in [row for row in results.values() if base in row]:
        for name in others:
            row[f"{name} ÷ {base}"] = median_ratio(row[name], row[base])


def add_arguments(parser):
    parser.add_argument("--against", type=release_or_checkout, help="a release, or a built checkout")
    parser.add_argument("--jobs", type=int, default=100_000, help="that wait")
    parser.add_argument("--count", type=int, default=10, help="requests of each kind in a round")
    parser.add_argument("--rounds", type=int, default=60)


def run(arguments):
    results = new_samples()
    if arguments.against:
        compare({"before": Subject(arguments.against), "now": Subject()}, Subject.drains, arguments, results)
        report(arguments, "µs for a job", results)
        return
    subjects = {name: Subject(queue=True) for name in ("none", "retries", "one key")}
    fills = {
        name: subjects[name].fill(arguments.jobs, has_one_key=name == "one key")
        for name in list(subjects)[1:]
    }
    subjects["none"].fill(0, has_one_key=False)
    compare(subjects, Subject.requests, arguments, results)
    for name, (took_s, grown_mib) in fills.items():
        results["seconds until all jobs wait"][name] = took_s
        results["growth of the memory, MiB"][name] = grown_mib
    report(arguments, "µs for a request", results)
