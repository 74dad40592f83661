"""Runs SQLite, a counter under flock and a log on two clients, through the events of an ordinary day.

Each client has a database in WAL mode, and both share one with a rollback journal, the counter and the log.
Members are rebooted and killed, the network breaks, a client sleeps, and export, token and CA are changed.
Nothing may be lost or doubled. Only a sleep during which the other client took the lock may cause an error.
Every event happens at least once. Needs root and /dev/fuse.
"""

import argparse
import itertools
import json
import math
import shutil
import signal
import sqlite3
import subprocess
import sys
import threading
import time
from collections import Counter, defaultdict
from contextlib import closing
from pathlib import Path

from aspenfs.features.client_mounts.core.export import PATHS_MAX
from tests.support.mount.clients import ClientHost, add_client, make_export, open_secrets
from tests.support.mount.networks import usable_network
from tests.support.waiting import wait_for
from tools.harness.dispatch import CLEANUP
from tools.harness.fixtures import DEADLINE_S, new_cluster
from tools.stress_runs import client_programs

QUICK = "--minutes 0 --pause 1 --haste 3 --events export,token,ca"
EVENTS = ("cut", "export", "token", "reboot", "ca", "sleep", "kill")
HOME = "files/work"
WAIT_S = 300
CUT_S = 6  # longer than a connection bears silence


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--minutes", type=float, default=5)
    parser.add_argument("--pause", type=float, default=5, help="seconds between events")
    parser.add_argument("--sleep", type=float, default=60, help="seconds for which a client sleeps")
    parser.add_argument("--haste", type=float, default=1, help="the programs work so many times as fast")
    parser.add_argument("--events", default=",".join(EVENTS), help="default: %(default)s")
    parser.add_argument("--options", default="hard", help="of the clients' mounts; default: %(default)s")
    parser.add_argument("--logs", type=Path, metavar="DIR", help="copy the daemons' logs there at the end")


def say(*words):
    print(" ".join(map(str, (time.strftime("%X"), *words))) + "\n", end="")


