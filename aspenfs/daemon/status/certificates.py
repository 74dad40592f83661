"""Reports the expiry of the certificates that this node shows: first a warning, and afterwards a problem."""

from collections.abc import Callable
from contextlib import suppress

import trio

from aspenfs import errors
from aspenfs.daemon.options.mount_options import MountOptions
from aspenfs.host.loop.listeners import RETRY_S
from aspenfs.monitoring import conditions
from aspenfs.monitoring.problem import ClusterProblem
from aspenfs.monitoring.validity import ValidityPeriod
from aspenfs.seams import Clock
from aspenfs.web.certificate import ReloadingCertificate


class CertificateExpiry:
    """Watches the expiry of the certificates of HTTPS and etcd's API.

    `http` returns the certificate in use. `node_expiry_ns` returns when the certificate between members
    expires, or 0. That is only for a metric, since `health_checks.py` reports its problem.
    """

    def __init__(
        self,
        options: MountOptions,
        http: Callable[[], ReloadingCertificate | None],
        node_expiry_ns: Callable[[], int],
        clock: Clock,
    ) -> None:
        self._files = options.tls_files
        self._http = http
        self._node_expiry_ns = node_expiry_ns
        self._clock = clock
        self._etcd: ReloadingCertificate | None = None

    async def run(self) -> None:
        """Follows the certificate of etcd's API, as its supervisor does."""
        while "etcd" in self._files and self._etcd is None:
            with suppress(errors.InvalidArgument):
                self._etcd = await ReloadingCertificate.load(*self._files["etcd"])
                await self._etcd.follow()
            await trio.sleep(RETRY_S)

    def _served(self) -> dict[str, ValidityPeriod]:
        return {
            name: certificate.validity
            for name, certificate in (("http", self._http()), ("etcd", self._etcd))
            if certificate
        }

    def _ending(self, *, has_expired: bool) -> list[ClusterProblem]:
        now_s = self._clock.time_ns() / 1e9
        kind = conditions.CERTIFICATE_EXPIRED if has_expired else conditions.CERTIFICATE_EXPIRING
        return [
            kind(
                f"the certificate of {name}_cert= {validity.describe(now_s)}",
                f"renew {self._files[name][0]}; the node loads it by itself",
            )
            for name, validity in self._served().items()
            if validity.is_ending(now_s) and has_expired == (validity.end_s <= now_s)
        ]

    def problems(self) -> list[ClusterProblem]:
        return self._ending(has_expired=True)

    def warnings(self) -> list[ClusterProblem]:
        return self._ending(has_expired=False)

    def series(self) -> dict[str, float]:
        ends = {name: validity.end_s for name, validity in self._served().items()} | {
            "node": self._node_expiry_ns() // 10**9
        }
        expiries = {
            f'certificate_expiry_timestamp_seconds{{use="{use}"}}': end for use, end in ends.items() if end
        }
        return expiries | {"certificates_expiring": len(self.problems() + self.warnings())}
