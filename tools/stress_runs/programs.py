"""Real programs save a key and a secret, on a member and a client, while another host watches each revision.

Each command of saving/programs.txt runs on a disk first, which gives the expected value. It is a fault if it
fails in the mount, if the other host then reads another value, or if a revision is neither the old value nor
the new one. Only a program that removes or creates the file on the disk too may leave it missing, and then
empty; the run names those programs. In turn, the rounds shorten, lengthen and create the files. In every
second round, the daemons restart while the programs run.

Needs root, /dev/fuse, micromamba for a new Node, and Debian packages, of which it names the missing ones.
"""

import argparse
import itertools
import json
import queue
import shutil
import subprocess
import tempfile
import threading
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from fnmatch import fnmatch
from pathlib import Path

from tests.support.mount.clients import ClientHost, add_client, make_export, open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.mounting import BIN
from tests.support.mount.networks import usable_network
from tests.support.mount.watching import Watcher
from tests.support.waiting import DEADLINE_S, wait_for
from tools.harness import conda
from tools.harness.dispatch import CLEANUP

QUICK = "--rounds 2 cp scp vim"
FILES = Path(__file__).with_name("saving")
PACKAGES = """ansible-core augeas-tools busybox cpio crudini curl default-jdk-headless dos2unix ed emacs-nox
gawk git golang-go libarchive-tools libnss-wrapper lua5.4 mksh moreutils neovim openssh-server openssl patch
php-cli puppet-agent rclone rsync ruby rust-coreutils sd sudo tcl vim zsh"""
NODE = "26"  # its copyFile makes other calls than that of Debian's Node
USER = "www-data"
TREES = ("kv/saved", "secrets/secret/saved")
# Of the old value and the source, by round. They take several writes, and a shorter source shows a splice.
LINES = ((5000, 3000), (3000, 5000), (0, 3000))
RESTART_PAUSE_S = 3
PREPARE = """
mkdir bin lib; cp {node}/bin/node bin; cp -a {node}/lib/*.so* lib
ssh-keygen -qt ed25519 -N '' -f id; getent passwd $USER | sed 's|[^:]*$|/bin/sh|' > passwd
go build save.go; javac Save.java; chown -R $USER: .
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("names", nargs="*", default=["*"], metavar="NAME", help="only these, as in 'Go*'")
    parser.add_argument("--rounds", type=int, default=4, help="each has a member's turn and a client's")


def content(word, lines):
    keys = "".join(f"key{number} = {word}\n" for number in range(lines))
    return f"[main]\nfirst = {word}\n{keys}".encode() if lines else None


def read(path):
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return None


class Home:
    """The user's directory on a disk, with the programs that must be built."""

    def __init__(self):
        self.path = Path(CLEANUP.enter_context(tempfile.TemporaryDirectory(prefix="aspen-programs-")))
        shutil.copytree(FILES, self.path, dirs_exist_ok=True)
        self.source = self.path / "source/conf"
        self.source.parent.mkdir()
        self.environment = {
            "PATH": f"{self.path}/bin:/usr/bin:/bin",
            "HOME": str(self.path),
            "USER": USER,
            "LANG": "C.UTF-8",
            "S": str(self.source),
            "ANSIBLE_REMOTE_TMP": f"{self.path}/ansible",
            "OPENSSL_CONF": "/dev/null",  # Node's own is in root's cache
        }
        script = PREPARE.format(node=conda.installed("node", NODE, "nodejs").parents[1])
        subprocess.run(["bash", "-ec", script], cwd=self.path, env=self.environment, check=True)

    def run(self, command, target):
        """Runs a command without a network. Returns its output if it fails."""
        # Root needs no rule in sudoers, and sudoedit still writes as the user.
        user = (
            [] if "sudoedit" in command else ["setpriv", "--reuid", USER, "--regid", USER, "--clear-groups"]
        )
        done = subprocess.run(
            ["unshare", "--net", "timeout", "-k5", "120", *user, "bash", "-c", f"exec 2>&1; {command}"],
            cwd=self.path,
            env=self.environment | {"F": str(target)},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            check=False,
        )
        return f"exit code {done.returncode}: {done.stdout[-600:]}" if done.returncode else ""

    def prepare(self, targets, old, source):
        """Gives the files their old value, unless that is None, and sets the content of $S."""
        self.source.write_bytes(old or b"")
        script = "mkdir -p $(dirname $F) && if [ -s $S ]; then for f in $F; do cat $S > $f || exit; done; fi"
        assert not (failure := self.run(script, " ".join(map(str, targets)))), failure
        self.source.write_bytes(source)

    def try_on_disk(self, command, target):
        """Returns the value that a command saves, and whether the file is missing on the way."""
        old = read(target)
        with Watcher(target.parent, ".") as watcher:
            failure = self.run(command, target)
            (target.parent / "end").mkdir()
            events = watcher.until("CREATE ./end/")
        assert not old or not (failure or read(target) in (old, b"", None)), (
            f"on a disk: {command}: {failure}"
        )
        return read(target), not old or bool({"DELETE ./conf", "MOVED_FROM ./conf"} & set(events))


