"""The small requests whose latency `tools/bench neighbours` measures, all at one follower.

A probe is an open loop: each request has a planned start from which it is timed, so a slow answer does not
hide the requests that would have come meanwhile.
"""

import json
import math
import mmap
import random
import time
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from tools.benchmarks.neighbour_parts.lab import LIGHT_UID, Http, Lab, in_threads, read, write

_THREADS = 4  # so many requests of a probe can be under way
Request = Callable[[], object]


def _read_key(lab: Lab, thread: int) -> Request:
    return partial(read, lab.follower.mountpoint / "kv/db")


def _read_secret(lab: Lab, thread: int) -> Request:
    return partial(read, lab.follower.mountpoint / "secrets/secret/db")


def _write_key(lab: Lab, thread: int) -> Request:
    return lambda: write(lab.follower.mountpoint / f"kv/probe/{thread}", b"%f" % time.monotonic())


def _read_secret_by_http(lab: Lab, thread: int) -> Request:
    return partial(lab.vault(lab.follower, lab.light_token), "/v1/secret/data/db")


def _renew_lease(lab: Lab, thread: int) -> Request:
    etcd = Http(lab.etcd_ports[lab.follower])
    lease = {"ID": json.loads(etcd("/v3/lease/grant", {"TTL": 3600}))["ID"]}
    return lambda: json.loads(etcd("/v3/lease/keepalive", lease))["result"]["TTL"]


class Probe(NamedTuple):
    per_second: int
    uid: int
    new_request: Callable[[Lab, int], Request]  # for the thread with that number


PROBES = {
    "read key": Probe(20, LIGHT_UID, _read_key),
    "read secret": Probe(20, LIGHT_UID, _read_secret),
    "write key": Probe(10, 0, _write_key),
    "secret by HTTP": Probe(10, 0, _read_secret_by_http),
    "renew lease": Probe(10, 0, _renew_lease),
}


class ProbeRun:
    """The requests of one probe between two times. One that fails or gets no answer takes for ever."""

    def __init__(self, lab: Lab, probe: Probe, rate: float, begin_s: float, end_s: float) -> None:
        self._lab = lab
        self._probe = probe
        self._interval_s = 1 / (probe.per_second * rate)
        self._begin_s = begin_s
        count = max(1, int((end_s - begin_s) / self._interval_s))
        self.latencies_s = memoryview(mmap.mmap(-1, 8 * count)).cast("d")  # shared with `run`'s process
        for slot in range(count):
            self.latencies_s[slot] = math.inf

    def run(self) -> None:
        in_threads(_THREADS, self._run_thread)

    def _run_thread(self, thread: int) -> None:
        request = self._probe.new_request(self._lab, thread)
        request()  # it connects
        for slot in range(thread, len(self.latencies_s), _THREADS):
            # The jitter keeps the probes out of step.
            planned_s = self._begin_s + (slot + random.random()) * self._interval_s
            time.sleep(max(0.0, planned_s - time.monotonic()))
            request()
            self.latencies_s[slot] = time.monotonic() - planned_s

    def is_complete(self) -> bool:
        return math.inf not in self.latencies_s.tolist()
