"""This node's name, listen address and advertised addresses: `peer.json` in the state directory.

    {"format": 1, "name": "db1", "listen": "*:7420", "advertise": ["192.0.2.7:7420"], "found": true}

Written by `aspen init` and `aspen join`, or when a node without a network makes its first ticket. The mount
options `listen=` and `advertise=` override it. A node without this file has no network. The advertised
addresses are copied into the member's row when the node starts, and when they change.

`found` means that the advertised addresses were detected, not configured. They are then detected again while
the node runs, so a new address is advertised automatically. A file of release 0.1.0 lacks the field: then the
host's current addresses are advertised in addition. `detected` repeats the addresses that were found, so that
an edit of `advertise` is noticed and takes effect.

Addresses of Iroh need no key in the file: `with_key` adds that of `iroh.key`.

Belongs here: this file, and detecting the host's addresses. Not here: sockets and the syntax of addresses
(`addresses.py`).
"""

import fcntl
import ipaddress
import json
import logging
import socket
import struct
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from aspenfs.cluster.peers import addresses
from aspenfs.cluster.peers.addresses import PeerAddress
from aspenfs.cluster.tunnel import key as iroh_key
from aspenfs.errors import Corrupt, InvalidArgument
from aspenfs.host.state_directory import identity, state_json
from aspenfs.limits import NODE_NAME_BYTES_MAX, PEER_ADDRESSES_MAX, PEER_PORT

logger = logging.getLogger(__name__)

FILE_NAME: Final = "peer.json"
FORMAT: Final = 1
LISTEN: Final = f"*:{PEER_PORT}"  # every interface: without a certificate, nobody gets past the greeting

# Addresses that no host has (RFC 5737, RFC 3849). The kernel's route to them shows this host's main address.
_ELSEWHERE: Final = ((socket.AF_INET, "192.0.2.1"), (socket.AF_INET6, "2001:db8::1"))
_SIOCGIFADDR: Final = 0x8915  # netdevice(7)
_INTERFACES_V6: Final = Path("/proc/net/if_inet6")
_GLOBAL_SCOPE: Final = "00"
_NOWHERE: Final = "127.0.0.1"


class PeerSettings(NamedTuple):
    """The contents of `peer.json`. Addresses are HOST:PORT; `advertise` has one or more, the best first."""

    name: str
    listen: str
    advertise: tuple[str, ...]
    found: bool | None = None  # see above; None: a file of release 0.1.0

    @property
    def is_reachable(self) -> bool:
        """Whether any advertised address is usable from another host, that is, not loopback."""
        return not all(addresses.parse(text, own=True).is_loopback for text in self.advertise)

    @property
    def uses_iroh(self) -> bool:
        return any(map(addresses.is_iroh, (self.listen, *self.advertise)))

    @property
    def listeners(self) -> tuple[str, ...]:
        """The addresses to listen on. If one of Iroh is advertised, it has the host and port of `listen`."""
        where = addresses.parse(self.listen, listen=True)
        advertised = [address for address in addresses.parse_all(self.advertise, own=True) if address.is_iroh]
        if not advertised:
            return (self.listen,)
        relay = next(filter(None, (address.relay for address in (where, *advertised))), "")
        by_iroh = str(where._replace(key="", relay=relay))
        return (by_iroh,) if where.is_iroh else (self.listen, by_iroh)


def decide(name: str = "", listen: str = "", advertise: Sequence[str] = ()) -> PeerSettings:
    """Builds settings from the given options, and detects the missing ones. Raises InvalidArgument."""
    where = addresses.parse(listen or LISTEN, listen=True)
    if advertise:
        shown = tuple(map(str, addresses.parse_all(advertise, own=True)))
        if where.is_iroh and not all(map(addresses.is_iroh, shown)):
            raise InvalidArgument(
                f"a node that listens on {where} cannot accept TCP connections: advertise iroh:HOST:PORT, "
                "or listen without iroh:"
            )
    elif where.port == 0:
        raise InvalidArgument(f"--listen {listen}: port 0 requires --advertise with the actual port")
    else:
        # Without any network there may still be other nodes on this host.
        shown = _reachable(where) or (str(where._replace(host=_NOWHERE)),)
    return PeerSettings(check_name(name or host_name()), str(where), shown, found=not advertise)


def current(settings: PeerSettings) -> PeerSettings:
    """Returns the settings with detected addresses refreshed; unchanged if the host now has none."""
    where = addresses.parse(settings.listen, listen=True)
    detected = () if settings.found is False or not where.port else _reachable(where)
    if not detected:
        return settings
    if settings.found is None:  # a file of release 0.1.0, whose addresses may have been configured
        first = settings.advertise[0]
        detected = tuple(dict.fromkeys((first, *detected, *settings.advertise)))[:PEER_ADDRESSES_MAX]
    return settings._replace(advertise=detected)


def with_key(settings: PeerSettings, directory: Path) -> PeerSettings:
    """Adds this node's key to its addresses of Iroh. Raises like `addresses.with_key`."""
    if not settings.uses_iroh:
        return settings
    key_file = directory / iroh_key.MEMBER_FILE
    where = addresses.parse(settings.listen, listen=True)
    advertised = addresses.parse_all(settings.advertise, own=True)
    listen = str(addresses.with_key(where, key_file))
    advertise = tuple(str(addresses.with_key(address, key_file)) for address in advertised)
    return settings._replace(listen=listen, advertise=advertise)


