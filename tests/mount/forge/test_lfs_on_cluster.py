"""An LFS object of several parts in a cluster with an object store, while a daemon and a host are lost."""

import os
from contextlib import closing
from hashlib import sha256

from aspenfs.features.forge.core.lfs.pointers import Pointer
from aspenfs.limits import MIB
from tests.support.mount.clusters import Cluster
from tests.support.mount.networks import ProxyNetwork
from tests.support.mount.smart_http import Server
from tests.support.mount.storing import wait_moved
from tests.support.object_store.proxy import Proxy
from tests.support.object_store.servers import Rclone
from tests.support.sizes import long_only

SMALL_LOG = True


@long_only
def test_an_object_outlives_a_daemon_and_the_host_that_received_it() -> None:
    content = os.urandom(70 * MIB + 1)
    pointer = Pointer(sha256(content).hexdigest(), len(content))
    with Rclone() as store, Proxy(store) as proxy, Cluster(3, network=ProxyNetwork(3)) as cluster:
        first, second, third = cluster
        server = Server(first)
        for node in cluster:
            node.extra.update(proxy.environment)
            node.options = "cache_bytes=32M"
        first.options = server.options
        cluster.start()
        server.init_secrets()
        name, token = server.create(), server.token("ann")
        address, headers = f"/forge/{name}.git/info/lfs/objects/{pointer.oid}", {"X-Vault-Token": token}
        with closing(server.connect()) as broken:  # after its first part
            broken.request("PUT", address, content[: 40 * MIB], {**headers, "Content-Length": pointer.size})
        with closing(server.connect()) as connection:
            connection.request("PUT", address, content, headers)
            assert connection.getresponse().status == 200
        first.kill()
        cluster.wait_leader(but=first)
        path = f"forge/{name}.git/{pointer.path}"
        with (second.mountpoint / path).open("rb") as file:
            start = file.read(MIB)
            second.aspen("restart")
            assert start + file.read() == content
        first.start()
        first.catch_up()
        first.aspen("chunks", "move", "s3://chunks/demo")
        wait_moved(first)
        assert third.sh(f"sha256sum {path}").startswith(pointer.oid)
        assert third.aspen("forge", "fsck", name).endswith(b"clean\n")
        third.aspen("check")
        third.aspen("forge", "delete", name, "--yes")
        third.aspen("check")
