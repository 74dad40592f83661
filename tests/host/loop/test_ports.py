"""Ports that pass from one daemon to the next. A dictionary plays the keeper."""

import os
import socket

import pytest

from aspenfs.host.loop.ports import Ports
from tests.support.mount.networks import free_port


@pytest.fixture
def left():
    """Yields an address, the ports of a daemon that has closed it, and what makes those of a successor."""
    kept, first, address = {}, Ports(), ("127.0.0.1", free_port())

    def leave(name, descriptor):
        if name in kept:
            os.close(kept[name])
        kept[name] = os.dup(descriptor)

    with first.bind([(socket.AF_INET, address)])[0]:
        first.keep(leave)
    yield address, first, lambda: Ports({name: os.dup(one) for name, one in kept.items()})
    for one in kept.values():
        os.close(one)


def test_a_changed_host_frees_the_port_and_can_be_changed_back(left):
    address, _, successor = left
    for host in "localhost", "127.0.0.1":
        with (ports := successor()).bind([(socket.AF_INET, (host, address[1]))])[0]:
            ports.keep(lambda *_: None)
            socket.create_connection(address).close()
