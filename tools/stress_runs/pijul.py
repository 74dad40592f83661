"""Four authors use the stock Pijul against three members, by HTTPS and SSH, while the leader is killed.

Every acknowledged change must be in a fresh clone whose state equals the forge's, also after a backup and a
restore. Then a clone is timed beside one from a stock remote, through the same sshd.

It needs what `git-ssh` needs. The first run builds Pijul with cargo, in about eleven minutes, which needs
Debian's libsodium-dev, libssl-dev, libxxhash-dev, libzstd-dev and pkg-config.
"""

import argparse
import os
import random
import re
import shutil
import statistics
import subprocess
import tempfile
import threading
import time
import traceback
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Final

from tests.support.forge.sequences import serving
from tests.support.mount.clusters import Cluster
from tests.support.mount.mounting import BIN, Mount
from tests.support.mount.networks import ProxyNetwork, free_port
from tests.support.mount.smart_http import EVERYTHING, Server
from tests.support.waiting import wait_for
from tools.stress_runs import git_ssh
from tools.stress_runs.vault_comparison.servers import running

VERSION: Final = "1.0.0-beta.26"
PACKAGES: Final = "libsodium-dev libssl-dev libxxhash-dev libzstd-dev pkg-config"  # for its build
QUICK: Final = "--rounds 4 --changes 20"
AUTHORS: Final = {"ann": "https", "bob": "https", "cy": "ssh", "dee": "ssh"}
CHANNELS: Final = ("main", "dev")
COMMAND_S: Final = 60  # the client retries a download from a dead member for ever
ATTEMPTS: Final = 20
_NAME: Final = re.compile(r"\b[A-Z2-7]{53}\b")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--rounds", type=int, default=12, help="changes of each author; 0 only times the clone"
    )
    parser.add_argument("--changes", type=int, default=1000, help="in the timed clone; 0 leaves it out")
    parser.add_argument("--seed", type=int, default=1)


def installed() -> Path:
    """Returns the path of the stock client, which is built once, into the user's cache."""
    prefix = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "aspenfs" / f"pijul-{VERSION}"
    if not (prefix / "bin/pijul").exists():
        install = ["cargo", "install", "pijul", "--version", VERSION, "--locked", "--root", str(prefix)]
        if not shutil.which("cargo") or subprocess.run(install, check=False).returncode:
            raise SystemExit("could not build Pijul: `tools/stress pijul --help` lists what that needs")
    return prefix / "bin/pijul"


class Person:
    """A user who is not root, with an SSH key in an agent and an identity of Pijul."""

    def __init__(self, stack: ExitStack, top: Path, name: str, uid: int) -> None:
        self.name, self.home, self._uid, self.token = name, top / name, uid, ""
        self.home.mkdir()
        os.chown(self.home, uid, uid)
        self._environment = {
            "PATH": f"{top}/bin:/usr/bin:/bin",
            "HOME": str(self.home),
            "EDITOR": "true",
            "SSH_AUTH_SOCK": f"{self.home}/agent",
            "SSL_CERT_FILE": f"{top}/certificates",
            "LD_PRELOAD": str(git_ssh.NSS_WRAPPER),
            "NSS_WRAPPER_PASSWD": f"{top}/passwd",
            "NSS_WRAPPER_GROUP": f"{top}/group",
        }
        with (top / "passwd").open("a") as accounts:
            print(f"{name}:*:{uid}:{uid}::{self.home}:/bin/sh", file=accounts)
        agent = ["setpriv", f"--reuid={uid}", f"--regid={uid}", "--clear-groups", "ssh-agent", "-Da"]
        stack.enter_context(running([*agent, f"{self.home}/agent"], self._environment, top / f"{name}.log"))
        assert wait_for((self.home / "agent").exists, 30)
        self.sh(
            "mkdir .ssh; cp ../known_hosts .ssh; ssh-keygen -qt ed25519 -N '' -f .ssh/id_ed25519; "
            "ssh-add -q .ssh/id_ed25519; "
            f"pijul identity new --no-link --display-name {name} --email {name}@example.net "
            f"--username {name} default"
        )

    def attempt(self, script: str, timeout_s: int = COMMAND_S) -> tuple[bool, str]:
        done = subprocess.run(
            ["timeout", str(timeout_s), "bash", "-ec", f"exec 2>&1 </dev/null; {script}"],
            cwd=self.home,
            env=self._environment,
            user=self._uid,
            group=self._uid,
            extra_groups=(),
            stdout=subprocess.PIPE,
            text=True,
            check=False,
        )
        return not done.returncode, done.stdout

    def sh(self, script: str, timeout_s: int = COMMAND_S) -> str:
        succeeded, output = self.attempt(script, timeout_s)
        assert succeeded, f"{self.name}$ {script}\n{output}"
        return output

    def refused(self, script: str, expected: str) -> None:
        succeeded, output = self.attempt(script)
        assert not succeeded, f"{self.name}$ {script}\n{output}"
        assert expected in output, f"{self.name}$ {script}\n{output}"


