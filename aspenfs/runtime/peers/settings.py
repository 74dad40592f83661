"""Where this node listens, where the others find it, and what it is called: `peer.json` of a state directory.

    {"format": 1, "name": "db1", "listen": "*:7420", "advertise": ["192.0.2.7:7420"], "found": true}

Written by `aspen init` and `aspen join`, or when a node without a network makes its first ticket. The mount
options `listen=` and `advertise=` override it. A node without this file has no network. What is advertised
gets into the member's row when the node starts, and when it changes.

`found`: nobody chose what is advertised. These are addresses of this host, and looked up again while the
node runs, so a host that gets another one says so by itself. A file of release 0.1.0 does not tell whether
they were chosen: then those that the host has now are advertised besides.

Belongs here: this file, and the addresses of this host. Not here: sockets that other nodes use, the form of
addresses (`peers/`).
"""

import fcntl
import ipaddress
import json
import logging
import socket
import struct
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from aspenfs.errors import Corrupt, InvalidArgument
from aspenfs.limits import NODE_NAME_BYTES_MAX, PEER_ADDRESSES_MAX, PEER_PORT
from aspenfs.runtime.encoding import strict_json
from aspenfs.runtime.machine import identity
from aspenfs.runtime.peers import addresses
from aspenfs.runtime.peers.addresses import Address

logger = logging.getLogger(__name__)

FILE_NAME: Final = "peer.json"
FORMAT: Final = 1
LISTEN: Final = f"*:{PEER_PORT}"  # every interface: who has no certificate gets no further than the greeting

# Addresses that no one has (RFC 5737, RFC 3849): which of ours would the kernel use to send to them?
_ELSEWHERE: Final = ((socket.AF_INET, "192.0.2.1"), (socket.AF_INET6, "2001:db8::1"))
_SIOCGIFADDR: Final = 0x8915  # netdevice(7)
_INTERFACES_V6: Final = Path("/proc/net/if_inet6")
_GLOBAL_SCOPE: Final = "00"
_NOWHERE: Final = "127.0.0.1"


class PeerSettings(NamedTuple):
    """As people write addresses: HOST:PORT. `advertise` is not empty, the best one first."""

    name: str
    listen: str
    advertise: tuple[str, ...]
    found: bool | None = None  # see above; None: a file of release 0.1.0

    @property
    def is_reachable(self) -> bool:
        """Whether another host can find this one by what is advertised."""
        return not all(addresses.parse(each).is_loopback for each in self.advertise)


def decide(name: str = "", listen: str = "", advertise: Sequence[str] = ()) -> PeerSettings:
    """Settings from what was said, and from this machine what was not. InvalidArgument."""
    where = addresses.parse(listen or LISTEN, listen=True)
    if advertise:
        shown = tuple(map(str, addresses.parse_all(advertise)))
    elif where.port == 0:
        raise InvalidArgument(f"--listen {listen}: whoever chooses that port must name it with --advertise")
    else:
        # With no way to anywhere there may still be other nodes on this very machine.
        shown = _reachable(where) or (str(Address(_NOWHERE, where.port)),)
    return PeerSettings(check_name(name or host_name()), str(where), shown, not advertise)


def current(settings: PeerSettings) -> PeerSettings:
    """The same settings with the addresses that this host has now. As long as it has none, those before."""
    where = addresses.parse(settings.listen, listen=True)
    found = () if settings.found is False or not where.port else _reachable(where)
    if not found:
        return settings
    if settings.found is None:
        first = settings.advertise[0]
        found = tuple(dict.fromkeys((first, *found, *settings.advertise)))[:PEER_ADDRESSES_MAX]
    return settings._replace(advertise=found)


def _reachable(where: Address) -> tuple[str, ...]:
    """Addresses at which others may reach who listens there; none if this host has none."""
    if where.host not in ("", "0.0.0.0", "::"):
        return (str(where),)
    # Where there is a way to everywhere, others come that way too. A closed network has none: any address
    # may be the one, and a connection tries them in turn.
    found = [address for family, elsewhere in _ELSEWHERE if (address := _source_for(family, elsewhere))]
    found = found or [*_interface_addresses(), *_interface_addresses_v6()]
    if where.host == "0.0.0.0":
        found = [address for address in found if ":" not in address]
    return tuple(str(Address(host, where.port)) for host in found)[:PEER_ADDRESSES_MAX]


