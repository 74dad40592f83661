"""A client makes a name with one commit."""

from contextlib import closing

from tests.support.mount.clients import ClientHost, make_export, open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.sizes import long_only
from tools.harness.fixtures import Loopback

SMALL_LOG = True
DEPTH = 30


@long_only
def test_a_deep_directory_is_made_with_its_maker_at_once():
    with Cluster(1, network=Loopback(1)) as cluster, closing(ClientHost(1, cluster.network)) as host:
        open_secrets(cluster.start())
        deep = "files" + "/d" * DEPTH
        cluster[1].sh(f"mkdir -p -m 777 {deep}")
        host.attach(make_export(cluster[1], "all", "files"))
        host.sh(f"setpriv --reuid 1234 --regid 1234 --clear-groups mkdir {deep}/own")
        made = (host.mountpoint / deep / "own").stat()
        assert (made.st_uid, made.st_ctime_ns) == (1234, made.st_mtime_ns)
