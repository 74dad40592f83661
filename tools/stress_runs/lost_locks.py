"""Cuts off a member and a client whose jobs hold locks, and lets another host take those locks and write.

The jobs run in a shell, Python and Node: under flock(1), `exec 9>FILE; flock 9`, runuser, in a pipeline and
in a container. Beside them run jobs of the same users without a lock, each in a process group of its own.
They write to files, keys and topics before, during and after the outage, in which a daemon may be killed.

No change may pass a lost lock, and no line may be doubled. A job that exits with 0, or writes on after
errors, must have its output in place, or kept and listed by `writes_lost`. A job that has lost no lock must
have it in place, unless its daemon was killed. Needs root, /dev/fuse, namespaces and node.
"""

import argparse
import fcntl
import os
import pwd
import random
import shutil
import signal
import subprocess
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Final
from urllib.parse import unquote

from tests.support.mount.clients import ClientHost, make_export, open_secrets
from tests.support.mount.clusters import Node
from tests.support.mount.networks import usable_network
from tests.support.waiting import wait_for
from tools.harness.dispatch import CLEANUP
from tools.harness.fixtures import DEADLINE_S, new_cluster, scratch
from tools.stress_runs.lock_jobs import jobs, verdicts
from tools.stress_runs.lock_jobs.jobs import RIVALS_LINE, Guard, Job, Phase

QUICK = "--rounds 1 --jobs 9"
WAIT_S: Final = 120
# For the jobs to reach their calls, which may wait. A crash may also lose the bytes of the last half second.
SETTLE_S: Final = 2.0
GUARDS: Final = (*Guard, Guard.NONE, Guard.NONE)  # each host's jobs take these in turn
FIRST_GATE: Final = 100  # a descriptor that no script uses for itself


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--seed", type=int, default=random.SystemRandom().getrandbits(32))
    parser.add_argument("--rounds", type=int, default=10, help="outages, of about 40 seconds each")
    parser.add_argument("--jobs", type=int, default=27, help="on each of the two hosts, in each round")
    parser.add_argument("--kills", type=float, default=0.3, help="the chance of a daemon to be killed")
    parser.add_argument("--logs", type=Path, metavar="DIR", help="copy the daemons' logs there at the end")


def say(text: str) -> None:
    print(time.strftime("%X"), text, flush=True)


class Scene:
    """Three members and a client. The first member is the rival, and the last one and the client run jobs."""

    def __init__(self, stack: ExitStack) -> None:
        self.cluster = new_cluster(3, usable_network(4), stack=stack)
        self.rival, _, self.member = self.cluster
        self.client = stack.enter_context(closing(ClientHost(4, self.cluster.network, deadline_s=DEADLINE_S)))
        self.findings: list[str] = []
        self.counts = Counter[str]()

    def start(self) -> None:
        open_secrets(self.cluster.start())
        self.rival.sh("mkdir -m 777 files/jobs kv/jobs")
        self.client.attach(make_export(self.rival, "jobs", "files/jobs", "kv/jobs", "--trust", "root"))

    def found(self, text: str) -> None:
        say(f"FINDING: {text}")
        self.findings.append(text)

    def play(self, seed: int, number: int, job_count: int, kill_chance: float) -> None:
        """Plays one round. Its choices depend only on the seed and its number."""
        with ExitStack() as stack:
            Round(self, random.Random(f"{seed}/{number}"), number, job_count, kill_chance, stack).play()
        for host in (*self.cluster, self.client):
            if "Traceback" in (log := host.new_log()):
                self.found(f"{host}: {log[log.index('Traceback') :][:3000]}")


