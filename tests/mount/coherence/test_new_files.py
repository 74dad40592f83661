"""New files that several hosts and processes make at the same time."""

import contextlib
import subprocess
import sys
import time
from collections import Counter

import pytest

from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.scripts import at_once, holding, python
from tests.support.sizes import sized
from tests.support.waiting import wait_for

SMALL_LOG = True

pytestmark = pytest.mark.mount
ROUNDS = sized(50, long=150)  # of races for a name
RACES_S = 60.0


@pytest.fixture
def leader(cluster: Cluster) -> Node:
    """A node that leads and was never alone: its kernel asks at each close."""
    found = cluster.wait_leader()
    return found if found.number != 1 else lead(cluster, cluster[2])


def lead(cluster: Cluster, node: Node) -> Node:
    """Makes the node the leader."""

    def leads() -> bool:
        if cluster.wait_leader() is node:
            return True
        node.aspen("leader", "transfer", f"n{node.number}", check=False)  # it may have to catch up first
        return False

    assert wait_for(leads), "leadership does not move"
    return node


def test_others_see_a_file_that_is_open_and_not_closed(cluster: Cluster, leader: Node) -> None:
    other = next(node for node in cluster if node is not leader)
    opening = """
def steps():
    for n in range(40):
        file = os.open(f'open-{n}', os.O_CREAT | os.O_WRONLY)
        yield n
        os.close(file)
"""
    looking = """
def steps():
    for n in range(40):
        yield os.stat(f'open-{n}').st_nlink
"""
    with holding(leader, opening) as opened, holding(other, looking) as looked:
        for number in range(40):
            assert opened() == str(number)
            assert looked() == "1"


def test_hosts_that_make_the_same_files_both_succeed(cluster: Cluster, leader: Node) -> None:
    script = """
for n in range(60):
    with open(f'both-{n}', 'wb') as file:
        file.write(sys.argv[1].encode() * 100)
print('ok')
"""
    done = at_once(*(lambda node=node: python(node, script, str(node.number)) for node in cluster))
    assert [out.split() for out in done] == [["ok"]] * len(cluster)
    reading = "print([open(f'both-{n}', 'rb').read() for n in range(60)])"
    contents = {python(node, reading) for node in cluster}
    assert len(contents) == 1
    for data in eval(contents.pop()):
        assert data in {str(node.number).encode() * 100 for node in cluster}


def test_many_processes_make_files_in_one_directory_and_all_hosts_have_them(
    cluster: Cluster, leader: Node
) -> None:
    leader.sh(f"mkdir {leader.mountpoint}/files/crowd")
    count = sized(20, long=50)
    script = f"""
import os, sys
for n in range({count}):
    with open(f'{leader.mountpoint}/files/crowd/{{sys.argv[1]}}-{{n}}', 'w') as file:
        file.write(sys.argv[1] * n)
"""
    place = leader.network.place(leader.number)
    processes = [subprocess.Popen([*place, sys.executable, "-c", script, str(k)], cwd="/") for k in range(8)]
    assert [process.wait(timeout=90) for process in processes] == [0] * 8
    sizes = "print(sorted((name, os.stat('crowd/' + name).st_size) for name in os.listdir('crowd')))"
    expected = str(sorted((f"{k}-{n}", n) for k in range(8) for n in range(count)))
    assert {python(node, sizes).strip() for node in cluster} == {expected}


@pytest.mark.parametrize("tree", ["files", "kv"])
def test_who_loses_a_race_for_a_name_opens_only_what_it_may(
    cluster: Cluster, leader: Node, tree: str
) -> None:
    """The kernel that has sent CREATE believes that the file is the caller's own, and checks nothing."""
    other = next(node for node in cluster if node is not leader)
    leader.sh(f"mkdir {leader.mountpoint}/{tree}/whose && chmod 1777 {leader.mountpoint}/{tree}/whose")
    users = {leader: 0, other: 1000}
    script = """
import time
def steps():
    user = {user}
    os.chdir('../{tree}')
    if user:
        os.setgid(user)
        os.setuid(user)
    yield 'ready'
    n = 0
    while True:
        # Both have been told at once. The user is 4 ms early at the most, or late; later on it may be more.
        early = (n % 5 - 2) / 500 if user else 0
        time.sleep((0.004 - early) * (1 + n // {rounds}))
        try:
            file = os.open(f'whose/{{n}}', os.O_CREAT | os.O_RDWR, 0o600)
            found = 'own' if os.fstat(file).st_uid == user else 'other'
            os.close(file)
        except PermissionError:
            found = 'refused'
        n += 1
        yield found
"""
    with contextlib.ExitStack() as stack:
        steps = [
            stack.enter_context(holding(node, script.format(user=user, tree=tree, rounds=ROUNDS)))
            for node, user in users.items()
        ]
        assert at_once(*steps) == ["ready", "ready"]
        found: Counter[tuple[str, str]] = Counter()
        end = time.monotonic() + RACES_S
        while found.total() < ROUNDS or {user for _, user in found} != {"own", "refused"}:
            root, user = at_once(*steps)
            found[root, user] += 1
            assert root in ("own", "other")
            assert user in ("own", "refused")
            assert time.monotonic() < end, f"both were never at it at once: {found}"
