"""The URLs at which the members serve etcd's API. Each member keeps its own in a row.

Clients replace their endpoints by the list of members, so that list must have the members that are down too.

    c/etcd/NODE    the URL; for one on loopback, a space and the name of its network
"""

import os
import socket
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import trio

from aspenfs.features.access.service.rights.open_ports import ETCD_URLS
from aspenfs.host.loop.periodic import repeat
from aspenfs.host.loopback import is_loopback
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import delete, prefix_end, put

_RETRY_S: Final = 0.2


def url_of(host: str, port: int, *, has_tls: bool) -> str:
    """Returns the URL of an address. If that stands for all addresses, it has the host's name."""
    host = socket.gethostname() if host in ("0.0.0.0", "::") else f"[{host}]" if ":" in host else host
    return f"{'https' if has_tls else 'http'}://{host}:{port}"


@cache
def _network() -> str:
    """Returns a name that the processes with the same loopback device share."""
    with suppress(OSError):
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip() + os.readlink("/proc/self/ns/net")
    return socket.gethostname()


async def publish(store: Store, url: str) -> None:
    """Stores this node's URL, or deletes it if that is empty. It waits for a quorum if it has changed."""
    is_local = is_loopback(urlsplit(url).hostname or "")
    key, value = b"%s%d" % (ETCD_URLS, store.node_id), (f"{url} {_network()}" if is_local else url).encode()

    async def attempt() -> None:
        if value != (row.value if (row := store.get(key)) else b""):
            await store.txn([], [put(key, value) if value else delete(key)])
        published.cancel()

    with trio.CancelScope() as published:
        await repeat(_RETRY_S, attempt)


def usable(store: Store, own_url: str) -> Iterator[tuple[int, str]]:
    """Yields the members and URLs that a client of `own_url` can use: not those of another scheme, which
    needs other settings, nor those on the loopback device of another host.
    """
    for key, row in store.scan(ETCD_URLS, prefix_end(ETCD_URLS)):
        url, _, network = row.value.decode().partition(" ")
        if url.partition(":")[0] == own_url.partition(":")[0] and network in ("", _network()):
            yield int(key.removeprefix(ETCD_URLS)), url
