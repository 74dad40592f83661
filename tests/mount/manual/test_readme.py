"""The sessions on three hosts: docs/getting-started.md makes the cluster, docs/members.md changes
it, and docs/clients.md adds two clients, one of them behind NAT and not root.

Each host has a network, a name and a view of the file system of its own, so the lines are typed as they are.
Where namespaces are not allowed all run on this one, and paths and addresses are put in.
"""

import json
import os
import re
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import takewhile
from pathlib import Path
from typing import NamedTuple

import pytest

from aspenfs.host.state_directory.paths import runtime_path
from tests.support.forge.gits import PLAIN
from tests.support.mount.mounting import BIN, ROOT, alive, kill_with_keeper
from tests.support.mount.networks import PORT, HostNetwork, Network, usable_network
from tests.support.mount.sessions import pattern, read_page
from tests.support.sizes import long_only
from tests.support.waiting import pause, wait_for

pytestmark = pytest.mark.mount
MEMBERS = {"a": 1, "b": 2, "c": 3}
HOSTS = {**MEMBERS, "ci": 4, "laptop": 5}
MOUNTPOINT, STATE = "/mnt/aspen", "/var/lib/aspenfs"
COMMAND_S = 60
SETTLES_S = 30  # what is asked for here comes about by itself, but who types it may be quicker
SETTLING = ("aspen status", "cat /mnt/aspen/cluster/", "cat ~/builds/files/")
ANYTHING = "…"
REFUSED = "cat: "  # a line that prints this is meant to fail

SET_UP = f"""
hostname $NAME
mount -t tmpfs none /mnt
mount -t tmpfs none /var/lib
mkdir {STATE}
mount --bind $BASE {STATE}
"""
SET_UP_CLIENT = """
hostname $NAME
for directory in /mnt /run /var/lib; do mount -t tmpfs none $directory; done
mkdir /var/lib/{etc,work}
mount -t overlay -o lowerdir=/etc,upperdir=/var/lib/etc,workdir=/var/lib/work none /etc
useradd --uid $USER_ID --home-dir $HOME --no-create-home --no-log-init ann 2>/dev/null
mknod -m 666 /var/lib/fuse c 10 229
mount --bind /var/lib/fuse /dev/fuse
"""
USER_ID = 20_000 + os.getpid() % 30_000  # its directory in /tmp is shared with the machine's other tests
# Builds and commits until told to stop. A member's death may fail one round, which is then begun again.
# The author identifies a commit: git ignores a failed close of COMMIT_EDITMSG, and uses the former message.
BUILDS = """
cd {directory}; mkdir $NAME; cd $NAME; count=0
git init -q
round() {{ echo $1 >> in && make -sf ../app/Makefile && git add in out &&
    git commit -qm $1 --author "$1 <a@b>"; }}
while [ ! -e ~/stop ]; do
    if round $((++count)); then echo $count >> ~/built
    else find .git -name '*.lock' -delete; echo >> ~/failed; fi
done
git fsck --no-dangling && git log --format=%an
"""


class Step(NamedTuple):
    host: str
    command: str
    expected: str


def steps(page: str) -> list[Step]:
    """Each line that is typed on a host, with what it prints; `…` stands for anything on a line."""
    blocks = re.findall(r"```console\n([a-z]+\$ .*?)```", read_page(page), re.DOTALL)
    lines = re.findall(r"^([a-z,]+)\$ (.*)\n((?:(?![a-z,]+\$ ).*\n)*)", "".join(blocks), re.MULTILINE)
    found = [Step(host, *line) for hosts, *line in lines for host in hosts.split(",")]
    assert found
    return found


class Place:
    """Where the lines of one host are typed."""

    def __init__(self, name: str, network: Network, base: Path) -> None:
        self.network, self.number = network, HOSTS[name]
        self.place = network.place(self.number)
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
        """What the line printed; if it is meant to fail, its error too, which the page shows."""
        if not self.own:
            command = command.replace(MOUNTPOINT, f"{self.base}/mnt").replace(STATE, str(self.state))
            command = re.sub(r"^aspen (init|join) .*", r"\g<0> $MORE", command)
        done = subprocess.run(
            [*self.place, "bash", "-eu", "-c", command],
            env=self.environment,
            capture_output=True,
            text=True,
            timeout=COMMAND_S,
            check=False,
        )
        assert fails or not done.returncode, f"{command}\n{done.stdout}{done.stderr}"
        printed = done.stdout + done.stderr if fails else done.stdout
        return printed if self.own else self._as_on_a_host(printed)

    def _as_on_a_host(self, printed: str) -> str:
        pid = self.state / "daemon.pid"
        if pid.exists():
            self.network.started(self.number, int(pid.read_text()))
        printed = re.sub(r"it only works on this host: .*\n", "", printed)  # true of a loopback address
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


