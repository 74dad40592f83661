"""Issues this host's certificate for HTTPS from the cluster's PKI engine, and renews it.

Key and chain are one file on the host's own disk, so they always match, and a sealed node can serve them.
Unlike the certificates in secrets/, which any member renews, only the host itself renews this one. So the
certificate of a removed or stolen host expires, and each renewal has a new key and the current addresses.
"""

import ipaddress
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio
from cryptography import x509

from aspenfs import errors
from aspenfs.features.access.core.logins.login_address import HTTPS_CA
from aspenfs.features.access.core.router import AccessCore
from aspenfs.features.setup.service import choices
from aspenfs.features.setup.service.requests import as_root
from aspenfs.host import interfaces, presence
from aspenfs.host.loop import recurring
from aspenfs.host.state_directory import identity
from aspenfs.monitoring import conditions
from aspenfs.monitoring.problem import ClusterProblem
from aspenfs.state_machine.clocks.cluster_time import compared

log = logging.getLogger(__name__)

LOOK_S: Final = 5.0
_AFTER_REFUSAL_S: Final = 60.0  # since each attempt is an audit record
_ADDRESSES_MAX: Final = 64  # of the interfaces: a host of containers may have thousands
_ROLE: Final = "hosts"
_CA_TTL = "175200h"  # 20 years, like the CA between the nodes
_TTL = "2160h"  # 90 days


async def create_authority(core: AccessCore, cluster: str) -> None:
    """Creates the engine, its root and its role, each unless it exists."""
    if f"{HTTPS_CA}/" not in await as_root(core, "read", "sys/mounts"):
        purpose = "certificates of the hosts for HTTPS"
        await as_root(core, "update", f"sys/mounts/{HTTPS_CA}", type="pki", description=purpose)
    if not (await as_root(core, "read", f"{HTTPS_CA}/config/issuers"))["default"]:
        root = {"common_name": f"aspenfs {cluster[:46]} HTTPS CA", "key_type": "ec", "ttl": _CA_TTL}
        await as_root(core, "update", f"{HTTPS_CA}/root/generate/internal", **root)
    try:
        await as_root(core, "read", f"{HTTPS_CA}/roles/{_ROLE}")
    except errors.NotFound:
        role = {"allow_any_name": True, "enforce_hostnames": False, "client_flag": False, "key_type": "ec"}
        await as_root(core, "update", f"{HTTPS_CA}/roles/{_ROLE}", ttl=_TTL, max_ttl=_TTL, **role)


class HostCertificate:
    """The certificate that `setup.json` names, and the feature's `Monitor`.

    `advertised` returns the hosts in the node's addresses.
    """

    def __init__(self, core: AccessCore, directory: Path, advertised: Callable[[], Sequence[str]]) -> None:
        self._core = core
        self._directory = directory
        self._advertised = advertised
        self._failure = ""
        self._issuing = trio.Lock()

    async def run(self) -> None:
        # `aspen setup` replaces the daemon when it turns HTTPS on.
        if await trio.to_thread.run_sync(presence.exists, self._directory / choices.FILE_NAME):
            await recurring.RENEWALS.repeat(LOOK_S, self.renew_if_due)

    async def renew_if_due(self) -> float | None:
        """Renews the certificate if it is due. After a refusal, returns the seconds until the next try."""
        try:
            await self.issue(only_if_due=True)
        except errors.SyncFailed, errors.Closed:
            raise
        except (errors.AspenError, OSError) as error:
            self._failure = str(error) or type(error).__name__
            recurring.RENEWALS.failed(error, has_condition=True)
            return None if isinstance(error, errors.Sealed | errors.ClusterError) else _AFTER_REFUSAL_S
        self._failure = ""
        return None

    async def issue(self, *, only_if_due: bool = False) -> None:
        """Replaces the file. It is due after half of its lifetime, and if it is damaged or lacks a name."""
        async with self._issuing:
            chosen = await trio.to_thread.run_sync(choices.read, self._directory)
            if chosen is None or not chosen.certificate:
                return
            await compared(self._core.clock)
            file = Path(chosen.certificate)
            short = chosen.host_name.partition(".")[0]
            hosts = *(chosen.https_names or ()), chosen.host_name, short, *self._advertised()
            host_addresses = (await trio.to_thread.run_sync(interfaces.own_addresses))[:_ADDRESSES_MAX]
            names, addresses = _split([*hosts, *host_addresses, "localhost", "127.0.0.1"])
            if only_if_due and await trio.to_thread.run_sync(self._is_current, file, {*names, *addresses}):
                return
            wanted = {"common_name": short, "alt_names": names, "ip_sans": addresses}
            issued = await as_root(self._core, "update", f"{HTTPS_CA}/issue/{_ROLE}", **wanted)
            text = "\n".join([issued["certificate"], *issued["ca_chain"], issued["private_key"], ""])
            await trio.to_thread.run_sync(identity.write_file, file, text.encode())
            self._failure = ""
            log.info("issued the certificate for HTTPS serial=%s file=%s", issued["serial_number"], file)

    def _is_current(self, file: Path, hosts: set[str]) -> bool:
        with suppress(OSError, ValueError, x509.ExtensionNotFound):
            certificate = x509.load_pem_x509_certificate(file.read_bytes())
            start_s = certificate.not_valid_before_utc.timestamp()
            end_s = certificate.not_valid_after_utc.timestamp()
            named = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
            is_young = start_s <= self._core.clock.time_ns() / 1e9 < (start_s + end_s) / 2
            return is_young and hosts <= {str(name.value).lower() for name in named}
        return False

    def warnings(self) -> list[ClusterProblem]:
        cause = f"the HTTPS certificate is due for renewal, but cannot be renewed: {self._failure}"
        advice = "fix the cause, and the node will retry; `aspen setup` recreates a deleted role or CA"
        return [conditions.RENEWAL_FAILING(cause, advice, subject=conditions.HOST)] if self._failure else []

    def series(self) -> dict[str, float]:
        return {}


def _split(hosts: Sequence[str]) -> tuple[list[str], list[str]]:
    """Returns the names and the IP addresses, as a certificate spells them."""
    names = []
    addresses = []
    for host in hosts:
        try:
            addresses.append(str(ipaddress.ip_address(host.partition("%")[0])))
        except ValueError:
            names.append(host.lower().rstrip("."))
    return sorted({*names}), sorted({*addresses})
