"""Parses the addresses of nodes, listens on them, and opens and tunes connections. The accepted forms:

node1.example:7420    192.0.2.7    [2001:db8::7]:7420    2001:db8::7    *:7421 (to listen only)

Each may stand in `iroh:KEY@ADDRESS+RELAY`, which goes through the tunnel (`cluster/tunnel/`). The relay's URL
is optional, and so is the key in a node's own addresses.
"""

import ipaddress
import os
import re
import socket
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

import trio

from aspenfs.cluster.tunnel import key as iroh_key
from aspenfs.cluster.tunnel import sockets as tunnel
from aspenfs.errors import AspenError, InvalidArgument, PeerUnreachable
from aspenfs.host import linux
from aspenfs.host.loopback import is_loopback
from aspenfs.limits import PEER_ADDRESS_BYTES_MAX, PEER_ADDRESSES_MAX, PEER_CONNECT_S, PEER_PORT

_LABEL = r"[A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?"
_NAME = re.compile(rf"{_LABEL}(\.{_LABEL})*\.?", re.ASCII)
_SCOPED = re.compile(r"[0-9A-Fa-f:.]+%[A-Za-z0-9_.-]{1,15}", re.ASCII)
# The groups: key, HOST:PORT, relay.
_IROH = re.compile(r"iroh:(?:([0-9a-f]{64})@)?([^@+]+)(?:\+(https?://[][A-Za-z0-9_.:/-]+))?")

Accepted = trio.SocketStream | tunnel.TunnelStream
Listener = trio.SocketListener | tunnel.TunnelListener


class PeerAddress(NamedTuple):
    host: str  # a name or a numeric address without brackets; "" is every interface
    port: int  # 0: any free one, to listen only
    key: str | None = None  # Iroh's public key in hex; "": this node's own, see `with_key`; None: TCP
    relay: str = ""  # the URL of a relay of Iroh

    @property
    def is_iroh(self) -> bool:
        return self.key is not None

    @property
    def is_loopback(self) -> bool:
        """Whether the host is localhost or a loopback address, which other machines cannot use."""
        return is_loopback(self.host)

    def __str__(self) -> str:
        host = self.host or "*"
        place = f"[{host}]:{self.port}" if ":" in host else f"{host}:{self.port}"
        if self.key is None:
            return place
        return f"iroh:{self.key and f'{self.key}@'}{place}{self.relay and f'+{self.relay}'}"


def is_iroh(text: str) -> bool:
    """Returns whether an address is meant for Iroh. `iroh:7420` is a port of the host called iroh."""
    return text.startswith("iroh:") and not text[5:].isdigit()


def parse(text: str, *, listen: bool = False, own: bool = False) -> PeerAddress:
    """Parses an address of TCP or of Iroh. Raises InvalidArgument.

    With `listen`, port 0 and the host `*` are allowed. With `listen` or `own`, Iroh's key may be missing.
    """
    if not is_iroh(text):
        return parse_tcp(text, listen=listen)
    match = _IROH.fullmatch(text)
    needs_key = not (listen or own)
    if match is None or (needs_key and not match[1]):
        raise InvalidArgument(
            f"address {text!r}: an Iroh address must have the form iroh:KEY@HOST:PORT, where KEY is the 64 "
            "hex digits that `aspen member list` shows; append +https://HOST to use a relay"
        )
    key, host_and_port, relay = match.groups(default="")
    address = parse_tcp(host_and_port, listen=listen)._replace(key=key, relay=relay)
    if len(str(address._replace(key="0" * 64))) > PEER_ADDRESS_BYTES_MAX:
        raise InvalidArgument(
            f"address {text!r} is too long: the limit is {PEER_ADDRESS_BYTES_MAX} bytes, including its key"
        )
    if listen and 0 < address.port < 1024:
        raise InvalidArgument(
            f"address {text!r}: the port must be 1024 or higher, because Iroh runs without root privileges"
        )
    return address


def parse_tcp(text: str, *, listen: bool = False) -> PeerAddress:
    """Parses HOST[:PORT]. With `listen`, port 0 and the host `*` are allowed. Raises InvalidArgument."""
    host, port = text, ""
    if text.startswith("["):
        host, bracket, port = text[1:].partition("]")
        if not bracket or port[:1] not in ("", ":") or ":" not in host:
            raise InvalidArgument(
                f"address {text!r}: an IPv6 address with a port must be written as [address]:port"
            )
    elif text.count(":") == 1:
        host, _, port = text.partition(":")
        port = f":{port}"
    number = PEER_PORT
    if port:  # with its colon, as in ":7420"
        port_min = int(not listen)
        if not re.fullmatch(r":[0-9]{1,5}", port, re.ASCII) or not port_min <= int(port[1:]) <= 65_535:
            raise InvalidArgument(f"address {text!r}: the port must be a number from 1 to 65535")
        number = int(port[1:])
    if listen and host == "*":
        return PeerAddress("", number)
    if len(text) > PEER_ADDRESS_BYTES_MAX or not _is_host(host):
        forms = "use HOST:PORT or iroh:KEY@HOST:PORT; to listen, you can also use *:PORT or iroh:*:PORT"
        raise InvalidArgument(f"address {text!r} is neither a host name nor an IP address; {forms}")
    return PeerAddress(host, number)