class Scene:
    """Three members with HTTPS and an sshd each. `eve` may only read, and `mallory` has no role."""

    def __init__(self, stack: ExitStack) -> None:
        self.top = top = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="aspen-pijul-")))
        top.chmod(0o755)
        (top / "bin").mkdir()
        shutil.copy(installed(), top / "bin")
        self.cluster = stack.enter_context(Cluster(3, network=ProxyNetwork(3), deadline_s=3600))
        self.servers = serving(self.cluster)
        first, self.ports = self.servers[0], [free_port() for _ in self.servers]
        (top / "certificates").write_text("".join(Path(one.certificate).read_text() for one in self.servers))
        (top / "passwd").write_text(git_ssh.PASSWD)
        (top / "group").write_text("root:x:0:\nsshd:x:4400:\ngit:x:4401:\n")
        subprocess.run(["ssh-keygen", "-qt", "ed25519", "-N", "", "-f", top / "host"], check=True)
        key = " ".join((top / "host.pub").read_text().split()[:2])
        (top / "known_hosts").write_text("".join(f"[127.0.0.1]:{port} {key}\n" for port in self.ports))
        names = (*AUTHORS, "eve", "mallory", "stock")
        self.people = {name: Person(stack, top, name, uid) for uid, name in enumerate(names, 4410)}
        first.write("sys/policies/acl/forge", policy=EVERYTHING)
        for name, person in self.people.items():
            first.write("identity/entity", name=name, policies=["forge"])
            first.call("account.add-key", of=name, key=(person.home / ".ssh/id_ed25519.pub").read_text())
            person.token = first.token(name)
        self.read_only_token = first.token("ann", 'path "forge/*" { capabilities = ["read"] }')
        for number, (server, port) in enumerate(zip(self.servers, self.ports, strict=True), 1):
            self._start_sshd(stack, number, server.mount, port)

    def _start_sshd(self, stack: ExitStack, number: int, mount: Mount, port: int) -> None:
        top, config = self.top, self.top / f"sshd{number}.conf"
        wrapped = os.environ | {
            "LD_PRELOAD": str(git_ssh.NSS_WRAPPER),
            "NSS_WRAPPER_PASSWD": f"{top}/passwd",
            "NSS_WRAPPER_GROUP": f"{top}/group",
        }
        lines = subprocess.check_output(
            [BIN / "aspen", "--state-dir", mount.state, "forge", "sshd"], env=wrapped
        )
        (top / f"aspenfs{number}.conf").write_bytes(lines)
        stock = (
            f"StrictModes no\nSetEnv PATH={top}/bin\nAuthorizedKeysFile {top}/stock/.ssh/authorized_keys\n"
        )
        config.write_text(git_ssh.SERVER.format(number=number, port=port, home=top) + stock)
        stack.enter_context(
            running([str(git_ssh.SSHD), "-De", "-f", str(config)], wrapped, top / f"sshd{number}.log")
        )
        assert wait_for(lambda: git_ssh.listens(port), 30)

    def url(self, way: str, member: int, token: str = "", name: str = "team/app") -> str:
        if way == "ssh":
            return f"ssh://git@127.0.0.1:{self.ports[member]}/{name}"
        return self.servers[member].url(name, token).removesuffix(".git")


