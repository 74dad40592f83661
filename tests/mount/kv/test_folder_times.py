"""The times of folders in kv/ and secrets/, on a member and a client, under seeded changes."""

import base64
import json
import os
import random
import time
import urllib.request
from contextlib import closing, suppress

import pytest

from tests.support.mount.clients import ClientHost, make_export, open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.networks import free_port
from tests.support.sizes import cases, sized
from tests.support.waiting import DEADLINE_S, wait_for
from tools.harness.fixtures import Loopback

SMALL_LOG = True
pytestmark = pytest.mark.mount
FOLDERS = "", "a", "a/deep", "b"
KEYS, SECRETS = "kv/top", "secrets/secret/top"
SET_TIMES_NS = 10**18, 4 * 10**18  # one in the past, and one in the future


class Changes:
    """The steps of a run. Each takes a path below the tops, and may find that it has nothing to do."""

    def __init__(self, member, hosts, etcd, chance):
        self.member, self.hosts, self.etcd, self.chance = member, hosts, etcd, chance
        self.set_times = {}  # by folder: the time that the last step has set
        self.leases = []

    def path(self, top, name):
        return self.chance.choice(self.hosts).mountpoint / top / name

    def on_both_trees(self, name, change):
        for top in KEYS, SECRETS:
            with suppress(FileNotFoundError, FileExistsError):
                change(self.path(top, name))

    def write(self, name):
        self.on_both_trees(name, lambda path: path.write_text("x"))

    def unlink(self, name):
        self.on_both_trees(name, lambda path: path.unlink())

    def mkdir(self, name):
        self.on_both_trees(name, lambda path: path.parent.mkdir())

    def rmdir(self, name):
        self.on_both_trees(name, lambda path: os.listdir(path.parent) or path.parent.rmdir())

    def set_time(self, name):
        time_ns = self.chance.choice(SET_TIMES_NS) + self.chance.randrange(10**9)
        for top in KEYS, SECRETS:
            with suppress(FileNotFoundError):
                os.utime(self.path(top, name).parent, ns=(time_ns, time_ns))
                self.set_times[top, os.path.dirname(name)] = time_ns

    def chmod(self, name):
        with suppress(FileNotFoundError):
            self.path(KEYS, name).parent.chmod(self.chance.choice((0o755, 0o775)))

    def put(self, name):
        self.member.aspen("kv", "put", f"top/{name}", "x")
        self.member.aspen("secrets", "put", f"secret/top/{name}", "a=b")

    def delete(self, name):
        self.member.call("kv.txn", then=[{"op": "delete", "key": f"top/{name}".encode()}])
        if (self.member.mountpoint / SECRETS / name).exists():
            self.member.aspen("secrets", "rm", f"secret/top/{name}")

    def by_etcd(self, method, name="", **fields):
        key = base64.b64encode(f"top/{name}".encode()).decode()
        body = json.dumps({"key": key, **fields} if name else fields).encode()
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://{self.etcd}/v3/{method}", body, DEADLINE_S) as response:
            return json.load(response)

    def etcd_put(self, name):
        self.by_etcd("kv/put", name, value="")

    def etcd_delete(self, name):
        self.by_etcd("kv/deleterange", name)

    def lease(self, name):
        self.leases.append(self.by_etcd("lease/grant", TTL=3600)["ID"])
        self.by_etcd("kv/put", name, value="", lease=self.leases[-1])

    def revoke(self, _):
        if self.leases:
            self.by_etcd("lease/revoke", ID=self.leases.pop())

    def token(self, _):
        self.member.aspen("secrets", "write", "auth/token/create")

    def any(self):
        steps = "write unlink mkdir rmdir set_time chmod put delete etcd_put etcd_delete lease revoke token"
        step = self.chance.choice(steps.split())
        name = os.path.join(self.chance.choice(FOLDERS), self.chance.choice("xy"))
        getattr(self, step)(name)
        return step, name


def look(host):
    """Returns the names and the mtime of each folder that exists."""
    found = {}
    for top in KEYS, SECRETS:
        for folder in FOLDERS:
            with suppress(FileNotFoundError):
                path = host.mountpoint / top / folder
                found[top, folder] = sorted(os.listdir(path)), path.stat().st_mtime_ns
    return found


def faults(before, after, set_times, began_ns):
    """Returns the folders that break the rule. `before` and `after` have a `look` for each host."""
    pairs = [
        (old.get(place), new[place], place) for old, new in zip(before, after, strict=True) for place in new
    ]
    # A mount goes on showing a folder of secrets that it has emptied, where the others have lost that name.
    changed = {place for old, new, place in pairs if old is None or old[0] != new[0]}
    wrong = []
    for old, (_, time_ns), place in pairs:
        if place in set_times:
            is_right = time_ns == set_times[place]
        elif place in changed:
            is_right = began_ns <= time_ns <= time.time_ns()
        else:
            is_right = time_ns == old[1]
        if not is_right:
            wrong.append((place, old, time_ns))
    return wrong


@pytest.mark.parametrize("members", cases(1, long=[3]))
def test_a_folders_time_moves_exactly_when_its_names_do_or_a_user_sets_it(members):
    etcd = f"127.0.0.1:{free_port()}"
    with Cluster(members, network=Loopback(members + 1)) as cluster:
        cluster[1].options = f"etcd={etcd}"
        open_secrets(cluster.start())
        member = cluster[members]
        cluster[1].sh(f"mkdir {KEYS} {SECRETS}; echo | tee {KEYS}/stays {SECRETS}/stays")
        with closing(ClientHost(members + 1, cluster.network)) as client:
            hosts = member, client.attach(make_export(cluster[1]))

            def check(step, *arguments):
                before = [look(host) for host in hosts]
                began_ns = time.time_ns()
                changes.set_times.clear()
                done = step(*arguments)

                def wrong():
                    return faults(before, [look(host) for host in hosts], changes.set_times, began_ns)

                assert wait_for(lambda: not wrong(), DEADLINE_S), (seed, done, wrong())

            def restart(host):
                host.restart()
                open_secrets(cluster)

            for seed in range(sized(1, long=4)):
                changes = Changes(cluster[1], hosts, etcd, random.Random(seed))
                for host in hosts:
                    for _ in range(40):
                        check(changes.any)
                    check(restart, host)

            lease = changes.by_etcd("lease/grant", TTL=2)["ID"]
            changes.by_etcd("kv/put", "brief", value="", lease=lease)
            expired_ns = time.time_ns()
            for host in hosts:
                assert wait_for(lambda host=host: "brief" not in look(host)[KEYS, ""][0], DEADLINE_S)
                assert wait_for(lambda host=host: look(host)[KEYS, ""][1] > expired_ns, DEADLINE_S)
