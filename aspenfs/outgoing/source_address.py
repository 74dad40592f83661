"""Parses the address of the server from which an import copies, as a person types it."""

from urllib3.util import Url, parse_url


def parse_source(address: str) -> Url | None:
    """Returns None unless the address is an http or https URL with a valid host and port."""
    try:
        url = parse_url(address.strip())
    except ValueError:
        return None
    return url if url.scheme in ("http", "https") and url.host else None
