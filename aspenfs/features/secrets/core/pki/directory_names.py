"""Turns the name of a directory that mkdir(1) makes below a role into a request for `issue/ROLE`.

    www.example.com                        the common name
    www.example.com,example.com,10.0.0.5   further names and IP addresses
    app                                    a client's name, which is no DNS name if the issuer forbids that

A name has up to three readings, and gets the first that role and issuer allow. So `Doe,John` stays one
common name under a role that allows any text there, but no such hosts.
"""

import ipaddress
from collections.abc import Sequence
from contextlib import suppress

from aspenfs import errors
from aspenfs.features.access.core.request import CallerIdentity
from aspenfs.features.secrets.core.pki import constraints, names, role_checks, sans
from aspenfs.features.secrets.core.pki.mount import PkiMount

NameFields = dict[str, str]  # those of a request that choose the certificate's names


def plain_request(name: str) -> NameFields:
    """Returns the reading in which the whole name is the common name."""
    return {"common_name": name}


async def request_for(mount: PkiMount, role_name: str, name: str, caller: CallerIdentity) -> NameFields:
    """Returns the reading of `name` to send. If none is allowed, the engine will say why it refuses that."""
    plain = plain_request(name)
    role = await mount.role(role_name)
    authority = await mount.authority()
    if role is None:
        return plain
    try:
        limits = authority.constraints(authority.issuer(role.issuer_ref))
    except errors.NotFound:
        return plain
    listed = _as_list(name.split(","))
    readings = [listed, plain]
    # Only a name without a dot may stay out of the SANs, or it would escape the issuer's name constraints.
    is_client_name = role.client_flag and "." not in name and name != "localhost"
    if is_client_name:
        readings.append({**plain, "exclude_cn_from_sans": "true"})
    for reading in filter(None, readings):
        with suppress(errors.InvalidArgument):
            wanted = sans.from_request(reading)
            role_checks.check(role, wanted, caller)
            constraints.check(wanted.extension(), limits)
            return reading
    return listed or plain


def _as_list(parts: Sequence[str]) -> NameFields | None:
    """Reads the parts as host names and IP addresses. Returns None for other text, and for a single host."""
    addresses = [part for part in parts if _is_address(part)]
    hosts = [part for part in parts if part not in addresses]
    if not all(map(_is_host, hosts)) or (len(hosts) == 1 and not addresses):
        return None
    return {
        "common_name": (hosts or addresses)[0],
        "exclude_cn_from_sans": "true",  # one of the two lists has it
        "alt_names": ",".join(hosts),
        "ip_sans": ",".join(dict.fromkeys(addresses)),
    }


def _is_address(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


def _is_host(text: str) -> bool:
    try:
        return names.is_dns_name(names.ascii_name(text))
    except errors.InvalidArgument:
        return False
