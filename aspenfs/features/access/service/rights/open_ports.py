"""Finds the ports at which keys are served to anybody, for the reports on who may use them."""

from typing import Final

from aspenfs.cluster.members import manager
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import prefix_end

ETCD_URLS: Final = b"c/etcd/"  # `features/etcd/service/client_urls.py` writes these rows


def open_ports(store: Store) -> list[str]:
    """Returns a warning for each member that serves etcd's API without TLS."""
    warnings = []
    for key, row in store.scan(ETCD_URLS, prefix_end(ETCD_URLS)):
        url = row.value.decode().split()[0]
        stored = store.get(manager.key_of(int(key.removeprefix(ETCD_URLS))))
        member = manager.unpack(stored.value) if stored else None
        if url.startswith("http:") and not (member and member.state == "removed"):
            where = member.name if member else "this host"
            warnings.append(f"every process on {where} can read and change all keys at etcd's port, {url}")
    return warnings