class Revisions:
    """Follows all changes of keys and secrets on one member."""

    def __init__(self, member):
        self.member, self.events, self.numbers = member, queue.Queue(), itertools.count()
        for words in (("kv", "watch"), ("watch", "secrets/")):
            command = [BIN / "aspen", "--state-dir", member.state, *words, "--json"]
            process = CLEANUP.enter_context(
                subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
            )
            CLEANUP.callback(process.kill)
            threading.Thread(target=self._read, args=[process.stdout], daemon=True).start()

    def _read(self, lines):
        for line in lines:
            self.events.put(json.loads(line))

    def take(self):
        """Returns the values of each path since the last call. None stands for a missing one."""
        values, name = defaultdict(list), f"end-{next(self.numbers)}"

        def has_all():
            for end in (ends := {f"{tree}/{name}" for tree in TREES}) - values.keys():
                (self.member.mountpoint / end).write_text("end")  # again, since a watch may not have begun
            while not self.events.empty():
                event = self.events.get()
                if "key" in event:
                    value = event["value"].encode() if event["type"] == "put" else None
                    values[f"kv/{event['key']}"].append(value)
                elif path := event.get("subject"):
                    version = f"{path.replace('/', '/.versions/', 1)}/{event['data'].get('version')}"
                    is_write = event["type"] == "secrets.write"
                    values[path].append(read(self.member.mountpoint / version) if is_write else None)
            return ends <= values.keys()

        assert wait_for(has_all, 3 * DEADLINE_S), "a watch has ended"
        return values


def describe(value):
    return (
        "missing" if value is None else f"{len(value)} bytes that end in {value[-24:]}" if value else "empty"
    )


