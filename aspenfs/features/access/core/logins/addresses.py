"""Ranges of addresses (CIDR) to which tokens and secret IDs are bound."""

import ipaddress
from collections.abc import Sequence

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.request import JSON


def ranges(data: JSON, name: str) -> list[str]:
    """Returns a field as a list of CIDR ranges such as "10.0.0.0/8". A single address is a range of one."""
    networks = []
    for text in fields.texts(data, name):
        try:
            networks.append(str(ipaddress.ip_network(text, strict=False)))
        except ValueError:
            raise errors.InvalidArgument(
                f"{name}: {text[:60]!r} is not a CIDR range such as 10.0.0.0/8"
            ) from None
    return networks


def are_within(inner: Sequence[str], outer: Sequence[str]) -> bool:
    """Whether every CIDR range in `inner` lies within some range in `outer`."""
    wide = [ipaddress.ip_network(text) for text in outer]
    return all(any(_holds(range_, ipaddress.ip_network(text)) for range_ in wide) for text in inner)


def allow(bound: Sequence[str], remote: str) -> bool:
    """Whether the address `remote` lies in one of the ranges `bound`.

    An empty `bound` allows everybody; any other refuses callers without an address.
    """
    if not bound:
        return True
    try:
        address = ipaddress.ip_address(remote.partition("%")[0])
    except ValueError:
        return False
    address = getattr(address, "ipv4_mapped", None) or address
    return any(address in ipaddress.ip_network(text) for text in bound)


def _holds(
    wide: ipaddress.IPv4Network | ipaddress.IPv6Network, narrow: ipaddress.IPv4Network | ipaddress.IPv6Network
) -> bool:
    return wide.version == narrow.version and narrow.subnet_of(wide)  # type: ignore[arg-type]