def _is_host(host: str) -> bool:
    if ":" in host:
        if "%" in host and not _SCOPED.fullmatch(host):
            return False
        try:
            ipaddress.IPv6Address(host)
        except ValueError:
            return False
        return True
    if re.fullmatch(r"[0-9.]+", host):
        try:
            ipaddress.IPv4Address(host)
        except ValueError:
            return False
        return True
    return len(host) <= 253 and _NAME.fullmatch(host) is not None


def parse_all(texts: Iterable[str], *, own: bool = False) -> tuple[PeerAddress, ...]:
    """Parses the addresses of one node. Raises InvalidArgument unless there are 1 to PEER_ADDRESSES_MAX."""
    parsed = tuple(dict.fromkeys(parse(text, own=own) for text in texts))
    if not 1 <= len(parsed) <= PEER_ADDRESSES_MAX:
        raise InvalidArgument(f"a node must have 1 to {PEER_ADDRESSES_MAX} addresses, not {len(parsed)}")
    return parsed


def lacks_extra(texts: Sequence[str]) -> bool:
    """Returns whether all these addresses need Iroh, and it is not installed."""
    return bool(texts) and all(map(is_iroh, texts)) and not tunnel.is_installed()


def require_extra(texts: Sequence[str]) -> None:
    """Raises NotSupported if all these addresses need Iroh, and it is not installed."""
    if lacks_extra(texts):
        tunnel.require()


def with_key(address: PeerAddress, key_file: Path) -> PeerAddress:
    """Completes one of this host's own addresses with its key for Iroh, which it creates if need be. Blocks.

    Raises InvalidArgument if the address has another key, and Corrupt.
    """
    if not address.is_iroh:
        return address
    public_key = iroh_key.public(iroh_key.load(key_file))
    if address.key not in ("", public_key):
        raise InvalidArgument(f"{address}: the key does not match {key_file}; use {address._replace(key='')}")
    return address._replace(key=public_key)


async def listen(address: PeerAddress, key_file: Path) -> Sequence[Listener]:
    """Listens on an address. Raises OSError, or for Iroh an AspenError if the tunnel cannot start."""
    if not address.is_iroh:
        return await trio.open_tcp_listeners(address.port, host=address.host or None)
    secret = await trio.to_thread.run_sync(iroh_key.load, key_file)
    return [await tunnel.listen(secret, address.host, address.port, address.relay)]


async def connect(address: PeerAddress) -> socket.socket:
    """Returns a connected, non-blocking socket, which the caller must close. Raises PeerUnreachable."""
    if address.key is not None:
        try:
            return await tunnel.connect(address.key, address.host, address.port, address.relay)
        except (OSError, AspenError) as error:
            raise PeerUnreachable(f"{address}: {getattr(error, 'strerror', None) or error}") from None
    try:
        with trio.move_on_after(PEER_CONNECT_S):
            stream = await trio.open_tcp_stream(address.host, address.port)
            return detach_socket(stream.socket)
    except OSError as error:
        raise PeerUnreachable(f"{address}: {_reason(error)}") from None
    raise PeerUnreachable(f"{address}: no answer within {PEER_CONNECT_S} s")


def detach_socket(sock: trio.socket.SocketType) -> socket.socket:
    """Converts a trio socket into a plain non-blocking one; the trio socket is unusable afterwards."""
    plain = socket.socket(fileno=sock.detach())
    plain.setblocking(False)
    return plain


def _reason(error: BaseException) -> str:
    """Returns the cause of a failed connect, which trio wraps because it tries several addresses at once."""
    inner = error.__cause__
    if isinstance(inner, BaseExceptionGroup):
        inner = inner.exceptions[0]
    if isinstance(inner, OSError):
        return _reason(inner)
    if isinstance(error, OSError) and error.errno and not isinstance(error, socket.gaierror):
        return os.strerror(error.errno)
    return getattr(error, "strerror", None) or str(error)


def tune(sock: socket.socket, *, unsent_bytes: int, silence_ms: int) -> None:
    """Sets the TCP options of a peer connection: no Nagle delay, a short send queue, and keepalives.

    The kernel queues at most `unsent_bytes` of unsent data. Data that stays unacknowledged for `silence_ms`
    ends the connection (tcp(7), TCP_USER_TIMEOUT). A socket of the tunnel has no such options.
    """
    if sock.family == socket.AF_UNIX:
        return
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.IPPROTO_TCP, linux.TCP_NOTSENT_LOWAT, unsent_bytes)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, silence_ms)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 2)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
