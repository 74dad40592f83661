"""etcdctl with the addresses of several members."""

import json
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.mount.clusters import Cluster
from tests.support.mount.networks import ProxyNetwork, free_port
from tests.support.sizes import long_only
from tests.support.waiting import pause
from tests.support.web.self_signed import make

pytestmark = pytest.mark.mount
SMALL_LOG = True


@long_only
def test_writes_avoid_a_sealed_member_until_it_is_unsealed(tmp_path):
    make(tls := tmp_path / "a", "localhost")
    ports = free_port(), free_port()

    def put(*ports):
        endpoints = ",".join(f"https://localhost:{port}" for port in ports)
        options = f"--endpoints={endpoints}", f"--cacert={tls}.crt", f"--user=@token:{made['root_token']}"
        command = ["etcdctl", *options, "--dial-timeout=30s", "--command-timeout=30s", "put", "a", "b"]
        return subprocess.run(command, capture_output=True, text=True, timeout=90).stdout

    with Cluster(2, network=ProxyNetwork(2)) as cluster:
        for node, port in zip(cluster, ports, strict=True):
            node.options = f"etcd=127.0.0.1:{port},etcd_cert={tls}.crt,etcd_key={tls}.key"
        cluster.start()
        made = json.loads(cluster[1].aspen("secrets", "init", "--shares=1", "--threshold=1", "--json"))
        assert put(ports[0]) == "OK\n"
        assert [put(*ports) for _ in range(20)] == ["OK\n"] * 20
        cluster[2].aspen("secrets", "unseal", stdin=made["keys_base64"][0].encode())
        assert put(ports[1]) == "OK\n"


@long_only
def test_a_member_that_lags_serves_a_revision_that_another_has_named():
    """The STM of etcd's Go client reads so, at each address in turn, and gives up at "future revision"."""
    ports = free_port(), free_port(), free_port()

    def etcdctl(number, *words):
        command = ["etcdctl", f"--endpoints=127.0.0.1:{ports[number - 1]}", "--command-timeout=60s", *words]
        return subprocess.run(command, capture_output=True, text=True, timeout=90).stdout

    with Cluster(3, network=ProxyNetwork(3)) as cluster, ThreadPoolExecutor() as pool:
        for node, port in zip(cluster, ports, strict=True):
            node.options = f"etcd=127.0.0.1:{port}"
        cluster.start()
        assert etcdctl(3, "put", "a", "old") == "OK\n"
        cluster.network.cut(1, 3)
        cluster.network.cut(2, 3)
        cluster.network.cut(3, 1, 2)
        revision = json.loads(etcdctl(1, "put", "a", "new", "-w", "json"))["header"]["revision"]
        assert etcdctl(3, "get", "a", "--consistency=s") == "a\nold\n"
        read = pool.submit(etcdctl, 3, "get", "a", "--consistency=s", f"--rev={revision}")
        pause(2)
        cluster.network.mend()
        assert read.result() == "a\nnew\n"
