"""Collects the URLs at which the members serve HTTP, so that a login outlasts one of them.

It also chooses the one address that links and printed logins name.

setup.addresses   nil   ->   [URL, ...]
"""

import hashlib
import ssl
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final
from urllib.parse import urlsplit

import trio

from aspenfs import errors
from aspenfs.cluster.peers.addresses import PeerAddress
from aspenfs.features.access.core.logins.login_address import HTTPS_CA, LoginAddress
from aspenfs.features.access.core.request import JSON
from aspenfs.features.access.core.router import AccessCore
from aspenfs.features.resources import Resources, ServedCertificate
from aspenfs.features.setup.service import choices
from aspenfs.host.loopback import is_loopback

_KIND: Final = "setup.addresses"
_ANSWER_S: Final = 2.0  # a command waits meanwhile
_URLS_MAX: Final = 8  # of one member, which a command tries in turn


class LoginAddresses:
    """`advertised` returns the hosts at which other members reach this one."""

    def __init__(self, resources: Resources, advertised: Callable[[], Sequence[str]]) -> None:
        self._resources = resources
        self._advertised = advertised
        if resources.peers is not None:
            resources.peers.handle(_KIND, lambda sender, body: self.own())

    async def of_members(self) -> JSON:
        """Returns `cluster_id`, and in `members` the URLs by node id: None if a member does not answer."""
        peers = self._resources.peers
        own_id = self._resources.store.node_id
        urls: dict[int, Sequence[str] | None] = {own_id: await self.own()}

        async def ask(node: int) -> None:
            urls[node] = None
            with suppress(errors.AspenError):
                urls[node] = await peers.request(node, _KIND, None, timeout_s=_ANSWER_S) if peers else None

        async with trio.open_nursery() as nursery:
            for node in self._resources.view().members.keys() - {own_id}:
                nursery.start_soon(ask, node)
        return {"cluster_id": self._resources.cluster.rpartition("/")[2], "members": urls}

    async def own(self) -> list[str]:
        """Returns a URL for each name that this member may have. Only a caller can find out which works."""
        ports = self._resources.ports
        urls = list[str]()
        for scheme in ("http", "https"):
            for listener in ports.open.get(scheme, ()) if ports else ():
                bound, _, port = listener.replace("[", "").replace("]", "").rpartition(":")
                hosts = [*self._advertised(), *self._resources.certificate_names()]
                for host in (bound, *hosts):
                    is_wildcard = host in ("0.0.0.0", "::") or "*" in host
                    if not is_wildcard and is_loopback(host) == is_loopback(bound):
                        urls.append(f"{scheme}://{PeerAddress(host, int(port))}")
        return list(dict.fromkeys(urls))[:_URLS_MAX]

    async def to_pass_on(self, visited: str = "") -> LoginAddress:
        """Returns the address for a link or a printed login. `visited` is the origin of a browser, if any.

        That origin is kept, since it may be a proxy's, unless it is this member's own and its certificate
        does not cover it.
        """
        served = self._resources.certificate()
        urls = await self.own()
        if served is None:
            return LoginAddress(visited or next(iter(urls), ""))
        chosen = choices.read(self._resources.directory) or choices.Choices()
        own_address = None
        if served.file == chosen.certificate:
            with suppress(errors.NotFound, errors.InvalidArgument):  # the engine or its CA may be deleted
                own_address = await self.of_setup(chosen)
        own_address = own_address or self._covered_by(served, chosen, urls)
        if not visited:
            return own_address
        origin = urlsplit(visited)
        if origin.scheme == "https" and served.covers(origin.hostname or ""):
            return LoginAddress(visited, own_address.ca_fingerprint)
        is_direct = visited in urls or f"{visited}:443" in urls
        return own_address if is_direct else LoginAddress(visited)

    async def of_setup(self, chosen: choices.Choices) -> LoginAddress:
        """Returns the address for the certificate that `aspen setup` issues, which need not be served yet."""
        core = self._resources.part(AccessCore)
        authority = (await core.read_public(f"{HTTPS_CA}/cert/ca"))["certificate"]
        host = (*(chosen.https_names or ()), *self._advertised(), chosen.host_name)[0]
        return LoginAddress(
            f"https://{PeerAddress(host, chosen.https_port or 0)}",
            hashlib.sha256(ssl.PEM_cert_to_DER_cert(authority)).hexdigest(),
        )

    def _covered_by(
        self, served: ServedCertificate, chosen: choices.Choices, urls: list[str]
    ) -> LoginAddress:
        """Returns an address that the operator's own certificate covers, or else a guess with a note."""
        secure = [urlsplit(url) for url in urls if url.startswith("https:")]
        if not secure:
            return LoginAddress(next(iter(urls), ""))
        others = (chosen.host_name, *self._resources.certificate_names())
        hosts = list(chosen.https_names or ())
        hosts += (url.hostname or "" for url in secure)
        hosts += (host for host in others if "*" not in host and not is_loopback(host))
        if host := next(filter(served.covers, hosts), None):
            return LoginAddress(f"https://{PeerAddress(host, secure[0].port or 0)}")
        note = (
            f"the certificate does not cover {secure[0].hostname}: replace it with a name that the "
            "certificate covers. `aspen setup --https-name NAME` adds a name"
        )
        return LoginAddress(secure[0].geturl(), note=note)
