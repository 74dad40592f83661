"""Replaces a key and a secret from four hosts, through restarts and failovers, while programs read them.

Three members and a client each have a writer, and readers in Python, Node and cat; etcdctl watches the key.
It is a fault if one of them sees a value that nobody wrote, or if a write to the key fails, is missing or is
stored twice while no daemon is killed. Needs root, /dev/fuse, node and etcdctl.
"""

import argparse
import base64
import itertools
import json
import random
import subprocess
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from tests.support.mount import whole_readers
from tests.support.mount.clients import ClientHost, make_export, open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.networks import free_port, usable_network
from tests.support.mount.whole_readers import SIZES, is_whole, value
from tests.support.waiting import wait_for
from tools.harness.dispatch import CLEANUP

QUICK = "--minutes 0.2"
KEY, SECRET = "kv/config.json", "secrets/secret/config"
COMMANDS = ('cat "$0" > "$1"', 'echo "$(cat "$0")" > "$1"', 'cp "$0" "$1"', 'tee "$1" < "$0" > /dev/null')
EVENTS = ("restart", "restart", "failover", "restart", "restart", "crash")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--minutes", type=float, default=10, help="default: %(default)s")
    parser.add_argument(
        "--pause", type=float, default=15, help="seconds between events; default: %(default)s"
    )


class Scene:
    def __init__(self, seconds):
        deadline_s = seconds + 900
        self.cluster = CLEANUP.enter_context(Cluster(3, network=usable_network(4), deadline_s=deadline_s))
        self.address = f"127.0.0.1:{free_port()}"
        self.cluster[1].options = f"etcd={self.address}"
        open_secrets(self.cluster.start())
        self.client = CLEANUP.enter_context(
            closing(ClientHost(4, self.cluster.network, deadline_s=deadline_s))
        )
        self.hosts = [*self.cluster, self.client.attach(make_export(self.cluster[1]))]
        self.put("first")
        self.is_over, self.findings, self.counts = threading.Event(), [], Counter()
        self.kills = 0  # odd from a kill until the cluster has recovered
        self.promised, self.watched, self.watcher = [], Counter(), None

    def put(self, name):
        for path in (KEY, SECRET):
            (self.cluster[1].mountpoint / path).write_bytes(value(name, 0))

    def found(self, text):
        print("FINDING", text, flush=True)
        self.findings.append(text)

    def write(self, host):
        source = host.base / "value"
        for number in itertools.takewhile(lambda _: not self.is_over.wait(0.1), itertools.count()):
            name, path, kills = f"{host.number}-{number}", (KEY, SECRET)[number % 2], self.kills
            source.write_bytes(value(name, random.choice(SIZES)))
            command = random.choice(("bash", "dash")), "-c", random.choice(COMMANDS)
            done = subprocess.run(
                [*command, source, host.mountpoint / path], capture_output=True, check=False
            )
            self.counts[f"writes of {path}" + " that failed" * bool(done.returncode)] += 1
            if path == KEY and kills == self.kills and not kills % 2:
                if done.returncode:
                    self.found(f"{host}: {command}: {done.stderr.decode()}")
                else:
                    self.promised.append(name)

    def watch(self):
        """Follows the key until its value `last`, with a new etcdctl whenever one ends."""
        since = []
        while "last" not in self.watched and self.cluster[1].base.exists():
            command = ["etcdctl", "--endpoints", self.address, "watch", "-w", "json", *since, KEY[3:]]
            pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
            with subprocess.Popen([*self.cluster.network.place(1), *command], **pipes) as self.watcher:
                for event in (event for line in self.watcher.stdout for event in json.loads(line)["Events"]):
                    content = base64.b64decode(event["kv"].get("value", ""))
                    since = ["--rev", str(event["kv"]["mod_revision"] + 1)]
                    if is_whole(content):
                        self.watched[json.loads(content)["id"]] += 1
                    else:
                        self.found(f"etcdctl: {len(content)} bytes, {content[:50]}")
            time.sleep(0.5)

    def end_watch(self):
        self.watched["last"] += 0
        if self.watcher is not None:
            self.watcher.kill()

    def start_readers(self, seconds):
        for host in self.hosts:
            paths = host.mountpoint / KEY, host.mountpoint / SECRET
            for name, *command in (
                (
                    "Python and cat",
                    sys.executable,
                    whole_readers.__file__,
                    str(seconds),
                    "fstat,blocks,sendfile,cat",
                ),
                ("Node", "node", "-e", whole_readers.NODE, str(seconds)),
            ):
                reader = CLEANUP.enter_context(subprocess.Popen([*command, *paths], stdout=subprocess.PIPE))
                CLEANUP.callback(reader.kill)
                yield name, host, reader

    def disturb(self, event, host):
        host = self.cluster.wait_leader() if event == "failover" else host
        print(time.strftime("%X"), event, host, flush=True)
        self.counts[event] += 1
        if event == "restart":
            host.restart()
            return
        self.kills += 1
        if event == "crash":
            host.crash()
        else:
            host.kill()
            self.cluster.wait_leader(but=host)
            host.start()
        open_secrets(self.cluster)
        self.client.wait_connected()
        self.kills += 1


def run(arguments: argparse.Namespace) -> int:
    seconds = 60 * arguments.minutes
    scene = Scene(seconds)
    threads = CLEANUP.enter_context(ThreadPoolExecutor(5))
    CLEANUP.callback(scene.end_watch)
    CLEANUP.callback(scene.is_over.set)
    threads.submit(scene.watch)
    assert wait_for(lambda: scene.put("first") or bool(scene.watched), 60), "etcdctl sees nothing"
    end_s, readers = time.monotonic() + seconds, list(scene.start_readers(seconds))
    writers = [threads.submit(scene.write, host) for host in scene.hosts]
    turns = {event: itertools.cycle(scene.hosts) for event in EVENTS}
    for event in itertools.cycle(EVENTS):
        time.sleep(max(0, min(arguments.pause, end_s - time.monotonic())))
        if time.monotonic() >= end_s:
            break
        scene.disturb(event, next(turns[event]))
    scene.is_over.set()
    for writer in writers:
        writer.result()
    for name, host, reader in readers:
        result = json.loads(reader.communicate()[0])
        scene.counts[f"reads by {name}"] += result["reads"]
        scene.counts.update(
            {f"reads that failed on {host}: {cause}": count for cause, count in result["errors"].items()}
        )
        for wrong in result["wrong"]:
            scene.found(wrong)
    scene.put("last")
    assert wait_for(lambda: "last" in scene.watched, 180), "etcdctl has not seen the last value"
    scene.counts["values that etcdctl saw"] = scene.watched.total()
    if wrong := {name: scene.watched[name] for name in scene.promised if scene.watched[name] != 1}:
        scene.found(f"writes that were not stored exactly once: {wrong}")
    for host in scene.hosts:
        if "Traceback" in (log := host.new_log()):
            scene.found(f"{host}: {log[log.index('Traceback') :][:3000]}")
    for name, count in sorted((scene.counts | Counter(findings=len(scene.findings))).items()):
        print(f"{count:9,}  {name}")
    return int(bool(scene.findings))
