"""Three hosts keep more in SeaweedFS than their caches hold, through an outage and the loss of a host."""

import http.client
import socket
from concurrent.futures import ThreadPoolExecutor

from aspenfs.limits import MIB
from tests.support.mount.clusters import Cluster
from tests.support.mount.networks import ProxyNetwork
from tests.support.mount.storing import ask, aspen, assert_reads, refused, wait_moved, write
from tests.support.object_store.proxy import Proxy
from tests.support.object_store.servers import Rclone, SeaweedFS
from tests.support.sizes import long_only, sized
from tests.support.waiting import DEADLINE_S

SMALL_LOG = True
URL = "s3://chunks/demo"
SIZE = sized(28, long=40) * MIB  # of a file; a cache holds 16


@long_only
def test_a_cluster_outgrows_its_hosts() -> None:
    with SeaweedFS() as store, Cluster(4, network=ProxyNetwork(4)) as cluster, ThreadPoolExecutor() as pool:
        first, second, third, spare = cluster
        first.init()
        second.join(cluster.ticket())
        write(first, "early", MIB)
        for node in cluster:
            node.extra.update(store.environment)
        assert f"`aspen chunks login {URL}` on n2" in refused(first, "chunks", "move", URL)
        assert first.call("chunks.status")["target"] == "local"
        aspen(second, "chunks", "login", URL)
        aspen(first, "chunks", "set", "cache_bytes=16M")
        assert ask(first, "chunks", "move", URL)["stores"][0]["objects"]
        third.join(cluster.ticket())

        write(first, "before", SIZE)
        wait_moved(first)  # how SeaweedFS recovers from a kill during a write is not under test
        store.stop()
        copy = pool.submit(write, first, "during", SIZE)
        cluster.wait_for(lambda: int(first.sh("stat -c %s files/during || echo 0")) > 0 or copy.done())
        store.start()
        copy.result()
        wait_moved(first)

        first.kill()
        cluster.wait_leader(but=first)
        second.insist("member", "remove", "n1")
        spare.join(cluster.ticket())
        spare.stop()
        spare.extra.clear()  # as mount(8) starts it
        spare.start()
        for name, size in (("early", MIB), ("before", SIZE), ("during", SIZE)):
            assert_reads(spare, name, size)
        cluster.wait_for(
            lambda: all(one.call("chunks.status")["cached_bytes"] < SIZE for one in cluster.living)
        )
        assert spare.insist("check", "--cluster").endswith(" objects\nclean\n")

        assert (first.state / "logins.json").exists()
        first.start()  # the others refuse it
        cluster.wait_for(lambda: not (first.state / "logins.json").exists())
        first.kill()
        assert all((node.state / "logins.json").exists() for node in (second, third, spare))

        aspen(spare, "chunks", "logout")
        cluster.wait_for(
            lambda: (
                "PROBLEM: objects: n4: there are no credentials"
                in aspen(second, "check", "--cluster", "--quick", exit_code=None).decode()
            )
        )
        assert ask(second, "chunks", "move", "local", "--no-wait")["target"] == "local"


def test_a_move_to_the_disks_names_the_host_that_is_down() -> None:
    with Rclone() as store, Cluster(3, network=ProxyNetwork(3)) as cluster:
        first, second, third = cluster
        for node in cluster:
            node.extra.update(store.environment)
        first.init("--chunks", URL)
        write(first, "data", MIB)
        wait_moved(first)
        for node in (second, third):
            node.join(cluster.ticket())
        third.stop()
        said = aspen(first, "chunks", "move", "local")
        assert said.startswith(b"all chunks are on the disks of a quorum")
        assert b"n3 has not confirmed its copy" in said
        third.start()
        cluster.wait_for(lambda: first.call("chunks.status")["incomplete"] == [])
        assert third.call("chunks.status")["cached_bytes"] >= MIB
        assert b"on the disks of all hosts" in aspen(first, "chunks", "status", exit_code=None)


def test_a_stalled_upload_does_not_empty_the_object_of_its_retry() -> None:
    stalled = []

    def stall(request):
        if request.method != "PUT" or "/objects/" not in request.path or len(stalled) == 2:
            return request.forward()
        stalled.append(connection := http.client.HTTPConnection("127.0.0.1", store.port, timeout=DEADLINE_S))
        connection.request("PUT", request.path, None, dict(request.headers))
        return None

    with SeaweedFS() as store, Proxy(store) as proxy, Cluster(1, network=ProxyNetwork(1)) as cluster:
        node, proxy.always = cluster[1], stall
        node.extra.update(proxy.environment)
        node.init("--chunks", URL)
        write(node, "data", MIB)
        wait_moved(node)
        assert len(stalled) == 2
        for connection in stalled:
            connection.sock.shutdown(socket.SHUT_WR)
            connection.getresponse().read()
            connection.close()
        report = aspen(node, "check")
        assert report.startswith(b"checked ")
        assert report.endswith(b" objects\nclean\n")
