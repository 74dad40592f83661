"""The three members and the client of a run through all entrances, the callers on them, and their faults."""

import json
import random
import subprocess
import sys
from contextlib import ExitStack, closing
from typing import Final

from tests.support.entrances.caller import FOLDER, Addresses, Burst, Call
from tests.support.mount.clients import ClientHost, add_client, make_export
from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.mounting import ROOT
from tests.support.mount.networks import free_port, usable_network
from tests.support.mount.releases import Release
from tests.support.waiting import NEVER_S, pause

FAULTS: Final = ("kill", "isolate", "crash", "freeze", "cut")
DUELS: Final = "duels"  # a subfolder that only the client and its member change
_FAULT_S: Final = (1.0, 4.0)  # mostly longer than a read lease and an election, and shorter than a lock lasts
_USER: Final = 4000
_TREES: Final = ("files", "kv", "secrets/secret")
# These map each subject to the entrances by which a caller reaches it. One that is listed twice is twice as
# likely.
_ON_MEMBER: Final = {
    "keys": ("mount", "mount", "secrets/keys", "socket", "etcd"),
    "secrets": ("mount", "mount", "socket", "vault"),
    "files": ("mount",),
    "locked-files": ("mount",),
}
_ON_CLIENT: Final = dict.fromkeys(_ON_MEMBER, ("client",))
_AS_USER: Final = {"keys": ("user's mount",)}


class Caller:
    """A process of `caller.py`. It answers each burst before it gets the next."""

    def __init__(self, host: Node, addresses: Addresses, entrances: dict[str, tuple[str, ...]]) -> None:
        self.host = host
        self.entrances = entrances
        command = [sys.executable, "-m", "tests.support.entrances.caller", json.dumps(addresses)]
        self._process = subprocess.Popen(
            [*host.network.place(host.number), *command],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            cwd=ROOT,
            start_new_session=True,  # Ctrl-C is for the run, which then ends it
        )

    def fileno(self) -> int:
        return self._process.stdout.fileno()

    def send(self, burst: Burst) -> None:
        self._process.stdin.write(json.dumps(burst).encode() + b"\n")
        self._process.stdin.flush()

    def receive(self) -> list[Call]:
        line = self._process.stdout.readline()
        assert line, f"a caller on {self.host} has ended with {self._process.wait()}"
        return [Call(*fields) for fields in json.loads(line)]

    def close(self) -> None:
        self._process.kill()
        self._process.communicate()


class Hosts:
    """Starts the hosts and their callers, which `stack` ends. They run `release`, or else the checkout."""

    def __init__(self, stack: ExitStack, release: Release | None = None) -> None:
        self.callers: list[Caller] = []
        # Callers end last, since only the end of its daemon frees one that waits in a mount.
        callers_stack = stack.enter_context(ExitStack())
        # The mounts need no watchdog: the run notices a call that hangs, and makes none itself.
        self.cluster = stack.enter_context(Cluster(3, network=usable_network(4), deadline_s=NEVER_S))
        self.client = stack.enter_context(closing(ClientHost(4, self.cluster.network, deadline_s=NEVER_S)))
        for host in (*self.cluster, self.client) if release else ():
            release.used_by(host)
        for host, addresses, entrances in self._start():
            caller = Caller(host, addresses, entrances)
            self.callers.append(callers_stack.enter_context(closing(caller)))
        self._find_serving()

    def _find_serving(self) -> None:
        self.serving = self.cluster[self.client.wait_connected()]  # the client's member

    def _start(self):
        """Starts the hosts, and returns the arguments of their callers."""
        apis = {member: (f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}") for member in self.cluster}
        for member, (etcd, vault) in apis.items():
            member.options = f"acl,etcd={etcd},http={vault}"
        first = self.cluster.start()[1]
        secrets = json.loads(first.aspen("secrets", "init", "--shares=1", "--threshold=1", "--json"))
        self._share = secrets["keys_base64"][0]
        self._unseal()
        folders = [f"{tree}/{FOLDER}" for tree in _TREES]
        for folder in folders:
            first.sh(f"mkdir -p {folder}/{DUELS}")
        first.sh(f"chmod 777 kv/{FOLDER}")
        first.sh(f"touch kv/{FOLDER}/key")  # secrets/keys/ lacks a folder of kv/ that has no key
        make_export(first, FOLDER, *folders)
        # The client begins at the first leader, whose changes follow each other most closely.
        self.client.attach(add_client(first, FOLDER, "laptop", *self.cluster))

        callers = [(self.client, Addresses(str(self.client.mountpoint)), _ON_CLIENT)] * 3
        callers.append((first, Addresses(str(first.mountpoint), _USER), _AS_USER))
        for member, (etcd, vault) in apis.items():
            socket = str(member.state / "ctl.sock")
            addresses = Addresses(str(member.mountpoint), 0, socket, etcd, vault, secrets["root_token"])
            callers += [(member, addresses, _ON_MEMBER)] * 2
        return callers

    def _unseal(self) -> None:
        for member in self.cluster:
            member.catch_up()
            if member.figure("secrets_sealed"):
                member.aspen("secrets", "unseal", stdin=self._share.encode())

    def tracebacks(self) -> list[str]:
        """Returns the beginning of the first new traceback in each daemon's log."""
        logs = {host: host.new_log() for host in (*self.cluster, self.client)}
        return [
            f"{host}: {log[log.index('Traceback') :][:3000]}"
            for host, log in logs.items()
            if "Traceback" in log
        ]

    def strike(self, fault: str, rng: random.Random) -> Node:
        """Lets a fault happen to a member, heals it, and returns that member."""
        if fault == "cut":
            member = self.serving
        else:
            member = rng.choice([self.cluster.wait_leader(), self.serving, rng.choice(list(self.cluster))])
        match fault:
            case "kill":
                member.kill()
            case "crash":
                member.crash()
            case "isolate":
                self.cluster.isolate(member)
            case "freeze":
                member.pause()
            case "cut":
                self.cluster.part(member, self.client)
        if fault != "crash":
            pause(rng.uniform(*_FAULT_S))
        self.cluster.revive()
        self.cluster.wait_leader()
        self._unseal()
        self._find_serving()
        return member
