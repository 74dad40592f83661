"""The address on which the server listens."""

import os
import socket

import trio

from aspenfs.features.etcd.service.supervisor import EtcdSupervisor
from aspenfs.host.loop.ports import Ports
from tests.support.mount.networks import free_port


def test_a_restart_follows_a_name_to_its_new_address(tmp_path, monkeypatch):
    port, kept = free_port(), {}
    try:
        for host in "127.0.0.1", "127.0.0.2":
            found = [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (host, port))]
            monkeypatch.setattr(socket, "getaddrinfo", lambda *_, found=found: found)
            ports, kept = Ports(kept), {}
            supervisor = EtcdSupervisor(f"localhost:{port}", (), tmp_path, ports)
            trio.run(supervisor.listen)
            with supervisor._listener:
                ports.keep(lambda name, one, kept=kept: kept.update({name: os.dup(one)}))
            assert supervisor.url == f"http://{host}:{port}"
    finally:
        for one in kept.values():
            os.close(one)
