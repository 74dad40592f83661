"""Follows docs/containers.md with Podman: three members, a program, a client, a lost member, the DaemonSet.

It builds the image on a root that debootstrap has made, and pulls nothing. Each host is a network namespace
with directories of its own. It also finds with `aspen top` which of five programs loads the mount, and has
kube-apiserver validate the page's objects. Needs root, and: apt-get install podman runc debootstrap.
"""

import argparse
import ctypes
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from ruamel.yaml import YAML

from tests.support.mount.networks import HostNetwork, free_port, without_mounts
from tools.harness.dispatch import CLEANUP, ROOT
from tools.harness.fixtures import new_mount, scratch
from tools.stress_runs.container import add_root_arguments, build_root
from tools.stress_runs.kubernetes import ApiServer

PAGE = (ROOT / "docs/containers.md").read_text(encoding="utf-8")
LIMITS = "--ulimit nofile=20000:20000 --ulimit nproc=4096:4096"  # Podman's own may exceed the host's
UNPRIVILEGED = "--user 1000:1000 --cap-drop ALL -v /srv/aspen:/aspen:rslave"
CLONE_NEWNS = 0x20000
# Each has a name, a pause and a command. Only the third runs without a pause.
PROGRAMS = [
    ("beat", 5, "date > kv/app/beat"),
    ("lister", 5, "ls -l kv/app"),
    ("poller", 0, "cat kv/app/state"),
    ("reader", 5, "cat secrets/secret/db"),
    ("logger", 5, "date >> files/shared/log"),
]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_root_arguments(parser, "image-root")
    parser.add_argument("--package", type=Path, metavar="DIR", help="has the package; default: build it")
    parser.add_argument("--store", type=Path, metavar="DIR", help="keep the image there for later runs")


def block(word: str) -> str:
    """Returns the first of the page's shell blocks that has this word."""
    return next(one for one in re.findall(r"```sh\n(.*?)```", PAGE, re.DOTALL) if word in one)


def sh(script: str, *, check: bool = True, cwd: Path | None = None) -> str:
    done = subprocess.run(["sh", "-ec", script], capture_output=True, text=True, cwd=cwd, check=False)
    if check and done.returncode:
        raise SystemExit(
            f"FAILED with {done.returncode}: {script}\n{done.stdout[-3000:]}{done.stderr[-3000:]}"
        )
    return done.stdout


class Host:
    """Runs the page's commands, with names, paths and a network of its own."""

    def __init__(self, name: str, base: Path, network: HostNetwork, number: int) -> None:
        self.name, self._home = name, base / name
        self.etc, self.mount = self._home / "etc/aspenfs", self._home / "srv/aspen/mnt"
        self._place = f"--network ns:/proc/{network.hosts[number].pid}/ns/net --hostname {name} {LIMITS}"
        self.etc.mkdir(parents=True)
        for file in ("passwd", "group"):
            shutil.copy(f"/etc/{file}", self.etc.parent)
        CLEANUP.callback(sh, f"umount --lazy {self.mount} || :; chattr -i {self.mount}", check=False)

    def __call__(self, script: str, *, check: bool = True) -> str:
        script = re.sub(r"(-v|>|-p|(?<=/srv/aspen)) (?=/srv/aspen|/etc[/:])", rf"\1 {self._home}", script)
        script = re.sub(r"(--name|exec|-v) aspen\b", rf"\1 {self.name}", script).replace(
            " --network host", ""
        )
        return sh(script.replace("podman run", f"podman run {self._place}"), check=check, cwd=self._home)

    def aspen(self, words: str) -> str:
        return self(f"podman exec aspen aspen {words}", check=False)

    def await_(self, what: str, condition: Callable[[], object]) -> None:
        for _ in range(300):
            with suppress(OSError, ValueError):
                if condition():
                    print(f"{self.name}: {what}")
                    return
            time.sleep(2)
        raise SystemExit(f"FAILED: {self.name}: {what}\n{sh(f'podman logs --tail 40 {self.name} 2>&1')}")

    def await_healthy(self, voters: int) -> None:
        def is_healthy() -> bool:
            status = json.loads((self.mount / "cluster/status.json").read_text())
            roles = [one["role"] for one in status["members"] if one["role"] != "learner"]
            return len(roles) == voters and not status["problems"] and not status["figures"]["secrets_sealed"]

        self.await_(f"healthy and unsealed, with {voters} voters", is_healthy)

    def join(self, member: Host, start: str) -> None:
        member(re.sub(r"\bb\b", self.name, block("ticket create")))
        (member.etc / f"{self.name}.key").rename(self.etc / "unseal.key")
        (member.etc / f"{self.name}.ticket").rename(self.etc / "ticket")
        self(start.replace("--create demo", "--ticket-file /etc/aspenfs/ticket"))

    def processes(self) -> list[int]:
        """Returns the container's first process and its descendants, by the host's numbers."""
        found = [int(sh(f"podman inspect -f '{{{{.State.Pid}}}}' {self.name}"))]
        for pid in found:
            for file in Path(f"/proc/{pid}/task").glob("*/children"):
                with suppress(OSError):
                    found += map(int, file.read_text().split())
        return found

    def kill(self) -> None:
        """Ends all processes at once, as a power loss does, and deletes the container."""
        pids = self.processes()
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, number)
        sh(f"podman rm -f -t 0 {self.name}")


