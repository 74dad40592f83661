"""Finds the caller behind a reverse proxy that the mount option `trusted_proxy` names.

Each proxy appends its own client's address to X-Forwarded-For. So the caller is the last entry that is no
trusted proxy, and everything before that entry is the caller's own claim.
"""

import re
from collections.abc import Iterable, Sequence
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import Final

from aspenfs.web.connection import HttpPeer

_WITH_PORT: Final = re.compile(r"\[(.+)\](?::\d+)?|([\d.]+):\d+")  # as some load balancers write it


class TrustedProxies:
    def __init__(self, ranges: Sequence[str]) -> None:
        self._ranges = [ip_network(cidr) for cidr in ranges]

    def caller(self, peer: HttpPeer, headers: Iterable[tuple[bytes, bytes]]) -> HttpPeer:
        """Returns who has sent a request through the connection of `peer`. A proxy's certificate is not its
        caller's. Raises ValueError if a trusted proxy reports something other than an address.
        """
        lines = [value.decode("latin-1") for name, value in headers if name == b"x-forwarded-for"]
        entries = [entry.strip() for line in lines for entry in line.split(",")]
        while entries and peer.remote and any(_address(peer.remote) in network for network in self._ranges):
            peer = HttpPeer(remote=str(_address(entries.pop())))
        return peer


def _address(text: str) -> IPv4Address | IPv6Address:
    if matched := _WITH_PORT.fullmatch(text):
        text = matched[1] or matched[2]
    address = ip_address(text.partition("%")[0])
    return getattr(address, "ipv4_mapped", None) or address