class Work:
    """The authors' work. `acknowledged` has the changes of each channel that no later push has replaced."""

    def __init__(self, scene: Scene, rounds: int, seed: int) -> None:
        self._scene, self._rounds, self._seed = scene, rounds, seed
        self.acknowledged = {channel: set[str]() for channel in CHANNELS}
        self.replaced, self.failures, self._halfway = set[str](), list[str](), threading.Event()

    def run(self) -> int:
        """Returns the index of the member that was killed."""
        scene, ann = self._scene, self._scene.people["ann"]
        node, url = scene.cluster[1], scene.url("https", 0, ann.token)
        roles = [f"--writer={name}" for name in AUTHORS]
        node.aspen("forge", "create", "team/app", "--pijul", "--reader=eve", *roles)
        ann.sh(
            f"pijul clone {url} first; cd first; for name in {' '.join(AUTHORS)}; do echo 0 > $name; done; "
            "head -c 5M /dev/urandom > large; pijul add *; pijul record -am Begin; pijul push -a"
        )
        node.aspen("forge", "channel", "create", "team/app", "dev", "--from", "main")
        with ThreadPoolExecutor(len(AUTHORS)) as pool:
            authors = [pool.submit(self._author, scene.people[name]) for name in AUTHORS]
            wait_for(lambda: self._halfway.is_set() or any(one.done() for one in authors), 3600)
            leader = scene.cluster.wait_leader()
            leader.kill()
            for one in authors:
                one.result()
        return leader.number - 1

    def _author(self, person: Person) -> None:
        dice, way = random.Random(f"{self._seed} {person.name}"), AUTHORS[person.name]

        def insist(script: str) -> None:
            for _ in range(ATTEMPTS):
                url = self._scene.url(way, dice.randrange(3), person.token)
                succeeded, output = person.attempt(script.replace("URL", url))
                if succeeded:
                    return
                self.failures.append(f"{way}: {output.strip().splitlines()[-1:]}")
                time.sleep(0.5)
            raise AssertionError(f"{person.name}$ {script}\n{output}")

        for channel in CHANNELS:
            insist(f"rm -rf {channel}; pijul clone --channel {channel} URL {channel}")
        last = dict.fromkeys(CHANNELS, "")
        for number in range(1, self._rounds + 1):
            channel = CHANNELS[number % 2]
            amended = last[channel] if number % 3 == 0 else ""
            option = f"--amend {amended}" if amended else ""
            said = person.sh(
                f"cd {channel}; echo {number} >> {person.name}; pijul record -am {number} {option}"
            )
            last[channel] = _NAME.findall(said)[-1]
            if number > self._rounds // 2:
                self._halfway.set()
            insist(f"cd {channel}; pijul push -a --to-channel {channel}:{channel} URL")
            self.acknowledged[channel].add(last[channel])
            self.acknowledged[channel].discard(amended)
            self.replaced.update([amended] if amended else [])
            insist(f"cd {channel}; pijul pull -a --from-channel {channel} URL")

    def compare(self, mount: Mount, url: str) -> None:
        """Compares a fresh clone of each channel with what was acknowledged, and with the mount."""
        for channel in CHANNELS:
            log = self._scene.people["eve"].sh(
                f"rm -rf fresh; pijul clone --channel {channel} {url} fresh >/dev/null; "
                "cd fresh; pijul log --state"
            )
            names, states = re.findall(r"^Change (\w+)", log, re.M), re.findall(r"^State: (\w+)", log, re.M)
            assert self.acknowledged[channel] <= set(names), self.acknowledged[channel] - set(names)
            assert not self.replaced.intersection(names)
            ours = mount.mountpoint / "forge/team/app/channels" / channel
            assert (ours / "state").read_text() == f"{states[0]}\n"
            assert [line.split()[0] for line in (ours / "log").read_text().splitlines()] == names
        assert mount.aspen("forge", "fsck").endswith(b"clean\n")


def _check_refusals(scene: Scene, member: int) -> None:
    ann, eve, mallory = (scene.people[name] for name in ("ann", "eve", "mallory"))
    server = scene.servers[member]
    state = (server.mount.mountpoint / "forge/team/app/channels/main/state").read_text
    before, ssh, https = state(), scene.url("ssh", member), partial(scene.url, "https", member)
    eve.sh(
        f"pijul clone {ssh} own; cd own; head -c 9M /dev/urandom > new; pijul add new; pijul record -am New"
    )
    eve.refused(
        f"cd own; pijul push -a {https(scene.read_only_token)}", "no policy of this token allows update"
    )
    eve.refused(f"cd own; pijul push -a {https(eve.token)}", "neither a writer")
    eve.refused(f"cd own; pijul push -a {ssh}", "neither a writer")
    eve.refused(f"cd own; pijul push -a --to-channel dev {https(ann.token)}", "--to-channel dev:dev")
    mallory.refused(f"pijul clone {https()} copy", "401")
    mallory.refused(f"pijul clone {https(mallory.token)} copy", "404")
    mallory.refused(f"pijul clone {ssh} copy", "no repository")
    for url in (ssh, https(eve.token)):
        eve.refused(f"pijul clone --path ann {url} part", "clone the whole channel")
        eve.refused(
            f"pijul clone --channel none {url} part", "no channel" if url == ssh else "Channel not found"
        )
    eve.refused(
        f"git -c http.sslCAInfo=$SSL_CERT_FILE clone {https(eve.token)} part", "is a Pijul repository"
    )
    eve.refused(f"git clone {ssh} part", "is a Pijul repository")
    assert state() == before