def expect(what: str, seen: object, wanted: object) -> None:
    if seen != wanted:
        raise SystemExit(f"FAILED: {what}: {seen!r} instead of {wanted!r}")
    print(what)


def isolate(store: Path | None) -> Path:
    """Gives this process mounts of its own, and a `podman` with its own store. Returns a shared directory."""
    if ctypes.CDLL(None).unshare(CLONE_NEWNS):
        raise SystemExit("no mount namespace can be made")
    base = scratch()
    base.chmod(0o755)
    sh(f"mount --make-rprivate /; {without_mounts()}; mount --bind {base} {base}; mount --make-shared {base}")
    CLEANUP.callback(sh, f"umount --lazy {base}")
    store = store or scratch()
    options = f"--root {store}/root --runroot {store}/run --tmpdir {store}/tmp --events-backend none"
    options += " --runtime runc --cgroup-manager cgroupfs"
    (base / "podman").write_text(f'#!/bin/sh\nexec {shutil.which("podman")} {options} "$@"\n')
    (base / "podman").chmod(0o755)
    os.environ["PATH"] = f"{base}:{os.environ['PATH']}"
    CLEANUP.callback(sh, "podman rm -af -t 0; podman volume rm -a", check=False)
    return base


def build(arguments: argparse.Namespace) -> None:
    if (packages := arguments.package) is None:
        sh(f"{ROOT}/tools/package --uncompressed --output {(packages := scratch())}")
    build_root(arguments.root, arguments.mirror, "ca-certificates", None)
    sh(f"tar -C {arguments.root} -c . | podman import - base")
    options = f"--pull-never --network host {LIMITS} --build-arg BASE=localhost/base"
    sh(f"podman build {options} -t aspenfs -f {ROOT}/Containerfile {packages}")
    print("the image is built")


def find_the_load(host: Host) -> None:
    programs = host.mount.parent / "programs"
    programs.mkdir()
    for name, pause_s, command in PROGRAMS:
        wait = f"sleep {pause_s}" if pause_s else ":"
        (programs / name).write_text(
            f"#!/bin/sh\ncd /aspen/mnt\nwhile :; do {command}; {wait}; done >/dev/null\n"
        )
        (programs / name).chmod(0o755)
    script = "for one in /aspen/programs/*; do $one & done; wait"
    host(f"podman run -d --name five {UNPRIVILEGED} --entrypoint sh aspenfs -c '{script}'")
    print(screen := host.aspen("top --count 1 --interval 5s"))
    sh("podman rm -f -t 0 five")
    expect(
        "aspen top has the busy program first", screen.splitlines()[3].split()[2:5], ["poller", ">", "cat"]
    )


def try_accounts(host: Host) -> None:
    host('useradd --prefix "$PWD" --uid 61234 ann')  # it replaces the files under the running container
    host("podman exec aspen sh -ec 'aspen secrets allow ann secret/db; aspen identity link ann unix:ann'")
    read = f"setpriv --reuid 61234 --regid 61234 --clear-groups cat {host.mount}/secrets/secret/db"
    expect("a new user of the host reads a secret", sh(read), "hunter2")
    host.aspen("identity disable ann")
    host.await_("the disabled user is refused", lambda: not sh(read, check=False))