class Round:
    """One outage, with its jobs."""

    def __init__(
        self,
        scene: Scene,
        rng: random.Random,
        number: int,
        job_count: int,
        kill_chance: float,
        stack: ExitStack,
    ) -> None:
        self._scene = scene
        self._number = number
        self._stack = stack
        self._scratch = scratch(stack=stack)
        self._hosts: dict[Job, Node] = {}
        trees = {scene.member: ("files", "kv", "topics"), scene.client: ("files", "kv")}
        for host in trees:
            for index in range(job_count):
                name = f"r{number}h{host.number}j{index:03}"
                self._hosts[jobs.draw(rng, name, GUARDS[index % len(GUARDS)], trees[host])] = host
        self._leader = rng.choice(list(scene.cluster))
        # Maps a host to the phase at whose end its daemon is killed.
        self._kills = {
            host: rng.choice((Phase.CUT, Phase.TAKEN)) for host in trees if rng.random() < kill_chance
        }
        self._processes: dict[Job, subprocess.Popen[bytes]] = {}
        # Both map a phase to an end of a pipe. Closing the writing end begins the phase.
        self._gates: dict[Phase, int] = {}
        self._gate_writers: dict[Phase, Callable[[], None]] = {}

    def play(self) -> None:
        scene = self._scene
        kills = ", ".join(f"{host} after {phase.name}" for host, phase in self._kills.items())
        say(f"round {self._number}: {self._leader} leads; killed: {kills or 'none'}")
        self._prepare()
        self._start_jobs()
        self._wait_marks("ready")
        self._cut_off()
        self._begin(Phase.CUT)
        self._take_locks()
        self._begin(Phase.TAKEN)
        self._reconnect()
        self._begin(Phase.BACK)
        self._wait_marks("done")
        time.sleep(SETTLE_S)  # a pipeline's tee must write before its lock ends
        self._gate_writers[Phase.END]()
        self._wait_until(lambda process, _: process.poll() is not None, "ended")
        time.sleep(SETTLE_S)  # a late change may still be on its way
        self._judge()
        scene.counts.update(rounds=1, kills=len(self._kills))

    # --- the jobs ---

    def _prepare(self) -> None:
        script = ["umask 0"]
        for job in self._hosts:
            script.append(f"mkdir -p files/jobs/{job.name} {job.folder}; : > {job.lock}")
            if job.tree == "topics":
                script.append(f"aspen topic set {job.name} --publisher '*'")
            else:
                script.append(f": > {job.output}")
        self._scene.rival.sh("\n".join(script), timeout_s=WAIT_S)
        if self._scene.cluster.wait_leader() is not self._leader:
            self._scene.rival.insist("leader", "transfer", f"n{self._leader.number}")
        self._scratch.chmod(0o777)
        for _, program in jobs.PROGRAMS.values():
            shutil.copy(Path(jobs.__file__).with_name(program), self._scratch)

    def _start_jobs(self) -> None:
        for phase in Phase:
            reader, writer = os.pipe()
            self._gates[phase] = fcntl.fcntl(reader, fcntl.F_DUPFD_CLOEXEC, FIRST_GATE)
            os.close(reader)
            self._stack.callback(os.close, self._gates[phase])
            self._gate_writers[phase] = self._stack.enter_context(os.fdopen(writer, "wb")).close
        for job, host in self._hosts.items():
            account = pwd.getpwnam(job.first_user)
            # The script changes its directory itself, so that fork and exec never wait for a daemon.
            script = f"cd {host.mountpoint}; umask 0; {job.script(self._scratch, self._gates)}"
            with (self._scratch / f"{job.name}.errors").open("wb") as errors:
                process = self._processes[job] = subprocess.Popen(
                    ["bash", "-c", script],
                    env={"PATH": f"{os.environ['PATH']}:/usr/sbin:/sbin"},
                    stdin=subprocess.DEVNULL,
                    stdout=errors,
                    stderr=errors,
                    user=account.pw_uid,
                    group=account.pw_gid,
                    extra_groups=[],
                    start_new_session=True,
                    pass_fds=self._gates.values(),
                )
            self._stack.callback(_kill_job, process)

    def _errors(self, job: Job) -> str:
        return (self._scratch / f"{job.name}.errors").read_text(errors="replace")[-300:]

    def _wait_marks(self, event: str) -> None:
        """Waits until each job has marked this event, or has ended before it."""

        def has_passed(process: subprocess.Popen[bytes], job: Job) -> bool:
            is_marked = (self._scratch / f"{job.name}.{event}").exists()
            if event == "ready":
                assert is_marked or process.poll() is None, f"{job} has not begun: {self._errors(job)}"
                return is_marked
            # The script of a container that has failed goes on to wait for its holder.
            has_container_failed = job.guard is Guard.CONTAINER and bool(self._errors(job))
            return is_marked or process.poll() is not None or has_container_failed

        self._wait_until(has_passed, event)

    def _wait_until(self, condition: Callable[[subprocess.Popen[bytes], Job], bool], state: str) -> None:
        def awaited() -> list[str]:
            return [str(job) for job, process in self._processes.items() if not condition(process, job)]

        assert wait_for(lambda: not awaited(), WAIT_S), f"these jobs are not {state}: {awaited()}"

    # --- the outage ---

    def _begin(self, phase: Phase) -> None:
        self._gate_writers[phase]()
        time.sleep(SETTLE_S)
        for host, last_phase in self._kills.items():
            if phase is last_phase:
                os.kill(host.pid, signal.SIGKILL)

    def _cut_off(self) -> None:
        scene = self._scene
        scene.cluster.isolate(scene.member)
        for member in scene.cluster:
            scene.cluster.part(member, scene.client)

    def _take_locks(self) -> None:
        """Appends the rival's line to each contested output, under its job's lock."""
        scene = self._scene
        scene.cluster.wait_leader(WAIT_S, but=scene.member)

        def append(job: Job) -> None:
            # A shell's redirection would not report what close(2) returns.
            write = f"dd of={job.output} oflag=append conv=notrunc status=none"
            scene.rival.sh(f"echo {RIVALS_LINE} | flock {job.lock} {write}", timeout_s=WAIT_S)

        contested = [job for job in self._hosts if job.is_contested]
        with ThreadPoolExecutor(len(contested) or 1) as pool:
            list(pool.map(append, contested))

    def _reconnect(self) -> None:
        scene = self._scene
        scene.cluster.mend()
        for host in self._kills:
            host.await_successor()
        if scene.member in self._kills:
            scene.member.sh("until ls files; do sleep 0.1; done", timeout_s=WAIT_S)
            open_secrets(scene.cluster)
        for host in (scene.member, scene.client):
            probe = f"dd if=/dev/zero count=1 of=files/jobs/probe-{host.number} conv=fsync status=none"
            host.sh(f"until {probe}; do sleep 0.1; done", timeout_s=WAIT_S)

    # --- the verdicts ---

    def _judge(self) -> None:
        scene = self._scene
        kept_by_host = {host: self._collect_kept(host) for host in (scene.member, scene.client)}
        for job, host in self._hosts.items():
            kept = [
                line
                for name, lines in kept_by_host[host].items()
                if f"{job.folder}/" in name
                for line in lines
            ]
            exit_code = self._processes[job].returncode
            outcome = verdicts.Outcome(exit_code, self._stored(job), kept, host in self._kills)
            if faults := list(verdicts.faults(job, outcome)):
                scene.found(f"{host}, {job}: {'; '.join(faults)}\n    {outcome}\n    {self._errors(job)!r}")
            scene.counts["jobs"] += 1
            scene.counts["jobs that lost a lock"] += job.is_contested
            scene.counts["jobs that lost a lock, and exited with 0"] += job.is_contested and not exit_code
            scene.counts["jobs with kept lines"] += bool(kept)

    def _stored(self, job: Job) -> list[str]:
        if job.tree == "topics":
            return self._scene.rival.aspen("topic", "consume", job.name).decode().splitlines()
        return self._scene.rival.sh(f"cat {job.output}").splitlines()

    def _collect_kept(self, host: Node) -> dict[str, list[str]]:
        """Removes the kept files as the warning lists them. Returns their lines by their decoded names.

        The warning shows only the first of many, and then the next ones once those are removed.
        """
        folder = host.state.with_name(f"{host.state.name}-unsaved")
        lines_by_name = defaultdict(list)

        def has_removed_all() -> bool:
            warning = _writes_lost(host)
            for file in folder.glob("*/*"):
                name = unquote(file.name)
                if any(f"{job.folder}/" in name and f"{job.folder}/" in warning for job in self._hosts):
                    lines_by_name[name] += file.read_text(errors="replace").splitlines()
                    file.unlink()
            return not warning and not any(folder.glob("*/*"))

        if not wait_for(has_removed_all, 10 * SETTLE_S):
            files = [file.name for file in folder.glob("*/*")]
            self._scene.found(f"{host} keeps the files {files}, but warns: {_writes_lost(host)!r}")
            for file in folder.glob("*/*"):
                file.unlink()
        return lines_by_name


def _writes_lost(host: Node) -> str:
    return " ".join(one["cause"] for one in host.call("status")["conditions"] if one["name"] == "writes_lost")


def _kill_job(process: subprocess.Popen[bytes]) -> None:
    """Kills a job's process group. Its container ends by itself, once the gates are closed."""
    if process.poll() is None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)


def run(arguments: argparse.Namespace) -> int:
    if not shutil.which("node"):
        arguments.parser.error("node is not installed")
    say(f"seed {arguments.seed}")
    scene = Scene(CLEANUP)
    try:
        scene.start()
        for number in range(1, arguments.rounds + 1):
            scene.play(arguments.seed, number, arguments.jobs, arguments.kills)
    except (AssertionError, OSError, subprocess.SubprocessError) as error:
        scene.found(f"the run cannot go on: {error}")
    finally:
        for host in (*scene.cluster, scene.client) if arguments.logs else ():
            arguments.logs.mkdir(parents=True, exist_ok=True)
            shutil.copy(host.state / "daemon.log", arguments.logs / f"{host.number}.log")
    for name, count in sorted(scene.counts.items()):
        print(f"{count:9,}  {name}")
    print(f"{len(scene.findings):9,}  findings")
    return int(bool(scene.findings))
