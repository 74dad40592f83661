"""Seeded acts on three days of a jumped clock, beside a heartbeat, a restart and a change of leader.

Then a folder's owner and root go back to a day by its time. `tools/test --long` takes every act, and more
heartbeats than the history keeps by their number. ASPEN_TEST_SEED chooses other acts.
"""

import os
import random
import shlex
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from aspenfs.client.connection import ControlClient
from aspenfs.limits import HISTORY_REVISIONS
from tests.mount.changes import everyday_acts as acts
from tests.support.mount.clusters import Cluster
from tests.support.mount.jumping.sitecustomize import CLOCK
from tests.support.mount.mounting import ROOT
from tests.support.mount.users import aspen_as
from tests.support.sizes import sized
from tests.support.waiting import DEADLINE_S, wait_for
from tools.harness.fixtures import Loopback

pytestmark = pytest.mark.timeout(900)
SEED = int(os.environ.get("ASPEN_TEST_SEED", "1"))
DAYS = 3
DAY_NS = 86_400 * 10**9
FOLDERS = sized(6, long=len(acts.KEYS_ACTS))
BEATS_A_DAY = sized(96, long=HISTORY_REVISIONS * 6 // 10)
BEATING_CLIENTS = 8
OWNER = 7
GROUP = 33
AS_OWNER = f"setpriv --reuid={OWNER} --regid={OWNER} --groups={OWNER},{GROUP}"


class Weekend:
    """The owner acts in every folder on each day. In a third of them, root does so on some days."""

    def __init__(self, cluster, clock):
        self.cluster = cluster
        self.clock = clock
        self.chance = random.Random(SEED)
        self.stories = {f"app{number}": [f"seed {SEED}"] for number in range(FOLDERS)}
        self.touched_by_root = set()
        self.mornings = []  # each day's time, and the state of each folder at that time
        self.ahead_ns = 0

    def live(self):
        for folder in self.folders():
            setup = f"umask 022; mkdir kv/{folder}; cd kv/{folder}; {acts.KEYS_SETUP}"
            self.cluster[1].sh(f"{setup}; chown -Rh {OWNER} .; chgrp -Rh {GROUP} .")
        for event in (self.restart, self.change_leader, self.restart):
            self.jump(10**9)  # a time stands for the end of its second
            second = (time.time_ns() + self.ahead_ns) // 10**9
            self.mornings.append((second, {folder: self.state(folder) for folder in self.folders()}))
            self.jump(2 * 10**9)
            names = self.chance.sample(sorted(acts.KEYS_ACTS), FOLDERS)
            for number, (folder, name) in enumerate(zip(self.folders(), names, strict=True)):
                self.act(folder, name, is_root=number % 3 == 2 and self.chance.random() < 0.7)
            self.beat_for_a_day()
            event()

    def folders(self):
        for folder in self.stories:
            self.cluster.extend()
            yield folder

    def jump(self, duration_ns):
        self.ahead_ns += duration_ns
        with self.clock.open("r+b") as file:
            file.write(self.ahead_ns.to_bytes(8))

    def act(self, folder, name, *, is_root):
        file = self.chance.choice(acts.FILES)
        with tempfile.TemporaryDirectory() as disk:
            os.chown(disk, OWNER, OWNER)
            variables = f"F={file} T={disk} N={self.chance.randrange(10**6)}"
            script = f"{variables}; umask 022; cd kv/{folder}; {acts.KEYS_ACTS[name]}"
            # An earlier act may have removed what this one needs. Then it stops halfway, as in real life.
            command = f"{'' if is_root else AS_OWNER} bash -ec {shlex.quote(script)}"
            self.chance.choice(list(self.cluster)).sh(command, check=False)
        self.stories[folder].append(f"{name} ({file}) by {'root' if is_root else 'the owner'}")
        if is_root:
            self.touched_by_root.add(folder)

    def beat_for_a_day(self):
        """Root's heartbeat lies in the first folder."""
        socket = str(self.cluster.wait_leader().state / "ctl.sock")

        def beat(_):
            with ControlClient(socket, timeout_s=DEADLINE_S) as client:
                for _ in range(BEATS_A_DAY // 4 // BEATING_CLIENTS):
                    client.txn(
                        [], [{"op": "put", "key": b"app0/beat", "value": os.urandom(5).hex().encode()}]
                    )

        for _ in range(4):
            self.cluster.extend()
            with ThreadPoolExecutor(BEATING_CLIENTS) as pool:
                list(pool.map(beat, range(BEATING_CLIENTS)))
            self.jump(DAY_NS // 4)

    def restart(self):
        """The first member runs the rollbacks, and so remembers nothing of the acts."""
        self.cluster[1].kill()
        self.cluster[1].start()
        self.cluster.wait_leader()

    def change_leader(self):
        former = self.cluster.wait_leader()
        successor = next(node for node in self.cluster if node is not former)
        former.insist("leader", "transfer", f"n{successor.number}")
        self.cluster.wait_leader(but=former)

    def state(self, folder):
        self.cluster[1].catch_up()
        state = acts.state_of(self.cluster[1].mountpoint / "kv" / folder)
        state.pop("beat", None)
        return state

    def story(self, folder):
        return "\n".join(self.stories[folder])

    def go_back(self, folder, day, uid):
        """Returns whether the rollback was accepted. Then it is exact, and otherwise it changes nothing."""
        second, states = self.mornings[day]
        before = self.state(folder)
        keep = ["--keep", "app0/beat"] if folder == "app0" else []
        words = ["kv", "rollback", f"{folder}/", "--before", f"@{second}", "--force", *keep]
        done = self.cluster[1].run(*aspen_as(uid, GROUP), *words, check=False)
        self.stories[folder].append(f"day {day} by uid {uid}:\n{(done.stdout + done.stderr).decode()}")
        assert done.returncode in (0, 1), self.story(folder)
        wanted = before if done.returncode else states[folder]

        def is_shown():
            with suppress(OSError):  # the kernel's names are dropped just after a command has returned
                return self.state(folder) == wanted

        wait_for(is_shown)
        assert self.state(folder) == wanted, self.story(folder)
        return done.returncode == 0


def test_the_owner_and_root_get_the_exact_state_of_a_time_days_ago(tmp_path):
    clock = tmp_path / "clock"
    clock.write_bytes(bytes(8))
    with Cluster(3, network=Loopback(3)) as cluster:
        for node in cluster:
            node.extra |= {CLOCK: str(clock), "PYTHONPATH": f"{ROOT}/tests/support/mount/jumping:{ROOT}"}
        weekend = Weekend(cluster.start(), clock)
        weekend.live()
        for number, folder in enumerate(weekend.folders()):
            is_accepted = weekend.go_back(folder, number % 2, OWNER)
            assert is_accepted or folder in weekend.touched_by_root, weekend.story(folder)
            assert weekend.go_back(folder, DAYS - 1 if is_accepted else 0, 0), weekend.story(folder)
