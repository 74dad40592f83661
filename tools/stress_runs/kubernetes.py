"""kube-apiserver and Vault keep their data in three members, which are restarted and killed in turn.

Objects are created, changed, deleted, listed in pages and watched. ConfigMaps bypass the API server's watch
cache, and Secrets use it. No acknowledged write may be lost, no watcher may miss or repeat a change, and all
must go on within `--pause-max`. Programs that are not on the PATH are installed from conda-forge.
"""

import argparse
import http.client
import json
import secrets
import shutil
import ssl
import subprocess
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from contextlib import closing, suppress
from itertools import count, cycle, pairwise
from typing import Any
from urllib.parse import quote

from tests.support.mount.clusters import Cluster
from tests.support.mount.networks import free_port
from tests.support.waiting import wait_for
from tools.harness.conda import installed
from tools.harness.dispatch import CLEANUP
from tools.harness.fixtures import new_cluster, scratch
from tools.stress_runs.vault_comparison.servers import Server, find_vault, running

QUICK = "--minutes 2 --period 10"
VERSION = "1.34.3"
OBJECTS = 200  # of each kind; the oldest is deleted
PAGE = 50
START_S = 300
FAILURES = OSError, http.client.HTTPException


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--minutes", type=float, default=20)
    parser.add_argument("--rate", type=float, default=2, help="new objects of each kind per second")
    parser.add_argument("--period", type=float, default=25, help="seconds between two faults")
    parser.add_argument("--pause-max", type=float, default=15, help="seconds without a success")


class Tally:
    """Runs the loops of the clients, and collects what they see."""

    def __init__(self) -> None:
        self.findings: list[str] = []
        self.successes: dict[str, list[float]] = defaultdict(list)
        self.failures: Counter[str] = Counter()
        self.over = threading.Event()

    def find(self, text: str) -> None:
        self.findings.append(text)
        print(f"FINDING {text:.600}", flush=True)

    def note(self, name: str) -> None:
        self.successes[name].append(time.monotonic())

    def repeat(self, name: str, pause_s: float, step: Callable[[], None]) -> threading.Thread:
        def loop() -> None:
            while not self.over.wait(pause_s):
                try:
                    step()
                    self.note(name)
                except FAILURES as error:
                    self.failures[name] += 1
                    print(f"  {name}: {error!r:.240}", flush=True)
                except Exception as error:
                    self.find(f"{name}: {error!r}")

        self.note(name)
        (thread := threading.Thread(target=loop, daemon=True)).start()
        return thread


class ApiServer:
    def __init__(self, urls: str) -> None:
        program = shutil.which("kube-apiserver") or installed("kube-apiserver", VERSION, "kubernetes-server")
        home, self._port, self._token = scratch(), free_port(), secrets.token_hex()
        (home / "tokens").write_text(f"{self._token},admin,admin,system:masters\n")
        subprocess.run(["openssl", "genrsa", "-out", home / "key"], check=True, capture_output=True)
        options = f"""etcd-servers={urls} etcd-compaction-interval=2m watch-cache-sizes=configmaps#0
            bind-address=127.0.0.1 advertise-address=127.0.0.1 secure-port={self._port} cert-dir={home}
            endpoint-reconciler-type=none service-cluster-ip-range=10.0.0.0/24 token-auth-file={home}/tokens
            service-account-issuer=https://localhost service-account-key-file={home}/key
            service-account-signing-key-file={home}/key allow-privileged=true"""
        command = [str(program), *(f"--{one}" for one in options.split())]
        CLEANUP.enter_context(running(command, {}, log := home / "log"))

        def is_ready() -> bool:
            time.sleep(1)
            with suppress(*FAILURES):
                self._tls = ssl.create_default_context(cafile=home / "apiserver.crt")
                self.open("GET", "/readyz").close()
                return bool(self.ask("GET", ""))
            return False

        assert wait_for(is_ready, START_S), f"kube-apiserver did not start:\n{log.read_text()[-3000:]}"

    def open(self, method: str, path: str, body: Any = None) -> http.client.HTTPResponse:
        connection = http.client.HTTPSConnection("127.0.0.1", self._port, timeout=70, context=self._tls)
        headers = {"Authorization": f"Bearer {self._token}", "Connection": "close"}
        path = path if path.startswith("/") else f"/api/v1/namespaces/default/{path}"
        connection.request(method, path, body and json.dumps(body), headers)
        if (response := connection.getresponse()).status >= 300:
            with response:
                raise OSError(response.status, response.read())
        return response

    def ask(self, method: str, path: str, body: Any = None) -> Any:
        with closing(self.open(method, path, body)) as response:
            return json.load(response)