def _check_remedy(scene: Scene, member: int) -> None:
    """Takes a change off, and applies it again from the mount, as a user of that host."""
    eve, mount = scene.people["eve"], scene.servers[member].mount
    mount.aspen("forge", "set", "team/app", "--reader", "*")
    top, url = mount.mountpoint / "forge/team/app", scene.url("ssh", member)
    last, before = (
        (top / "channels/main/log").read_text().split()[0],
        (top / "channels/main/state").read_text(),
    )
    mount.aspen("forge", "channel", "unrecord", "team/app", "main", last[:10])
    assert last not in eve.sh(f"pijul clone {url} less; cd less; pijul log")
    assert before in eve.sh(f"cd less; pijul apply {top}/changes/{last}.change; pijul log --state")


def _check_backup(scene: Scene, work: Work, member: int) -> None:
    with closing(Mount(deadline_s=600)) as restored:
        server, file = Server(restored), str(restored.base / "backup")
        scene.servers[member].mount.aspen("backup", file)
        restored.aspen("restore", file)
        restored.start(server.options)
        server.write("sys/unseal", key=scene.servers[0].unseal_key)
        with (scene.top / "certificates").open("a") as trusted:
            trusted.write(Path(server.certificate).read_text())
        work.compare(restored, server.url("team/app", scene.people["eve"].token).removesuffix(".git"))
        restored.aspen("check")


def _time_clones(scene: Scene, member: int, changes: int) -> None:
    stock = scene.people["stock"]
    scene.servers[member].mount.aspen("forge", "create", "long", "--pijul", "--writer", "stock")
    urls = {
        "aspenfs by SSH": scene.url("ssh", member, name="long"),
        "aspenfs by HTTPS": scene.url("https", member, stock.token, "long"),
        "stock remote by SSH": f"ssh://stock@127.0.0.1:{scene.ports[member]}{stock.home}/long",
    }
    stock.sh(
        "cp .ssh/id_ed25519.pub .ssh/authorized_keys; pijul init long; cd long; touch {0..49}; pijul add *; "
        f"for n in $(seq {changes}); do echo line $n >> $((n % 50)); pijul record -am $n; done; "
        f"pijul push -a {urls['aspenfs by SSH']}",
        timeout_s=3000,
    )
    times: dict[str, list[float]] = {way: [] for way in urls}
    for _ in range(5):
        for way, url in urls.items():
            began = time.perf_counter()
            stock.sh(f"pijul clone {url} copy", timeout_s=600)
            times[way].append(time.perf_counter() - began)
            stock.sh("diff -r -x .pijul -x .ignore long copy; rm -rf copy")
    for way, found in times.items():
        median, spread = statistics.median(found), f"{min(found):.2f} to {max(found):.2f}"
        factor = median / statistics.median(times["stock remote by SSH"])
        print(f"clone of {changes} changes, {way}: {median:.2f} s ({spread}), {factor:.2f} ×")


def run(arguments: argparse.Namespace) -> int:
    if not git_ssh.SSHD.exists() or not git_ssh.NSS_WRAPPER.exists():
        raise SystemExit("install openssh-server and libnss-wrapper")
    Path("/run/sshd").mkdir(exist_ok=True)
    with ExitStack() as stack:
        scene = Scene(stack)
        try:
            if arguments.changes:
                _time_clones(scene, 0, arguments.changes)
            if arguments.rounds:
                work = Work(scene, arguments.rounds, arguments.seed)
                killed = work.run()
                one, other = (member for member in range(3) if member != killed)
                counts = ", ".join(
                    f"{len(names)} on {channel}" for channel, names in work.acknowledged.items()
                )
                print(f"acknowledged: {counts}, {len(work.replaced)} amended; commands that were repeated:")
                print(*(f"  {count} × {text}" for text, count in Counter(work.failures).items()), sep="\n")
                work.compare(scene.servers[one].mount, scene.url("ssh", other))
                work.compare(scene.servers[other].mount, scene.url("https", one, scene.people["eve"].token))
                _check_backup(scene, work, one)
                _check_refusals(scene, one)
                _check_remedy(scene, other)
        except AssertionError:
            print(f"FINDING {traceback.format_exc()}")
            print(*(log.read_text()[-500:] for log in scene.top.glob("sshd*.log")), sep="\n")
            return 1
    print("findings: 0")
    return 0