class Scene:
    def __init__(self, programs):
        self.programs, self.home = programs, Home()
        self.cluster = CLEANUP.enter_context(Cluster(3, network=usable_network(4), deadline_s=3600))
        open_secrets(self.cluster.start())
        self.member, self.watching, serving = self.cluster
        self.member.sh(f"install -do {USER} -g {USER} {TREES[0]}")
        self.member.aspen("secrets", "put", "secret/saved/first", "value=x")
        self.member.aspen("secrets", "allow", "--write", USER, "secret/saved/")
        make_export(self.member, "saved", *TREES, "--user", USER)
        client = ClientHost(4, self.cluster.network, f"uid={USER},gid={USER}", deadline_s=3600)
        self.client = CLEANUP.enter_context(closing(client))
        client.attach(add_client(self.member, "saved", "saver", serving))
        self.turns = {self.member: (self.member, self.watching), client: (client, serving)}
        self.revisions = Revisions(self.watching)
        self.counts, self.gaps = Counter(findings=0), defaultdict(set)

    def found(self, text):
        print("FINDING", text)
        self.counts["findings"] += 1

    def restart_until(self, is_over, hosts):
        for host in itertools.cycle(hosts):
            host.restart()
            self.counts["restarts"] += 1
            if is_over.wait(RESTART_PAUSE_S):
                return

    def play(self, number):
        old_lines, new_lines = LINES[number % len(LINES)]
        old, source, home = content("old", old_lines), content("fresh", new_lines), self.home
        places = {name: f"{number}-{index}/conf" for index, name in enumerate(self.programs)}
        home.prepare([home.path / place for place in places.values()], old, source)
        on_disk = {name: home.try_on_disk(self.programs[name], home.path / places[name]) for name in places}
        names = [name for name in places if old or on_disk[name][0] == source]  # others only edit
        for host, restarted in self.turns.items():
            print(time.strftime("%X"), f"round {number + 1} on {host}" + ", with restarts" * (number % 2))
            saves = {f"{tree}/{host.number}-{places[name]}": name for name in names for tree in TREES}
            home.prepare([host.mountpoint / path for path in saves], old, source)
            self.revisions.take()
            is_over = threading.Event()
            with ThreadPoolExecutor(1) as thread:
                restarts = thread.submit(self.restart_until, is_over, restarted if number % 2 else ())
                try:
                    for path, name in saves.items():
                        if failure := home.run(self.programs[name], host.mountpoint / path):
                            self.found(f"{name}, {path}: {failure}")
                        elif (value := read(self.watching.mountpoint / path)) != on_disk[name][0]:
                            self.found(f"{name}, {path}: another host reads it as {describe(value)}")
                finally:
                    is_over.set()
            restarts.result()
            values = self.revisions.take()
            for path, name in saves.items():
                self.judge(name, path, values[path], old, *on_disk[name])

    def judge(self, name, path, values, old, new, is_missing_on_disk):
        self.counts.update(saves=1, revisions=len(values))
        steps = [value for value, _ in itertools.groupby([old, *values])]
        if path.startswith("secrets/") and steps[-2:] == [new, None]:
            steps.pop()  # the secret was read afterwards, so this event is a save of the same content
        if steps == [old, new]:
            return
        between = ", then ".join(
            {old: "as before", new: "new"}.get(one) or describe(one) for one in steps[1:]
        )
        if is_missing_on_disk and steps[steps[0] is not None :] in ([None, new], [None, b"", new]):
            self.gaps[f"{'replaced' if old else 'created'} in {path.split('/')[0]}/: {between}"].add(name)
        else:
            self.found(f"{name}, {path}: {between or 'no revision'}")


def run(arguments: argparse.Namespace) -> int:
    if missing := [one for one in PACKAGES.split() if subprocess.getstatusoutput(f"dpkg -s {one}")[0]]:
        raise SystemExit(f"apt-get install --no-install-recommends {' '.join(missing)}")
    rows = [line for line in (FILES / "programs.txt").read_text().splitlines() if line and line[0] != "#"]
    table = {row[:18].strip(): row[19:] for row in rows}
    programs = {name: table[name] for name in table if any(fnmatch(name, one) for one in arguments.names)}
    if not programs:
        arguments.parser.error(f"choose among: {', '.join(table)}")
    scene = Scene(programs)
    for number in range(arguments.rounds):
        scene.play(number)
    for host in (*scene.cluster, scene.client):
        if "Traceback" in (log := host.new_log()):
            scene.found(f"{host}: {log[log.index('Traceback') :][:3000]}")
    if scene.gaps:
        print("These programs remove or create the file on a disk too:")
    for gap, names in sorted(scene.gaps.items()):
        print(f"  {gap}: {', '.join(sorted(names, key=str.lower))}")
    print(f"{len(programs)} commands", *(f"{count} {name}" for name, count in scene.counts.items()), sep=", ")
    return int(bool(scene.counts["findings"]))
