"""Secrets that a client has open several times, or under a name that is gone."""

from contextlib import closing

from tests.support.mount.clients import ClientHost, make_export, open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.sizes import long_only
from tools.harness.fixtures import Loopback

SMALL_LOG = True


@long_only
def test_each_change_goes_to_the_secret_of_its_descriptor():
    with Cluster(1, network=Loopback(1)) as cluster, closing(ClientHost(1, cluster.network)) as host:
        open_secrets(cluster.start())
        host.attach(make_export(cluster[1], "all", "secrets/secret"))
        script = "cd secrets/secret; sh -c 'printf out; printf err >&2' 2>>s >s; cat s"
        assert host.sh(script) == "outerr"
        old, new = (host.mountpoint / "secrets/secret" / name for name in "st")
        with old.open("r+") as file:
            old.rename(new)
            file.truncate(5)
            old.write_text("another")
            file.truncate(3)
        assert (old.read_text(), new.read_text()) == ("another", "out")
