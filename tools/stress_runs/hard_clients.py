"""Runs venv, tar, git and a log on two `hard` clients, while members are killed, frozen and cut off.

Each job runs again and again in a new directory, which must then equal the same job's on a local disk. Both
clients append to one log through tee(1), and follow it with tail(1). No program may fail or complain, and no
line may be lost, doubled or out of order. Each fault hits the member of one client. Needs root and /dev/fuse.
"""

import argparse
import itertools
import os
import random
import shlex
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from pathlib import Path

from tests.support.mount.clients import ClientHost, add_client, make_export, open_secrets
from tests.support.mount.networks import usable_network
from tests.support.waiting import wait_for
from tools.harness.dispatch import CLEANUP
from tools.harness.fixtures import DEADLINE_S, new_cluster

QUICK = "--minutes 0 --pause 1 --events kill --jobs tar,git"
EVENTS = ("kill", "freeze", "isolate", "cut", "crash")
WAIT_S = 600
LINE_S = 0.02
JOBS = {
    "venv": f"{shlex.quote(sys.executable)} -m venv env && env/bin/python -c 'import pip'",
    "tar": "tar xf $ARCHIVE",
    "git": """git init -q . && for n in 1 2 3 4 5 6 7 8; do
        mkdir d$n && seq $((n * 3000)) > d$n/f && echo $n >> all && git add -A && git commit -qm $n || exit
    done && git gc -q && git fsck --no-progress && git rev-parse HEAD > head""",
}
# Lists names, types, modes and digests. Compiled files, git's index and scripts record where they are.
DESCRIBE = r"""find . -printf '%p %y %m %l\n' | grep -v '^./.git/objects/pack/'
    find . -type f | grep -Ev 'pyc$|RECORD$|/env/bin/|pyvenv.cfg$|/.git/' | xargs -d '\n' -r sha256sum"""