def try_kubernetes(host: Host) -> None:
    """Runs the commands of the page's objects under Podman, and has an API server validate them."""
    daemons, pod = YAML(typ="safe").load_all(re.search(r"```yaml\n(.*?)```", PAGE, re.DOTALL)[1])
    (daemon,), (program,) = daemons["spec"]["template"]["spec"]["containers"], pod["spec"]["containers"]
    (host.etc / "web.client").rename(host.etc / "client")
    volumes = "-v /etc/aspenfs:/etc/aspenfs:ro -v /srv/aspen:/srv/aspen:rshared"
    host(f"podman run -d --name aspen --privileged --pid host {volumes} aspenfs {shlex.join(daemon['args'])}")
    host.await_("the DaemonSet's container is ready", lambda: host.aspen("status").startswith("healthy"))
    host.await_("it has mounted", (host.mount / "files/shared").exists)
    host(f"podman run --rm {UNPRIVILEGED} --entrypoint= aspenfs {shlex.join(program['command'])}")
    expect("the pod has written", (host.mount / "files/shared/starts").read_text().count("\n"), 1)
    sh("podman stop -a; podman rm -a")

    new_mount(f"etcd={(address := f'127.0.0.1:{free_port()}')}").start()
    api, strict = ApiServer(f"http://{address}"), "?fieldValidation=Strict&dryRun=All"
    api.ask("POST", "serviceaccounts", {"metadata": {"name": "default"}})
    expect("the API server accepts the pod", api.ask("POST", f"pods{strict}", pod)["kind"], "Pod")
    path = f"/apis/apps/v1/namespaces/kube-system/daemonsets{strict}"
    expect("the API server accepts the DaemonSet", api.ask("POST", path, daemons)["kind"], "DaemonSet")
    daemon["securityContext"] = {"capabilities": {"add": ["SYS_ADMIN"]}}
    try:
        api.ask("POST", path, daemons)
    except OSError as refusal:
        expect("it needs its privileges", "Bidirectional" in str(refusal), True)
    else:
        raise SystemExit("FAILED: the DaemonSet is accepted without privileges")


def run(arguments: argparse.Namespace) -> int:
    if os.geteuid() or not all(map(shutil.which, ("podman", "runc", "debootstrap"))):
        arguments.parser.error("this needs root, and: apt-get install podman runc debootstrap")
    CLEANUP.callback((network := HostNetwork(4)).close)
    base = isolate(arguments.store)
    if not sh("podman images -q aspenfs"):
        build(arguments)
    a, b, c, d = (Host(f"host-{name}", base, network, number) for number, name in enumerate("abcd", 1))
    start = block("--create demo")
    once = start.replace("--restart always", "")  # for members that are to stay dead
    refusal = a(once.replace("-d --name aspen", "--rm").replace("--create demo", "2>&1"), check=False)
    expect("an empty volume makes no cluster", "does not contain a node" in refusal, True)
    a(start)
    a.await_("mounted, without a key file", lambda: "unseal.key" in (a.mount / "cluster/health").read_text())
    a(block("secrets init"))
    b.join(a, once)
    b.await_healthy(2)
    c.join(a, once.replace("--pid host", ""))
    c.await_healthy(3)

    a(block("secrets allow").partition("podman run")[0])
    program = "podman run" + block("secrets allow").partition("podman run")[2]
    expect("a program reads a secret and writes a key", b(program), "hunter2")
    expect("another member has the key", (c.mount / "kv/app/state").read_text(), "ready\n")
    try_accounts(a)
    settings = {host("podman exec aspen aspen config cluster") for host in (a, b, c)}
    expect("all members print the same settings of the cluster", len(settings), 1)

    before = c.processes()
    os.kill(next(pid for pid in before if b"cli.daemon" in Path(f"/proc/{pid}/cmdline").read_bytes()), 9)
    c.await_(
        "PID 1 has reaped a killed daemon's children", lambda: {*before} & {*c.processes()} == {*before[:2]}
    )
    c.await_healthy(3)

    b(f"podman run -d --name idle {UNPRIVILEGED} --entrypoint sleep aspenfs infinity")
    b.kill()
    b(once.replace("--create demo", ""))
    b.await_healthy(3)
    b.kill()
    sh(f"podman volume rm {b.name}")
    expect("the program works while a member is dead", a(program), "hunter2")
    a(re.sub(r"\bb\b", b.name, block("member remove")))
    b.join(a, once)
    b.await_healthy(3)
    seen = sh(
        "podman exec idle cat /aspen/mnt/secrets/secret/db /aspen/mnt/kv/app/state; podman rm -f -t 0 idle"
    )
    expect("a container that ran all along reads from the replacement", seen.split()[0], "hunter2ready")

    a(block("export create"))
    find_the_load(a)
    (a.etc / "web.client").rename(d.etc / "web.client")
    d(block("-o client="))
    d.await_("the client has mounted", (d.mount / "files/shared/log").exists)
    expect("aspen top works on a client", "callers" in d.aspen("top --count 1 --interval 100ms --json"), True)
    for host in (d, c, b):
        code = sh(
            f"podman stop {host.name} >/dev/null; podman inspect -f '{{{{.State.ExitCode}}}}' {host.name}"
        )
        is_flushed = "exits in order" in sh(f"podman logs {host.name} 2>&1")
        expect(f"{host.name} stops in order", (code, is_flushed, os.listdir(host.mount)), ("0\n", True, []))
        refusal = sh(f"LC_ALL=C mkdir {host.mount}/files 2>&1", check=False)
        expect("root cannot write into its bare mountpoint", "not permitted" in refusal, True)
    sh(f"podman rm {d.name}; podman start {b.name} {c.name}")
    c.await_healthy(3)
    try_kubernetes(d)
    return 0