class Program:
    """A process of `client_programs.py`. A step that began before `excused_until_s` may fail."""

    def __init__(self, name, host, scene):
        self.name, self.host, self.file = name, host, client_programs.PROGRAMS[name][0].format(host.number)
        self.stored_at_s = self.excused_until_s = 0.0
        command = [sys.executable, "-IS", client_programs.__file__, name, str(host.number)]
        self.process = subprocess.Popen(
            [*command, host.mountpoint / HOME, str(scene.haste)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        CLEANUP.callback(self.process.kill)
        self.reader = threading.Thread(target=self._read, args=[scene], daemon=True)
        self.reader.start()

    def __repr__(self):
        return f"{self.name} on {self.host}"

    def _read(self, scene):
        for begun_s, outcome, detail in map(json.loads, self.process.stdout):
            if outcome == "stored":
                scene.acknowledge(self.file, detail)
                self.stored_at_s = begun_s
                continue
            scene.counts[f"errors in {self.file}"] += 1
            if outcome == "error" and begun_s < self.excused_until_s:
                say(f"  allowed: {self}: {detail}")
            else:
                scene.found(f"{self}: {detail}")


class Scene:
    def __init__(self, arguments):
        self.counts, self.event, self.sleep_s = Counter(findings=0), "start", arguments.sleep
        self.told, self._reported = defaultdict(dict), set()  # by file, and by place in it: an item
        self.haste = arguments.haste
        self.cluster = new_cluster(3, usable_network(5))
        open_secrets(self.cluster.start())
        self.member, self.paths = self.cluster[1], [HOME]
        self.home = self.member.mountpoint / HOME
        self.member.sh(f"mkdir {HOME}; echo 0 > {HOME}/counter; touch {HOME}/log")
        for name, mode in (("shared", "DELETE"), ("wal-4", "WAL"), ("wal-5", "WAL")):
            with closing(sqlite3.connect(self.home / f"{name}.db")) as database:
                database.executescript(f"PRAGMA journal_mode={mode}; CREATE TABLE items (item)")
        make_export(self.member, "work", HOME)
        self.clients = [
            ClientHost(n, self.cluster.network, arguments.options, deadline_s=DEADLINE_S) for n in (4, 5)
        ]
        for host in self.clients:
            CLEANUP.callback(host.close)
        for host in self.clients:
            host.attach(add_client(self.member, "work", f"c{host.number}"))
        self.hosts = [*self.cluster, *self.clients]
        self.programs = [
            Program(name, host, self) for host in self.clients for name in client_programs.PROGRAMS
        ]

    # --- events ---

    def cut(self, host, seconds=CUT_S):
        for member in self.cluster:
            self.cluster.part(host, member)
        time.sleep(seconds)
        self.cluster.network.mend()

    def export(self, host):
        if len(self.paths) < PATHS_MAX:
            self.paths.append(f"files/more-{len(self.paths)}")
            (self.member.mountpoint / self.paths[-1]).mkdir()
        self.member.aspen("export", "create", "work", *self.paths, "--replace")
        assert wait_for((host.mountpoint / self.paths[-1]).exists, WAIT_S), "the new path does not appear"

    def token(self, host):
        host.attach(self.member.aspen("client", "rotate", f"c{host.number}", "--overlap=2m", "-q").decode())

    def ca(self, host):
        self.member.insist("ca", "rotate", "--overlap=1h")

    def reboot(self, host):
        for member in self.cluster:
            say(" ", member)
            member.stop()
            self._start(member)

    def kill(self, host):
        say(" ", member := self.cluster[host.wait_connected()])
        member.kill()
        time.sleep(CUT_S)
        self._start(member)

    def _start(self, member):
        member.start()
        self.cluster.wait_healthy(WAIT_S, lag_max=100)
        open_secrets(self.cluster)

    def sleep(self, host):
        asleep, begun_s = [one for one in self.programs if one.host is host], time.monotonic()
        host.pause()
        for program in asleep:
            program.process.send_signal(signal.SIGSTOP)
        self.cut(host, self.sleep_s)
        taken = {one.file for one in self.programs if one.stored_at_s > begun_s} - {"log"}
        for program in asleep:
            if program.file in taken:
                program.excused_until_s = math.inf
            program.process.send_signal(signal.SIGCONT)
        host.resume()

    def disturb(self, event):
        host, self.event = self.clients[self.counts[event] % 2], event
        say(event, "" if event in ("export", "ca", "reboot") else host)
        self.counts[event] += 1
        getattr(self, event)(host)
        self.settle()

    # --- judging ---

    def found(self, text):
        say(f"FINDING after {self.event}: {text}")
        self.counts["findings"] += 1

    def acknowledge(self, file, items):
        for item in items:
            if earlier := self.told[file].get(place := item.partition(":")[0]):
                self.found(f"{file}: an update is lost: {item!r} has the place of {earlier!r}")
            self.told[file][place] = item

    def settle(self):
        """Waits until each program has succeeded again, and checks what can be checked while they run."""
        now_s = time.monotonic()

        def stuck():
            for one in self.programs:
                assert one.process.poll() is None, f"{one} has ended with {one.process.returncode}"
            return [one for one in self.programs if one.stored_at_s < now_s]

        if not wait_for(lambda: not stuck(), WAIT_S / 6):
            say(f"  waiting for {stuck()}\n{self.member.sh('cat cluster/locks; ls -i ' + HOME)}")
        assert wait_for(lambda: not stuck(), WAIT_S), f"no success in {WAIT_S} s: {stuck()}"
        for program in self.programs:
            program.excused_until_s = min(program.excused_until_s, time.monotonic())
        self.check_logs()

    def check_logs(self):
        told = list(self.told["log"])
        lines = (self.home / "log").read_text(errors="replace").split("\n")[:-1]
        self.compare("log", told, lines)
        for host in self.clients:
            own = [(len(line), line) for line in lines if line.startswith(f"{host.number} ")]
            self.report("log", "out of order", {b[1] for a, b in itertools.pairwise(own) if a > b})
        for host in self.hosts:
            if "Traceback" in (log := host.new_log()):
                self.found(f"{host}: {log[log.index('Traceback') :][:3000]}")

    def compare(self, file, told, stored):
        self.report(file, "lost", set(told) - set(stored))
        counts = Counter(item.rpartition(":")[2] for item in stored)
        self.report(file, "doubled", {item for item, count in counts.items() if count > 1})

    def report(self, file, fault, items):
        if new := sorted(item for item in items if (file, fault, item) not in self._reported):
            self._reported.update((file, fault, item) for item in new)
            self.found(f"{file}: {len(new)} items are {fault}: {new[:5]}")

    def finish(self):
        for program in self.programs:
            program.process.stdin.close()
        for program in self.programs:
            assert not program.process.wait(WAIT_S), f"{program} has crashed"
            program.reader.join()
        self.event = "the end"
        self.check_logs()
        for path in self.home.glob("*.db"):
            with closing(sqlite3.connect(path, timeout=WAIT_S)) as database:
                self.report(path.name, "damaged", set(database.execute("PRAGMA integrity_check")) - {("ok",)})
                rows = [row for (row,) in database.execute("SELECT rowid || ': ' || item FROM items")]
            self.compare(path.name, self.told[path.name].values(), rows)
        value, told = int((self.home / "counter").read_text()), len(self.told["counter"])
        if not 0 <= value - told <= self.counts["errors in counter"]:
            self.found(f"the counter is {value} after {told} increments")


def run(arguments: argparse.Namespace) -> int:
    events = arguments.events.split(",")
    if not set(events) <= set(EVENTS):
        arguments.parser.error(f"the events are {', '.join(EVENTS)}")
    scene = Scene(arguments)
    end_s = time.monotonic() + 60 * arguments.minutes
    try:
        scene.settle()
        for number, event in enumerate(itertools.cycle(events)):
            if number >= len(events) and time.monotonic() >= end_s:
                break
            scene.disturb(event)
            time.sleep(arguments.pause)
        scene.finish()
    except (AssertionError, OSError, sqlite3.Error, subprocess.SubprocessError) as error:
        scene.found(f"the run cannot go on: {error}")
    finally:
        for host in scene.hosts if arguments.logs else ():
            arguments.logs.mkdir(parents=True, exist_ok=True)
            shutil.copy(host.state / "daemon.log", arguments.logs / f"{host.number}.log")
    scene.counts.update({f"items in {file}": len(items) for file, items in scene.told.items()})
    for name, count in sorted(scene.counts.items()):
        print(f"{count:9,}  {name}")
    return int(bool(scene.counts["findings"]))