def version_of(item: Any) -> tuple[str, int]:
    return item["metadata"].get("name", ""), int(item["metadata"]["resourceVersion"])


class Objects:
    """The writer, the lister and the watcher of one kind."""

    def __init__(self, api: ApiServer, kind: str, tally: Tally) -> None:
        self._api, self.kind, self._tally, self._numbers = api, kind, tally, count()
        self._written: set[tuple[str, int]] = set()
        self._living: dict[str, int] = {}  # acknowledged, and no deletion was sent
        self._events: list[tuple[str, int, str]] = []
        self._lists: list[tuple[int, dict[str, int]]] = []
        self._watched = version_of(api.ask("GET", kind))[1]

    def write(self) -> None:
        name = f"o{next(self._numbers)}"
        item: Any = {"metadata": {"name": name}}
        for method, path in ("POST", self.kind), ("PUT", f"{self.kind}/{name}"):
            item = self._api.ask(method, path, item | {"data": {"a": secrets.token_hex(512)}})
            self._written.add(version_of(item))
            self._living[name] = version_of(item)[1]
        if len(self._living) > OBJECTS:
            del self._living[oldest := next(iter(self._living))]
            self._api.ask("DELETE", f"{self.kind}/{oldest}")

    def read(self) -> None:
        before, pages = dict(self._living), [self._api.ask("GET", f"{self.kind}?limit={PAGE}")]
        while more := pages[-1]["metadata"].get("continue"):
            pages.append(self._api.ask("GET", f"{self.kind}?limit={PAGE}&continue={quote(more)}"))
        listed = dict(version_of(item) for page in pages for item in page["items"])
        left = len(listed)
        for page in pages:
            left -= len(page["items"])
            assert page["metadata"].get("remainingItemCount", 0) == left, "a page has a wrong count"
        lost = [name for name, at in before.items() if name in self._living and listed.get(name, 0) < at]
        assert not lost, f"acknowledged, but not listed: {lost}"
        self._lists.append((version_of(pages[0])[1], listed))

    def watch(self) -> None:
        with closing(self._api.open("GET", f"{self.kind}?watch=1&resourceVersion={self._watched}")) as lines:
            for event in map(json.loads, lines):
                if event["type"] == "ERROR":
                    raise OSError(event["object"])
                name, at = version_of(event["object"])
                assert at > self._watched, f"{name} at {at} came after {self._watched}"
                self._events.append((name, at, event["type"]))
                self._watched = at
                self._tally.note(f"watch {self.kind}")

    def verify(self) -> None:
        """The events must include each acknowledged write, and lead to each list."""
        self.read()
        time.sleep(5)  # for the last events
        if missed := self._written - {event[:2] for event in self._events}:
            self._tally.find(f"the watcher of {self.kind} missed {sorted(missed)}")
        for revision, listed in self._lists:
            last = {name: (at, kind) for name, at, kind in self._events if at <= revision}
            if listed != {name: at for name, (at, kind) in last.items() if kind != "DELETED"}:
                self._tally.find(f"the list of {self.kind} at {revision} differs from the events")


