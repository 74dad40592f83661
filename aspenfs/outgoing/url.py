"""Parses the URLs of servers and proxies. It is pure, so that a feature's core can check a setting."""

import base64
import re
from contextlib import suppress
from dataclasses import dataclass, field
from urllib.parse import unquote, urlsplit

from aspenfs import errors


@dataclass(frozen=True, slots=True)
class Url:
    host: str
    port: int
    target: str = "/"  # path and query
    has_tls: bool = True
    login: str = field(default="", repr=False)  # USER:PASSWORD, only from a secret

    @property
    def authority(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return host if self.port == (443 if self.has_tls else 80) else f"{host}:{self.port}"

    def basic(self, header: str) -> dict[str, str]:
        """Returns the header for the user and password, if there are any (RFC 7617)."""
        return {header: f"Basic {base64.b64encode(self.login.encode()).decode()}"} if self.login else {}


def parse_url(text: str) -> Url:
    """Parses an http or https URL. Raises ValueError without quoting the text, which may be a secret."""
    try:
        parts = urlsplit(text)
        host, port = parts.hostname or "", parts.port
        host.encode("idna")  # as the resolver does, which refuses empty and long labels
    except ValueError:
        raise ValueError("must have a valid host and port") from None
    if not re.fullmatch(r"https?://[!-~]+", text) or not re.fullmatch(r"[a-z0-9_.:-]+", host):
        raise ValueError("must be https://HOST/PATH or http://HOST/PATH, in ASCII and without spaces")
    has_tls = parts.scheme == "https"
    target = (parts.path or "/") + (parts.query and f"?{parts.query}")
    login = f"{unquote(parts.username or '')}:{unquote(parts.password or '')}" if "@" in parts.netloc else ""
    return Url(host, port or (443 if has_tls else 80), target, has_tls, login)


def is_proxy(url: Url) -> bool:
    return not url.has_tls and url.target == "/"


def parse_proxy(text: str, setting: str) -> Url:
    """Parses the URL of a proxy. Raises InvalidArgument, which names the setting and not its value."""
    with suppress(ValueError):
        if is_proxy(url := parse_url(text)):
            return url
    raise errors.InvalidArgument(f"{setting}: must be http://HOST:PORT or http://USER:PASSWORD@HOST:PORT")
