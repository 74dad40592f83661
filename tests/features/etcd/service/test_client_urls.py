"""The client URLs of the members."""

import trio

from aspenfs.features.access.service.rights.open_ports import open_ports
from aspenfs.features.etcd.service.client_urls import publish, usable
from aspenfs.host.system import SystemClock, SystemEntropy
from aspenfs.state_machine.memory_store import MemoryStore
from aspenfs.state_machine.types import put
from tests.support.trio_loop import in_trio


@in_trio
async def test_a_client_gets_the_urls_that_it_can_use():
    store, own = MemoryStore(SystemClock(), SystemEntropy(), trio.Event), "http://[::1]:1"
    await store.txn(
        [], [put(b"c/etcd/2", b"http://127.0.0.1:2 elsewhere"), put(b"c/etcd/3", b"https://n3:3")]
    )
    await publish(store, own)
    assert list(usable(store, "http://127.0.0.1:4")) == [(1, own)]
    assert list(usable(store, "https://n4:4")) == [(3, "https://n3:3")]
    assert [text.split()[-1] for text in open_ports(store)] == [own, "http://127.0.0.1:2"]
    await publish(store, "")
    assert list(usable(store, own)) == []
