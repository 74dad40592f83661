"""Recognizes the addresses that only this host can reach."""

import ipaddress


def is_loopback(host: str) -> bool:
    """Whether `host` is localhost or a numeric loopback address. No name is resolved."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