def _reachable(where: PeerAddress) -> tuple[str, ...]:
    """Returns the addresses at which other hosts may reach a listener on `where`; possibly none."""
    if where.host not in ("", "0.0.0.0", "::"):
        return (str(where),)
    # With a default route, peers arrive that way too. Without one any address may be right, and a peer tries
    # them in turn.
    hosts = [address for family, elsewhere in _ELSEWHERE if (address := _source_for(family, elsewhere))]
    hosts = hosts or [*_interface_addresses(), *_interface_addresses_v6()]
    if where.host == "0.0.0.0":
        hosts = [address for address in hosts if ":" not in address]
    return tuple(str(where._replace(host=host)) for host in hosts)[:PEER_ADDRESSES_MAX]


def _source_for(family: socket.AddressFamily, elsewhere: str) -> str:
    """Returns the local address that the kernel would use to reach `elsewhere`, or "". Sends nothing."""
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((elsewhere, 9))
            return str(probe.getsockname()[0])
    except OSError:
        return ""


def _interface_addresses() -> list[str]:
    """Returns the first IPv4 address of each interface except loopback."""
    hosts = []
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as any_socket:
        for _, name in socket.if_nameindex():
            try:
                answer = fcntl.ioctl(any_socket, _SIOCGIFADDR, struct.pack("256s", name.encode()))
            except OSError:
                continue  # it has none
            hosts.append(socket.inet_ntoa(answer[20:24]))
    return [address for address in hosts if not PeerAddress(address, 0).is_loopback]


def _interface_addresses_v6() -> list[str]:
    """Returns this host's IPv6 addresses of global scope."""
    try:
        lines = [line.split() for line in _INTERFACES_V6.read_text().splitlines()]
    except FileNotFoundError:
        return []  # a kernel without IPv6
    return [str(ipaddress.IPv6Address(int(fields[0], 16))) for fields in lines if fields[3] == _GLOBAL_SCOPE]


def host_name() -> str:
    name = socket.gethostname().partition(".")[0]
    return f"node{name}" if not name or name.isdigit() else name


def check_name(name: str) -> str:
    """Returns `name`, or raises InvalidArgument if it is no valid node name. Digits alone look like an id."""
    has_valid_length = 1 <= len(name.encode()) <= NODE_NAME_BYTES_MAX
    has_separator = any(separator in name for separator in "/ ,")
    if not has_valid_length or not name.isprintable() or has_separator:
        raise InvalidArgument(
            f"node name {name!r} must have 1 to {NODE_NAME_BYTES_MAX} bytes, without slashes, commas or "
            "spaces"
        )
    if name.isdigit():
        raise InvalidArgument(
            f"node name {name!r} must not consist only of digits, since it would look like an id"
        )
    return name


# --- the file ---


def read(directory: Path) -> PeerSettings | None:
    """Reads `peer.json`; returns None if it is missing. Raises Corrupt if it is malformed."""
    path = directory / FILE_NAME
    try:
        fields = state_json.parse(path.read_bytes(), path, FORMAT)
        # Without this check, a text in place of `advertise` would be taken for a list of its characters.
        kinds: dict[str, type] = {"name": str, "listen": str, "advertise": list}
        if wrong := [name for name, kind in kinds.items() if type(fields.get(name)) is not kind]:
            raise ValueError(f'"{wrong[0]}" is missing or invalid')
        is_edited = fields.get("detected", fields["advertise"]) != fields["advertise"]
        is_detected = False if is_edited else fields.get("found")
        settings = PeerSettings(fields["name"], fields["listen"], tuple(fields["advertise"]), is_detected)
        check_name(settings.name)
        addresses.parse(settings.listen, listen=True)
        addresses.parse_all(settings.advertise, own=True)
    except FileNotFoundError:
        return None
    except (ValueError, KeyError, TypeError, AttributeError, InvalidArgument) as error:
        advice = 'write it again: {"format": 1, "name": …, "listen": "*:7420", "advertise": ["HOST:7420"]}'
        raise Corrupt(str(path), 0, str(error), advice) from error
    return settings


def write(directory: Path, settings: PeerSettings) -> None:
    """Writes `peer.json` durably."""
    detected = {"detected": settings.advertise} if settings.found else {}
    body = json.dumps({"format": FORMAT, **settings._asdict(), **detected})
    identity.write_file(directory / FILE_NAME, body.encode() + b"\n")


def effective(directory: Path, listen: str | None, advertise: Sequence[str]) -> PeerSettings | None:
    """Returns the settings of `peer.json`, overridden by mount options. None: this node has no network."""
    settings = read(directory)
    if settings is None:
        return decide("", listen or "", advertise) if listen or advertise else None
    if advertise or (listen and listen != settings.listen):
        return decide(settings.name, listen or settings.listen, advertise)
    return current(settings)


def recreate(directory: Path, name: str, listed: Sequence[str]) -> PeerSettings:
    """Writes a new `peer.json` for a member that has lost it, and returns the settings.

    The node listens on every interface, at the port of `listed`, the addresses in its member's row.
    """
    port = addresses.parse(listed[0]).port if listed else PEER_PORT
    is_iroh = bool(listed) and all(map(addresses.is_iroh, listed))
    settings = decide(name, f"iroh:*:{port}" if is_iroh else f"*:{port}")
    write(directory, settings)
    logger.warning("%s was missing and has been recreated, listen=%s", directory / FILE_NAME, settings.listen)
    return settings