GIT = {
    f"GIT_{who}_{what}": "2020-01-01T00:00Z"
    for who in ("AUTHOR", "COMMITTER")
    for what in ("DATE", "NAME", "EMAIL")
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--minutes", type=float, default=30)
    parser.add_argument("--seed", type=int, default=random.SystemRandom().getrandbits(32))
    parser.add_argument("--pause", type=float, default=8, help="seconds between faults, at most")
    parser.add_argument("--events", default=",".join(EVENTS), help="default: %(default)s")
    parser.add_argument("--jobs", default=",".join(JOBS), help="default: %(default)s")
    parser.add_argument("--logs", type=Path, metavar="DIR", help="copy the daemons' logs there at the end")


def say(*words):
    print(" ".join(map(str, (time.strftime("%X"), *words))) + "\n", end="", flush=True)


class Scene:
    def __init__(self, jobs, scratch):
        self.counts, self.stop, self.threads = Counter(findings=0), threading.Event(), []
        self.environment = {**os.environ, **GIT, "ARCHIVE": str(scratch / "a.tar"), "HOME": str(scratch)}
        source = Path(os.__file__).parent
        subprocess.run(["tar", "cf", scratch / "a.tar", "-C", source, "email", "xml", "json"], check=True)
        self.expected = {job: self.describe(job, scratch / job) for job in jobs}
        self.cluster = new_cluster(3, usable_network(5))
        open_secrets(self.cluster.start())
        self.cluster[1].sh("mkdir files/work; touch files/work/log")
        make_export(self.cluster[1], "work", "files/work")
        self.clients = [ClientHost(n, self.cluster.network, "hard", deadline_s=DEADLINE_S) for n in (4, 5)]
        for host in self.clients:
            CLEANUP.callback(host.close)
        for host in self.clients:
            host.attach(add_client(self.cluster[1], "work", f"c{host.number}"))
            self.threads += (
                threading.Thread(target=one, args=[host], daemon=True) for one in (self.work, self.log)
            )

    def found(self, text):
        say(f"FINDING: {text}")
        self.counts["findings"] += 1

    def shell(self, script, directory):
        """The script changes its directory itself, so that fork and exec never wait for a member."""
        command = ["sh", "-ec", f'cd "$0"; {script}', directory]
        done = subprocess.run(command, env=self.environment, capture_output=True, text=True, check=False)
        if done.returncode or done.stderr:
            self.found(f"{script[:20]!r} in {directory} exits with {done.returncode}: {done.stderr[-600:]}")
        return done.stdout

    def describe(self, job, directory):
        self.shell(f"mkdir {directory.name}; cd {directory.name}; {JOBS[job]}", directory.parent)
        return set(self.shell(DESCRIBE, directory).splitlines())

    def work(self, host):
        for number, job in enumerate(itertools.cycle(sorted(self.expected, reverse=host is self.clients[0]))):
            if self.stop.is_set() and number >= len(self.expected):
                return
            directory = host.mountpoint / f"files/work/{host.number}-{number}"
            if different := self.describe(job, directory) ^ self.expected[job]:
                self.found(f"{job} in {directory} differs from a disk: {sorted(different)[:6]}")
            self.shell(f"rm -r {directory.name}", directory.parent)
            self.counts[f"runs of {job}"] += 1

    def log(self, host):
        path, quiet = host.mountpoint / "files/work/log", subprocess.DEVNULL
        tee = subprocess.Popen(["tee", "-a", path], stdin=subprocess.PIPE, stdout=quiet, bufsize=0)
        tail = subprocess.Popen(["tail", "-f", path], stdout=quiet, stderr=subprocess.PIPE, text=True)
        CLEANUP.callback(tail.kill)
        while not self.stop.wait(LINE_S) and tee.poll() is None:
            tee.stdin.write(f"{host.number} {self.counts[f'lines of {host.number}']}\n".encode())
            self.counts[f"lines of {host.number}"] += 1
        tee.stdin.close()
        if tee.wait() or tail.poll() is not None:
            self.found(f"{host}: tee exits with {tee.returncode}, and tail with {tail.returncode}")
        tail.kill()
        if warnings := tail.communicate()[1]:
            self.found(f"{host}: {warnings}")

    def disturb(self, event, host, seconds):
        cluster = self.cluster
        member = cluster[host.wait_connected()]
        say(event, member, f"of {host}, for {seconds:.0f} s")
        self.counts[event] += 1
        if event == "cut":
            cluster.part(member, host)
        else:
            {"kill": member.kill, "freeze": member.pause, "crash": member.crash}.get(
                event, lambda: cluster.isolate(member)
            )()
        time.sleep(0 if event == "crash" else seconds)
        cluster.revive()

        def is_healthy():
            cluster.acknowledge_losses()
            return all(node.status() for node in cluster) and cluster.leader() is not None

        assert wait_for(is_healthy, WAIT_S), cluster.describe()
        open_secrets(cluster)

    def finish(self):
        self.stop.set()
        for thread in self.threads:
            while thread.is_alive():  # on a busy machine it may have several jobs left
                before = self.counts.total()
                thread.join(WAIT_S)
                assert not thread.is_alive() or self.counts.total() > before, "a program hangs"
        lines = (self.cluster[1].mountpoint / "files/work/log").read_text(errors="replace").splitlines()
        for host in self.clients:
            own = [line for line in lines if line.startswith(f"{host.number} ")]
            wanted = [f"{host.number} {number}" for number in range(self.counts[f"lines of {host.number}"])]
            if own != wanted:
                first = next(pair for pair in itertools.zip_longest(own, wanted) if pair[0] != pair[1])
                self.found(
                    f"the log has {len(own)} of {len(wanted)} lines of {host}; it has %r for %r" % first
                )
        for host in (*self.cluster, *self.clients):
            if "Traceback" in (log := host.new_log()):
                self.found(f"{host}: {log[log.index('Traceback') :][:3000]}")


def run(arguments: argparse.Namespace) -> int:
    events, jobs = arguments.events.split(","), arguments.jobs.split(",")
    if not (set(events) <= set(EVENTS) and set(jobs) <= set(JOBS)):
        arguments.parser.error(f"the events are {', '.join(EVENTS)}, and the jobs {', '.join(JOBS)}")
    say(f"seed {arguments.seed}")
    rng = random.Random(arguments.seed)
    scene = Scene(jobs, Path(CLEANUP.enter_context(tempfile.TemporaryDirectory())))
    end_s = time.monotonic() + 60 * arguments.minutes
    try:
        for thread in scene.threads:
            thread.start()
        for number, event in enumerate(itertools.cycle(events)):
            time.sleep(rng.uniform(0.5, 1) * arguments.pause)
            if number >= len(events) and time.monotonic() >= end_s:
                break
            scene.disturb(event, rng.choice(scene.clients), rng.uniform(2, 20))
        scene.finish()
    except (AssertionError, OSError, subprocess.SubprocessError) as error:
        scene.found(f"the run cannot go on: {error}")
    finally:
        scene.stop.set()
        for host in (*scene.cluster, *scene.clients) if arguments.logs else ():
            arguments.logs.mkdir(parents=True, exist_ok=True)
            shutil.copy(host.state / "daemon.log", arguments.logs / f"{host.number}.log")
    for name, count in sorted(scene.counts.items()):
        print(f"{count:9,}  {name}")
    return int(bool(scene.counts["findings"]))
