"""What it takes a client to make a name: one commit, and no call for each directory above it."""

from contextlib import closing

from tests.support.mount.clients import ClientHost, make_export, open_secrets
from tests.support.mount.clusters import WAIT_S, Cluster
from tests.support.sizes import long_only
from tests.support.waiting import wait_for
from tools.harness.fixtures import Loopback

SMALL_LOG = True
DEPTH = 30


@long_only
def test_a_deep_directory_is_made_with_its_maker_at_once_and_with_few_calls():
    with Cluster(1, network=Loopback(1)) as cluster, closing(ClientHost(1, cluster.network)) as host:
        open_secrets(cluster.start())
        deep = "files" + "/d" * DEPTH
        cluster[1].sh(f"mkdir -p -m 777 {deep}")
        host.attach(make_export(cluster[1], "all", "files"))
        host.sh(f"setpriv --reuid 1234 --regid 1234 --clear-groups mkdir {deep}/own")
        made = (host.mountpoint / deep / "own").stat()
        assert (made.st_uid, made.st_ctime_ns) == (1234, made.st_mtime_ns)

        def calls():
            before = host.figure("calls_total")
            host.sh(f"sleep 1.1; mktemp -d -p {deep}")  # the kernel's names have expired
            return host.figure("calls_total") - before

        assert wait_for(lambda: calls() < DEPTH, WAIT_S)