class Vault:
    def __init__(self, urls: str) -> None:
        home, self._server, self._written = scratch(), Server(free_port()), list[str]()
        address = f"127.0.0.1:{self._server.port}"
        (home / "vault.hcl").write_text(f"""
            storage "etcd" {{ address = "{urls}", ha_enabled = "true" }}
            listener "tcp" {{ address = "{address}", tls_disable = true }}
            api_addr = "http://{address}"
            disable_clustering = true
            disable_cache = true
            disable_mlock = true
        """)
        command = [find_vault(), "server", f"-config={home}/vault.hcl"]
        CLEANUP.enter_context(running(command, self._server.environment(home), log := home / "log"))
        assert wait_for(self._server.answers, START_S), f"Vault did not start:\n{log.read_text()[-3000:]}"
        self._token = self._server.open()

    def write(self) -> None:
        name = secrets.token_hex(8)
        try:
            self._server.ask("POST", f"old/{name}", self._token, name=name)
        except AssertionError as refusal:
            raise OSError(str(refusal)) from None
        self._written.append(name)

    def verify(self) -> None:
        listed = self._server.ask("LIST", "old/", self._token)["data"]["keys"]
        assert not (lost := set(self._written) - set(listed)), f"Vault has lost {lost}"
        for name in self._written:
            assert self._server.ask("GET", f"old/{name}", self._token)["data"] == {"name": name}


def disturb(cluster: Cluster, seconds: float, period_s: float) -> None:
    """Restarts, crashes and kills the leader and the followers in turn."""
    began, faults = time.monotonic(), cycle(("restart", "kill", "crash"))
    for number in count():
        time.sleep(period_s)
        if time.monotonic() > began + seconds:
            return
        leader, fault = cluster.wait_leader(), next(faults)
        node = [one for one in cluster if one is not leader][number // 2 % 2] if number % 2 else leader
        print(
            f"{time.monotonic() - began:4.0f} s: {fault} {node}{', the leader' * (node is leader)}",
            flush=True,
        )
        getattr(node, fault)()
        if fault == "kill":
            time.sleep(period_s)
            node.start()


def run(arguments: argparse.Namespace) -> int:
    cluster, tally, addresses = new_cluster(), Tally(), [f"127.0.0.1:{free_port()}" for _ in range(3)]
    for node, address in zip(cluster, addresses, strict=True):
        node.options = f"etcd={address}"
    cluster.start()
    urls = ",".join(f"http://{address}" for address in addresses)
    vault, api = Vault(urls), ApiServer(urls)
    kinds = [Objects(api, kind, tally) for kind in ("configmaps", "secrets")]
    loops = [tally.repeat("write vault", 1 / arguments.rate, vault.write)]
    for one in kinds:
        tally.repeat(f"watch {one.kind}", 0.5, one.watch)
        loops.append(tally.repeat(f"write {one.kind}", 1 / arguments.rate, one.write))
        loops.append(tally.repeat(f"list {one.kind}", 2, one.read))
    disturb(cluster, 60 * arguments.minutes, arguments.period)
    tally.over.set()
    ended = time.monotonic()
    for loop in loops:
        loop.join()
    for name, times in sorted(tally.successes.items()):
        pause_s = max(later - earlier for earlier, later in pairwise([*times, ended]))
        print(f"{name}: {len(times) - 1} done, {tally.failures[name]} failed, longest pause {pause_s:.1f} s")
        if pause_s > arguments.pause_max:
            tally.find(f"{name} paused for {pause_s:.1f} s")
    for client in (*kinds, vault):
        client.verify()
    for node in cluster:
        if "Traceback" in (log := node.new_log()):
            tally.find(f"{node} logged a traceback")
            print(log[log.index("Traceback") :][:3000])
    if len(set(cluster.digests().values())) != 1:
        tally.find("the states of the members differ")
    print(f"findings: {len(tally.findings)}")
    return 1 if tally.findings else 0
