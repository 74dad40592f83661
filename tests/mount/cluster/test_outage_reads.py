"""A member with `outage_reads` serves reads without a majority, also across a restart, and nothing else."""

import errno
import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.mount.clusters import Cluster
from tests.support.mount.refusals import refusal
from tests.support.sizes import sized

SMALL_LOG = True

pytestmark = pytest.mark.mount
TIMED_OUT = os.strerror(errno.ETIMEDOUT)
AS_USER = "setpriv --reuid=1 --regid=1 --clear-groups"
READ = f"{AS_USER} cat files/d/f kv/k secrets/.env/secret/db && ls files/d && test ! -e kv/absent"
CONTENT = "file\nkey\nA=1\nf\n"
REFUSED = (
    "echo new >> files/d/f",
    "chmod 600 files/d/f",
    "mkdir files/new",
    "echo new > kv/k",
    "echo new > secrets/secret/db",
    "echo new > secrets/secret/new",
)


def test_reads_go_on_for_the_duration_and_then_name_the_cause():
    with Cluster(2, options="outage_reads=1h") as cluster:
        here, other = cluster.start()
        here.aspen("secrets", "init", "--shares=1", "--threshold=1")
        here.aspen("secrets", "allow", "daemon", "secret/db")
        here.sh("""echo '{"A": 1}' > secrets/secret/db; echo x > secrets/secret/hidden""")
        here.sh("mkdir files/d; echo file > files/d/f; echo key > kv/k; touch files/lock")
        other.kill()
        here.wait_leaderless()
        assert here.sh(READ) == CONTENT
        assert "No such file" in refusal(lambda: here.sh(f"{AS_USER} cat secrets/secret/hidden"))
        assert here.figure("outage_reads_active") == 1
        assert "revocations do not reach" in str(here.call("status")["warnings"])
        with ThreadPoolExecutor() as pool:
            restart = pool.submit(here.restart)
            while not restart.done():
                assert here.sh(READ, timeout_s=90) == CONTENT
            restart.result()
        assert here.sh(READ) == CONTENT
        if not sized(0, long=1):  # the rest waits for timeouts
            return
        with ThreadPoolExecutor(len(REFUSED) + 1) as pool:
            linearizable = pool.submit(here.refused, "kv", "get", "k")
            for said in pool.map(lambda script: refusal(lambda: here.sh(script, timeout_s=90)), REFUSED):
                assert TIMED_OUT in said
            assert "quorum" in linearizable.result()
        assert "No locks" in refusal(lambda: here.sh("flock -n files/lock true", timeout_s=90))
        here.restart("-o", "outage_reads=5s")  # the refusals alone took longer
        assert TIMED_OUT in refusal(lambda: here.sh(f"{AS_USER} cat secrets/secret/db", timeout_s=90))