class ClientPlace(Place):
    """A host that is no member. With `is_behind_nat` it is a user's, and the network's host is its router."""

    def __init__(self, name: str, network: HostNetwork, base: Path, *, is_behind_nat: bool) -> None:
        self.home, self.own = base / f"home-{name}", True
        self.home.mkdir()
        path = f"{BIN}:{os.environ['PATH']}:/usr/sbin"
        self.environment = {**PLAIN, "PATH": path, "PYTHONPATH": str(ROOT), "HOME": str(self.home)}
        self.environment |= {"NAME": name, "USER_ID": str(USER_ID)}
        self._host = network.behind_nat(HOSTS[name]) if is_behind_nat else network.hosts[HOSTS[name]]
        self.place, self.runtime = self._host.place, Path(f"/proc/{self._host.pid}/root/run/aspenfs")
        self.run(SET_UP_CLIENT)
        if is_behind_nat:
            os.chown(self.home, USER_ID, USER_ID)
            self.place = [
                *self.place,
                "setpriv",
                f"--reuid={USER_ID}",
                f"--regid={USER_ID}",
                "--clear-groups",
            ]
            self.runtime = runtime_path(USER_ID)

    def member(self) -> str | None:
        return json.loads(self.run("aspen status --json || true"))["daemon"]["client"]["member"]

    def count(self, name: str) -> int:
        path = self.home / name
        return len(path.read_text().splitlines()) if path.exists() else 0

    def close(self) -> None:
        for directory in self.runtime.glob("*"):
            pid = kill_with_keeper(directory)
            assert wait_for(lambda pid=pid: not alive(pid), COMMAND_S)
        shutil.rmtree(self.runtime, ignore_errors=True)


@pytest.fixture
def places() -> Iterator[dict[str, Place]]:
    network = usable_network(len(HOSTS), whole=True)
    base = Path(tempfile.mkdtemp(prefix="aspen-readme-"))
    base.chmod(0o755)  # without namespaces, other users pass through it to the mounts
    closing: list[Callable[[], None]] = [network.close]
    try:
        places = {}
        for name in HOSTS if isinstance(network, HostNetwork) else MEMBERS:
            if name in MEMBERS:
                places[name] = Place(name, network, base)
            else:
                places[name] = ClientPlace(name, network, base, is_behind_nat=name == "laptop")
            closing.insert(0, places[name].close)
        yield places
    finally:
        for close in closing:
            close()
        shutil.rmtree(base)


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
        pause(0.1)


def builds_through(places: dict[str, Place], kill: Callable[[], object]) -> None:
    """Moves both clients to b, and calls `kill` while they build and commit. They must go on, and have every
    commit that has returned.
    """
    clients = {"/mnt/builds": places["ci"], "~/builds": places["laptop"]}
    for name in ("ci", "laptop"):
        while (member := places[name].member()) != "b":
            if member is not None:
                places[member].run(f"aspen client evict {name} || true")
    with ThreadPoolExecutor(len(clients)) as pool:
        try:
            scripts = {
                place: BUILDS.format(directory=f"{top}/files/builds") for top, place in clients.items()
            }
            logs = {place: pool.submit(place.run, script) for place, script in scripts.items()}
            assert wait_for(lambda: all(place.count("built") for place in logs), COMMAND_S)
            kill()
            before = {place: place.count("built") for place in logs}
            assert wait_for(
                lambda: all(place.count("built") > before[place] + 1 for place in logs), COMMAND_S
            )
        finally:
            for place in clients.values():
                (place.home / "stop").touch()
    for place, log in logs.items():
        assert set((place.home / "built").read_text().split()) <= set(log.result().split())
        assert place.count("failed") <= 1
        assert place.member() in ("a", "c")


def type_on_hosts(places: dict[str, Place], session: list[Step]) -> None:
    words: dict[str, str] = {}  # the last ticket and the last credentials, by how the pages abridge them
    for host, command, expected in session:
        for abridged, word in words.items():
            command = command.replace(abridged, word)
        if host == "b" and command.startswith("kill -9"):
            builds_through(places, partial(places[host].run, command))
            continue
        printed = typed(places[host], command, expected)
        assert re.fullmatch(pattern(expected), printed), f"{host}$ {command}\n{printed}"
        if found := re.search(r"(aspen(client)?1-)\S+", printed):
            words[found[1] + ANYTHING] = found[0]


def test_the_sessions_on_three_hosts_and_two_clients_print_what_the_pages_say(
    places: dict[str, Place],
) -> None:
    session = steps("docs/getting-started.md")
    if "ci" in places:  # NAT needs namespaces
        session += steps("docs/clients.md")
    type_on_hosts(places, session)


@long_only
def test_a_member_is_added_and_removed_as_the_page_says(places: dict[str, Place]) -> None:
    two_hosts = takewhile(lambda step: step.host != "c", steps("docs/getting-started.md"))
    type_on_hosts(places, [*two_hosts, *steps("docs/members.md")])
    assert "c" not in places["a"].run("aspen member list").split()