def _source_for(family: socket.AddressFamily, elsewhere: str) -> str:
    """This machine's address on the way there; "" if there is none. Nothing is sent."""
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((elsewhere, 9))
            return str(probe.getsockname()[0])
    except OSError:
        return ""


def _interface_addresses() -> list[str]:
    """The first IPv4 address of each interface but loopback."""
    found = []
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as any_socket:
        for _, name in socket.if_nameindex():
            try:
                answer = fcntl.ioctl(any_socket, _SIOCGIFADDR, struct.pack("256s", name.encode()))
            except OSError:
                continue  # it has none
            found.append(socket.inet_ntoa(answer[20:24]))
    return [address for address in found if not Address(address, 0).is_loopback]


def _interface_addresses_v6() -> list[str]:
    """The global IPv6 addresses, without those that are good on one link only."""
    try:
        lines = [line.split() for line in _INTERFACES_V6.read_text().splitlines()]
    except FileNotFoundError:
        return []  # a kernel without IPv6
    return [str(ipaddress.IPv6Address(int(fields[0], 16))) for fields in lines if fields[3] == _GLOBAL_SCOPE]


def host_name() -> str:
    name = socket.gethostname().partition(".")[0]
    return f"node{name}" if not name or name.isdigit() else name


def check_name(name: str) -> str:
    """InvalidArgument for what cannot be a node's name. Digits alone would be taken for an id."""
    if not 1 <= len(name.encode()) <= NODE_NAME_BYTES_MAX or not name.isprintable() or {*"/ ,"} & {*name}:
        raise InvalidArgument(f"node name {name!r}: 1 to {NODE_NAME_BYTES_MAX} bytes without / , or space")
    if name.isdigit():
        raise InvalidArgument(f"node name {name!r}: a name of digits alone looks like an id")
    return name


# --- the file ---


def read(directory: Path) -> PeerSettings | None:
    """None if there is no such file. Corrupt."""
    path = directory / FILE_NAME
    try:
        fields: Any = strict_json.loads(path.read_bytes())
        if fields["format"] != FORMAT:
            raise Corrupt(str(path), 0, f"format {fields['format']!r}", "use the version that wrote it")
        # A text would do for a list: of its characters.
        kinds: dict[str, type] = {"name": str, "listen": str, "advertise": list}
        if wrong := [name for name, kind in kinds.items() if type(fields.get(name)) is not kind]:
            raise ValueError(f'"{wrong[0]}" is missing, or not what it must be')
        settings = PeerSettings(fields["name"], fields["listen"], tuple(fields["advertise"]),
                                fields.get("found"))  # fmt: skip
        check_name(settings.name)
        addresses.parse(settings.listen, listen=True)
        addresses.parse_all(settings.advertise)
    except FileNotFoundError:
        return None
    except (ValueError, KeyError, TypeError, AttributeError, InvalidArgument) as error:
        advice = 'write it anew: {"format": 1, "name": …, "listen": "*:7420", "advertise": ["HOST:7420"]}'
        raise Corrupt(str(path), 0, str(error), advice) from error
    return settings


def write(directory: Path, settings: PeerSettings) -> None:
    """Durable on return."""
    body = json.dumps({"format": FORMAT, **settings._asdict()})
    identity.write_file(directory / FILE_NAME, body.encode() + b"\n")


def effective(directory: Path, listen: str | None, advertise: Sequence[str]) -> PeerSettings | None:
    """What the file says, where mount options do not say otherwise; None: this node has no network."""
    settings = read(directory)
    if settings is None:
        return decide("", listen or "", advertise) if listen or advertise else None
    if advertise or (listen and listen != settings.listen):
        return decide(settings.name, listen or settings.listen, advertise)
    return current(settings)


def make_again(directory: Path, name: str, listed: Sequence[str]) -> PeerSettings:
    """Settings for a member whose file is gone, which would be cut off without: it listens on every
    interface, at the port of the addresses that the others have of it. Written, for the next start."""
    port = addresses.parse(listed[0]).port if listed else PEER_PORT
    settings = decide(name, f"*:{port}")
    write(directory, settings)
    logger.warning("%s was gone: it is made again, listen=%s", directory / FILE_NAME, settings.listen)
    return settings
