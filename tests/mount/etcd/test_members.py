"""etcdctl with the addresses of several members."""

import json
import subprocess

import pytest

from tests.support.mount.clusters import Cluster
from tests.support.mount.networks import ProxyNetwork, free_port
from tests.support.sizes import long_only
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
