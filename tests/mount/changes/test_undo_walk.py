"""Two people do seeded everyday acts, and the printed commands must lead back to the true earlier state.

`tools/test --long` takes more cases and acts, on three members with a client and a change of leader.
ASPEN_TEST_SEED chooses other acts.
"""

import os
import random
import tempfile
import time
from contextlib import ExitStack, closing, suppress

import pytest

from aspenfs.stored.changes import SAVE_NS
from tests.mount.changes import everyday_acts as acts
from tests.mount.changes.everyday_acts import state_of
from tests.support.mount.clients import ClientHost, add_client, make_export, open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.sizes import sized
from tests.support.waiting import pause, wait_for
from tools.harness.fixtures import Loopback

SMALL_LOG = True
SEED = int(os.environ.get("ASPEN_TEST_SEED", "1"))
MEMBERS = sized(1, long=3)
ROUNDS = sized(2, long=4)
LOGIN_UIDS = (1, 2)


@pytest.fixture(scope="module")
def cluster():
    with Cluster(MEMBERS, network=Loopback(MEMBERS)) as cluster, ExitStack() as stack:
        open_secrets(cluster.start())
        cluster.hosts = list(cluster)
        if MEMBERS > 1:
            make_export(cluster[1])
            laptop = stack.enter_context(closing(ClientHost(1, cluster.network)))
            laptop.attach(add_client(cluster[1], "all", "laptop"))
            cluster.hosts.append(laptop)
        yield cluster


class Walk:
    """Gives each case a folder below `top`, and does one act in each folder in each round."""

    def __init__(self, cluster, top, choices, *, cases, rounds=ROUNDS):
        self.cluster = cluster
        self.node = cluster[1]
        self.chance = random.Random(f"{SEED} {top}")
        self.done = {f"{top}/{number}": [] for number in range(cases)}  # by folder, its acts and commands
        setup = acts.KEYS_SETUP if top.startswith("kv/") else acts.SECRETS_SETUP
        for folder in self.folders():
            self.node.sh(f"umask 022; mkdir -p {folder}; cd {folder}; {setup}")
        self.start = self.state(f"{top}/0")
        self.first_revision = self.node.call("status")["revision"] + 1
        self.since = time.strftime("%Y-%m-%dT%H:%M:%S", time.localtime(time.time() + 1))
        for number in range(rounds):
            pause(SAVE_NS / 1e9)
            if MEMBERS > 1 and number == rounds // 2:
                self._change_leader()
            names = self.chance.sample(sorted(choices), cases)
            for folder, name in zip(self.folders(), names, strict=True):
                self._act(folder, name, choices[name])

    def folders(self):
        for folder in self.done:
            for host in self.cluster.hosts:
                host.extend()
            yield folder

    def _change_leader(self):
        former = self.cluster.wait_leader()
        successor = next(node for node in self.cluster if node is not former)
        former.insist("leader", "transfer", f"n{successor.number}")
        self.cluster.wait_leader(but=former)

    def _act(self, folder, name, script):
        host = self.chance.choice(self.cluster.hosts)
        file = self.chance.choice(acts.FILES)
        login = f"echo {self.chance.choice(LOGIN_UIDS)} > /proc/self/loginuid"
        with tempfile.TemporaryDirectory() as disk:
            variables = f"F={file} T={disk} N={self.chance.randrange(10**6)}"
            # An earlier act may have removed what this one needs. Then it stops halfway, as in real life.
            host.sh(f"{login}; {variables}; umask 022; cd {folder}; {script}", check=False)
        self.done[folder].append(f"{name} ({file})")

    def state(self, folder):
        return state_of(self.node.mountpoint / folder)

    def require_state(self, folder, wanted):
        def is_shown():
            with suppress(OSError):  # the kernel's names are dropped just after a command has returned
                return self.state(folder) == wanted

        wait_for(is_shown)
        assert self.state(folder) == wanted, self.story(folder)

    def story(self, folder):
        return "\n".join([f"seed {SEED}", *self.done[folder]])

    def run(self, folder, command):
        said = self.node.sh(f"({command}) 2>&1", check=False)
        self.done[folder].append(f"$ {command}\n{said}")
        return said

    def run_printed(self, folder):
        table = self.run(folder, f"aspen changes {folder} --since {self.since} --undo")
        assert " unknown " not in table
        for line in reversed(table.splitlines()):
            if line.startswith("    "):
                self.run(folder, line)

    def require_no_loss(self):
        for folder in self.folders():
            lasting = self.start.keys() & self.state(folder).keys()
            self.run_printed(folder)
            assert lasting <= self.state(folder).keys(), self.story(folder)


def test_root_gets_the_exact_state_before_a_revision_and_can_undo_that(cluster):
    walk = Walk(cluster, "kv/state", acts.KEYS_ACTS, cases=sized(6, long=len(acts.KEYS_ACTS)))
    undone_count = 0
    for folder in walk.folders():
        broken = walk.state(folder)
        command = f"aspen kv rollback {folder.removeprefix('kv/')} --before {walk.first_revision} --force"
        planned = walk.run(folder, f"{command} --dry-run")
        walk.require_state(folder, broken)
        said, _, undo = walk.run(folder, command).partition("aspen: to undo this rollback, run:")
        walk.require_state(folder, walk.start)
        done = planned.replace("would restore", "restored").replace("would delete", "deleted")
        assert (
            said.partition("aspen: this has discarded")[0] == done.partition("aspen: this would discard")[0]
        )
        if undo:
            walk.run(folder, undo)
            undone_count += 1
        walk.require_state(folder, broken)
    assert undone_count > len(walk.done) / 2


def test_roots_printed_commands_lead_back_to_the_exact_state(cluster):
    walk = Walk(cluster, "kv/printed", acts.KEYS_ACTS, cases=sized(16, long=len(acts.KEYS_ACTS)))
    for folder in walk.folders():
        walk.run_printed(folder)
        walk.require_state(folder, walk.start)


def test_the_printed_commands_of_secrets_lose_no_name(cluster):
    Walk(
        cluster, "secrets/secret/any", acts.SECRETS_ACTS, cases=sized(12, long=len(acts.SECRETS_ACTS))
    ).require_no_loss()


def test_each_save_of_a_secret_has_a_command_that_undoes_it(cluster):
    walk = Walk(cluster, "secrets/secret/saves", acts.SAVES, cases=len(acts.SAVES))
    for folder in walk.folders():
        assert walk.state(folder) != walk.start
        walk.run_printed(folder)
        walk.require_state(folder, walk.start)


def test_after_a_compaction_the_printed_commands_lose_no_name(cluster):
    walk = Walk(cluster, "kv/compacted", acts.KEYS_ACTS, cases=sized(16, long=len(acts.KEYS_ACTS)))
    walk.node.sh("echo 1 > kv/newest; aspen kv history --erase newest")
    walk.require_no_loss()
