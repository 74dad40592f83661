"""The sessions on three hosts, line by line: docs/getting-started.md makes the cluster, the README uses it.

Each host has a network, a name and a view of the file system of its own, so the lines are typed as they are.
Where namespaces are not allowed all run on this one, and paths and addresses are put in.
"""

import os
import re
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.features.forge.gits import PLAIN
from tests.mount.mounting import BIN, ROOT, alive, kill_with_keeper, wait_for
from tests.mount.networks import PORT, HostNetwork, Network, usable_network

pytestmark = pytest.mark.mount
HOSTS = {"a": 1, "b": 2, "c": 3}
MOUNTPOINT, STATE = "/mnt/aspen", "/var/lib/aspenfs"
COMMAND_S = 60
SETTLES_S = 30  # what is asked for here comes about by itself, but who types it may be quicker
SETTLING = ("aspen status", "cat /mnt/aspen/cluster/")
ANYTHING = "…"
REFUSED = "cat: "  # a line that prints this is meant to fail
REPOSITORY = "git init -q -b main ~/app; git -C ~/app commit -q --allow-empty -m 'Add settings'"

SET_UP = f"""
hostname $NAME
mount -t tmpfs none /mnt
mount -t tmpfs none /var/lib
mkdir {STATE}
mount --bind $BASE {STATE}
"""


class Step(NamedTuple):
    host: str
    command: str
    expected: str


def steps(page: str) -> list[Step]:
    """Each line that is typed on a host, with what it prints; `…` stands for anything on a line."""
    blocks = re.findall(r"```console\n(a\$ .*?)```", (ROOT / page).read_text(), re.DOTALL)
    lines = re.findall(r"^([abc,]+)\$ (.*)\n((?:(?![abc,]+\$ ).*\n)*)", "".join(blocks), re.MULTILINE)
    found = [Step(host, *line) for hosts, *line in lines for host in hosts.split(",")]
    assert {step.host for step in found} == set(HOSTS)
    return found


class Place:
    """Where the lines of one host are typed."""

    def __init__(self, name: str, network: Network, base: Path) -> None:
        self.network, self.number = network, HOSTS[name]
        self.base = base / name
        self.base.mkdir()
        home = base / f"home-{name}"
        home.mkdir()
        path = f"{BIN}:{os.environ['PATH']}:/usr/sbin"
        self.environment = {**PLAIN, "PATH": path, "PYTHONPATH": str(ROOT), "HOME": str(home)}
        self.own = isinstance(network, HostNetwork)
        if self.own:
            self.environment |= {"NAME": name, "BASE": str(self.base)}
            self.run(SET_UP)
            self.state = self.base
        else:
            self.state = self.base / "state"
            addresses = f"--listen {network.listen(self.number)} --advertise {network.advertise(self.number)}"
            self.environment |= {"ASPEN_STATE_DIR": str(self.state), "MORE": f"{addresses} --name {name}"}

    def run(self, command: str, *, fails: bool = False) -> str:
        """What the line printed; if it is meant to fail, its error too."""
        if not self.own:
            command = command.replace(MOUNTPOINT, f"{self.base}/mnt").replace(STATE, str(self.state))
            command = re.sub(r"^aspen (init|join) .*", r"\g<0> $MORE", command)
        done = subprocess.run(
            [*self.network.place(self.number), "bash", "-eu", "-c", command],
            env=self.environment,
            capture_output=True,
            text=True,
            timeout=COMMAND_S,
            check=False,
        )
        assert bool(done.returncode) == fails, f"{command}\n{done.stdout}{done.stderr}"
        printed = done.stdout + done.stderr if fails else done.stdout
        return printed if self.own else self._as_on_a_host(printed)

    def _as_on_a_host(self, printed: str) -> str:
        pid = self.state / "daemon.pid"
        if pid.exists():
            self.network.started(self.number, int(pid.read_text()))
        printed = re.sub(r"it works on this host alone: .*\n", "", printed)  # true of a loopback address
        printed = printed.replace(f"{self.base}/mnt", MOUNTPOINT).replace(str(self.state), STATE)
        printed = printed.replace(self.network.listen(self.number), f"*:{PORT}")
        return printed.replace(self.network.advertise(self.number), f"host:{PORT}")

    def close(self) -> None:
        """Ends keeper and daemon; the mount goes with the host, or is taken away."""
        pid = kill_with_keeper(self.state)
        assert wait_for(lambda: not alive(pid), COMMAND_S)
        if not self.own:
            while f" {self.base}/mnt " in Path("/proc/self/mountinfo").read_text():
                subprocess.run(["umount", "-l", f"{self.base}/mnt"], check=True, timeout=COMMAND_S)


@pytest.fixture
def places() -> Iterator[dict[str, Place]]:
    network = usable_network(len(HOSTS), whole=True)
    base = Path(tempfile.mkdtemp(prefix="aspen-readme-"))
    base.chmod(0o755)  # without namespaces, other users pass through it to the mounts
    closing: list[Callable[[], None]] = [network.close]
    try:
        places = {}
        for name in HOSTS:
            places[name] = Place(name, network, base)
            closing.insert(0, places[name].close)
        yield places
    finally:
        for close in closing:
            close()
        shutil.rmtree(base)


def pattern(expected: str) -> str:
    return ".*".join(map(re.escape, expected.split(ANYTHING)))


def typed(place: Place, command: str, expected: str) -> str:
    """What the line printed; typed again, if it asks for what is to come, until that is there."""
    end = time.monotonic() + SETTLES_S
    while True:
        printed = place.run(command, fails=expected.startswith(REFUSED))
        is_right = re.fullmatch(pattern(expected), printed)
        if is_right or not command.startswith(SETTLING) or time.monotonic() > end:
            return printed
        if command.endswith("/cluster/leader"):  # on a busy machine another may have been elected
            place.run(f"aspen leader transfer {expected.strip()} || true")
        time.sleep(0.1)


def test_the_sessions_on_three_hosts_print_what_the_pages_say(places: dict[str, Place]) -> None:
    places["a"].run(REPOSITORY)
    session = steps("docs/getting-started.md")
    session += [step._replace(command=f"cd {MOUNTPOINT}; {step.command}") for step in steps("README.md")]
    ticket = ""
    for host, command, expected in session:
        printed = typed(places[host], command.replace(f"aspen1-{ANYTHING}", ticket), expected)
        assert re.fullmatch(pattern(expected), printed), f"{host}$ {command}\n{printed}"
        if found := re.search(r"aspen1-\S+", printed):
            ticket = found[0]
