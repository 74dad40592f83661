"""Parses a host's allowlist: the programs and private addresses that hooks may use on that host, and the
address at which it receives forwarded events.

The file is not replicated. So the right to change the cluster is not the right to run programs on its hosts,
or to send requests into their networks. `features/hooks/service/host_file.py` reads the file.
"""

import ipaddress
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from aspenfs.features.hooks.core.toml_table import TomlTable

_GLOBAL_UNICAST: Final = ipaddress.IPv6Network("2000::/3")
_NAT64: Final = ipaddress.IPv6Network("64:ff9b::/96")  # RFC 6052
# Not public, although some releases of Python call them global: IETF assignments, and Azure's host services.
_SPECIAL: Final = (ipaddress.IPv4Network("192.0.0.0/24"), ipaddress.IPv4Network("168.63.129.16/32"))


@dataclass(frozen=True, slots=True)
class AllowedProgram:
    path: str
    user: str
    arguments: tuple[str, ...] | None  # None: any


@dataclass(frozen=True, slots=True)
class HostAllowlist:
    programs: tuple[AllowedProgram, ...] = ()
    hosts: tuple[str, ...] = ()  # HOST or HOST:PORT of webhooks that may have any address, and need no TLS
    ca_file: str = ""
    listen: str = ""  # for forwards of other clusters

    def user_for(self, command: Sequence[str]) -> str | None:
        """Returns the user that `command` runs as, or None if the command is not allowed."""
        for program in self.programs:
            if program.path == command[0] and program.arguments in (None, tuple(command[1:])):
                return program.user
        return None

    def may_connect(self, host: str, port: int, address: str) -> bool:
        """Returns whether a webhook for `host` may connect to `address`, a numeric address that the name
        resolves to.
        """
        return self.names(host, port) or _is_public(address)

    def names(self, host: str, port: int) -> bool:
        """Returns whether `webhook.allow` lists the host, with this port or without a port."""
        name = f"[{host}]" if ":" in host else host
        return name in self.hosts or f"{name}:{port}" in self.hosts


def parse(text: str) -> HostAllowlist:
    """Parses the text of a host's file. Raises InvalidArgument, which names the faulty field."""
    table = TomlTable.parse(text).only("exec", "webhook", "forward")
    webhook = table.table("webhook").only("allow", "ca_file")
    return HostAllowlist(
        tuple(map(_program, table.tables("exec"))),
        tuple(host.lower() for host in webhook.texts("allow")),
        _absolute(webhook, "ca_file") if "ca_file" in webhook.values else "",
        table.table("forward").only("listen").text("listen"),
    )


def _program(table: TomlTable) -> AllowedProgram:
    takes_any = table.only("program", "user", "arguments", "any_arguments").flag("any_arguments")
    if takes_any and "arguments" in table.values:
        raise table.refusal("arguments", "cannot be combined with any_arguments")
    arguments = None if takes_any else table.texts("arguments")
    return AllowedProgram(_absolute(table, "program"), table.text("user", required=True), arguments)


def _absolute(table: TomlTable, name: str) -> str:
    if not (path := table.text(name, required=True)).startswith("/"):
        raise table.refusal(name, "must be an absolute path")
    return path


def _is_public(text: str) -> bool:
    address = ipaddress.ip_address(text)
    if isinstance(address, ipaddress.IPv4Address):
        return address.is_global and not address.is_multicast and not any(address in net for net in _SPECIAL)
    inner = ipaddress.IPv4Address(address.packed[-4:]) if address in _NAT64 else address.sixtofour
    return _is_public(str(inner)) if inner is not None else address in _GLOBAL_UNICAST and address.is_global
