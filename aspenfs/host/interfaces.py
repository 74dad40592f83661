"""Lists the IP addresses of all network interfaces, by rtnetlink(7)."""

import socket
import struct
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

_MESSAGE: Final = struct.Struct("=IHH8x")  # struct nlmsghdr: length, type, flags
_ADDRESS: Final = struct.Struct("=BxBB4x")  # struct ifaddrmsg: family, flags, scope
_ATTRIBUTE: Final = struct.Struct("=HH")  # struct rtattr: length, type
_RTM_NEWADDR = 20
_RTM_GETADDR = 22
_NLM_F_DUMP_REQUEST = 0x301
_IFA_ADDRESS = 1
_IFA_LOCAL = 2
_IFA_F_TEMPORARY = 1
_RT_SCOPE_LINK = 253


def own_addresses() -> list[str]:
    """Returns the addresses at which other hosts may reach this one, or none if netlink is forbidden. Blocks.

    Loopback, link-local and IPv6's temporary addresses are left out.
    """
    addresses = []
    with suppress(OSError):
        for body in _dump():
            family, flags, scope = _ADDRESS.unpack_from(body)
            if family not in (socket.AF_INET, socket.AF_INET6) or scope >= _RT_SCOPE_LINK:
                continue
            if family == socket.AF_INET or not flags & _IFA_F_TEMPORARY:
                fields = dict(_parts(body[_ADDRESS.size :], _ATTRIBUTE))
                # On a point-to-point link, IFA_ADDRESS is that of the other end.
                addresses.append(socket.inet_ntop(family, fields.get(_IFA_LOCAL) or fields[_IFA_ADDRESS]))
    return addresses


def _dump() -> Iterator[bytes]:
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as kernel:
        size = _MESSAGE.size + _ADDRESS.size
        kernel.send(_MESSAGE.pack(size, _RTM_GETADDR, _NLM_F_DUMP_REQUEST).ljust(size, b"\0"))
        while True:
            for kind, body in _parts(kernel.recv(1 << 16), _MESSAGE):
                if kind != _RTM_NEWADDR:  # the end, or an error
                    return
                yield body


def _parts(data: bytes, header: struct.Struct) -> Iterator[tuple[int, bytes]]:
    """Yields the type and the body of each message or attribute. They are aligned to four bytes."""
    while data:
        length, kind, *_ = header.unpack_from(data)
        yield kind, data[header.size : length]
        data = data[length + -length % 4 :]
