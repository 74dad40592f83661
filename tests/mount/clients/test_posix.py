"""The cases of tests/mount/posix and of kv/ on a client, and a single node that gets its first clients."""

import os
import subprocess
import sys
from typing import Final

import pytest

from tests.support.mount.clients import ClientHost, add_client, make_export
from tests.support.mount.fleets import Fleet, catch_up, exporting_cluster
from tests.support.mount.mounting import ROOT
from tests.support.mount.scripts import SOON_S, holding
from tests.support.sizes import sized
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.mount, pytest.mark.timeout(900)]
SMALL_LOG = True

POSIX, KV = "tests/mount/posix", "tests/mount/kv/test_kv.py"
USUAL: Final = [(1, "trusted", [f"{POSIX}/test_locks.py", f"{POSIX}/test_attributes.py"])]
LONG: Final = [(1, "owned", [POSIX]), (1, "trusted", [POSIX]), (1, "root", [KV]), (3, "root", [POSIX, KV])]


@pytest.mark.parametrize(("nodes", "user", "cases"), [USUAL, LONG][sized(0, long=1)])
def test_a_client_answers_as_a_local_disk_does(nodes: int, user: str, cases: list[str]) -> None:
    """Except for the cases in `on_client.LEFT_OUT`. They keep their usual sizes with --long."""
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", *cases],
        cwd=ROOT,
        env={**os.environ, "ASPEN_TEST_NODES": str(nodes), "ASPEN_TEST_CLIENT": user, "ASPEN_TEST_LONG": ""},
        capture_output=True,
        text=True,
        timeout=850,
    )
    assert done.returncode == 0, done.stdout[-5000:]


LOOK: Final = """
def steps():
    log = os.open('log', os.O_WRONLY | os.O_APPEND)
    while True:
        os.write(log, b'member ')
        yield [
            (os.path.lexists(f'../{tree}/d/new'), os.stat(f'../{tree}/d/f').st_size)
            for tree in ('files', 'kv')
        ]
        yield [
            (open(f'../{tree}/d/f').read(), sorted(os.listdir(f'../{tree}/d')))
            for tree in ('files', 'kv')
        ]
"""
CHANGE: Final = "for d in files/d kv/d; do printf {0} > $d/next; mv $d/next $d/f; done"


def test_a_single_node_that_has_cached_for_an_hour_shares_its_files_with_clients() -> None:
    with exporting_cluster(1) as cluster:
        member, reader = cluster[1], ClientHost(6, cluster.network)
        member.sh(f"mkdir files/d kv/d; touch files/log; {CHANGE.format('1')}")
        make_export(member, "read", "files:ro", "kv:ro")
        try:
            # A client that only reads leaves the node its long timeouts.
            reader.attach(add_client(member, "read", "reader"))
            assert reader.sh("cat files/d/f kv/d/f") == "11"
            member.sh(CHANGE.format("22"))
            catch_up(reader)
            assert reader.sh("stat -c %s files/d/f kv/d/f; cat files/d/f kv/d/f") == "2\n2\n2222"
        finally:
            reader.close()
        with holding(member, LOOK) as step:
            assert (eval(step()), eval(step())) == ([(False, 2)] * 2, [("22", ["f"])] * 2)
            with Fleet(cluster, "c1") as fleet:
                fleet[1].sh(
                    f"{CHANGE.format('333')}; touch files/d/new kv/d/new; printf 'client ' >> files/log"
                )
                assert member.sh("cat files/d/f kv/d/f files/d/new kv/d/new") == "333333"
                assert wait_for(lambda: member.sh("stat -c %s files/log") == "14\n", SOON_S)
                assert (eval(step()), eval(step())) == ([(True, 3)] * 2, [("333", ["f", "new"])] * 2)
                assert {host.sh("cat files/log") for host in (member, fleet[1])} == {"member client member "}
