"""Warns of long-lived tokens and of CAs that are about to expire.

A token from a login is left out, since its holder logs in again. Every user can read the status and the
metrics, so only the log gets names.
"""

import logging
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import trio

from aspenfs import errors
from aspenfs.features.access.core.router import AccessCore
from aspenfs.features.access.core.tokens import personal_tokens
from aspenfs.features.secrets.core.pki import crl
from aspenfs.features.secrets.core.pki.authority import expiry_s
from aspenfs.features.secrets.core.pki.engine import PkiEngine
from aspenfs.features.secrets.service.renewer import CertificateRenewer
from aspenfs.host.loop import recurring
from aspenfs.monitoring import conditions
from aspenfs.monitoring.problem import ClusterProblem
from aspenfs.monitoring.validity import NOTICE_S_MAX, ValidityPeriod
from aspenfs.state_machine.clocks.cluster_time import verdict_of

log = logging.getLogger(__name__)

LOOK_S: Final = 60.0
LIFETIME_S_MIN: Final = 7 * 86_400  # a shorter token is meant to expire
_ADVICE: Final = {
    "tokens": "renew or replace those that are in use, and revoke the others",
    "issuers": "give each of these PKI engines a new default issuer",
}
_CRL_ADVICE: Final = (
    "check this host's clock; if it is right, run `aspen secrets read pki/crl/rotate` for each PKI engine"
)


class ExpiryMonitor:
    """The feature's `Monitor`. It runs the `renewer` too, and includes what that reports."""

    def __init__(self, core: AccessCore, renewer: CertificateRenewer) -> None:
        self._core = core
        self._renewer = renewer
        self._ending: dict[str, dict[str, ValidityPeriod]] = {kind: {} for kind in _ADVICE}
        self._future_crl_count = 0  # of those that this node may not replace
        self._ignored: set[str] = set()  # IDs of tokens that need not be decrypted again
        self._logged: set[tuple[str, float]] = set()  # the name and the day of each line that is logged

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._renewer.run)
            await recurring.EARLY_WARNINGS.repeat(LOOK_S, self.look)

    async def look(self) -> None:
        now_s = self._core.clock.time_ns() / 1e9
        by_kind: dict[str, dict[str, ValidityPeriod]] = {kind: {} for kind in _ADVICE}
        future_crl_count = 0
        # The status reports a seal or damage already. NotFound means that an engine was removed meanwhile.
        with suppress(errors.Sealed, errors.Corrupt, errors.Diverged, errors.NotFound):
            if self._core.seal.is_open:
                by_kind = {"tokens": await self._tokens(now_s), "issuers": await self._issuers()}
                future_crl_count = await self._count_future_crls()
        self._future_crl_count = future_crl_count
        logged, self._logged = self._logged, set()
        for kind, periods in by_kind.items():
            self._ending[kind] = {name: period for name, period in periods.items() if period.is_ending(now_s)}
            for name, period in self._ending[kind].items():
                self._logged.add(line := (name, now_s // 86_400))  # daily, since the log is rotated
                if line not in logged:
                    log.info("expiry: %s %s", name, period.describe(now_s))

    async def _tokens(self, now_s: float) -> dict[str, ValidityPeriod]:
        rows = self._core.opened().tokens.rows
        periods = {}
        ignored = set()
        for id_ in rows.expiring(int(now_s + NOTICE_S_MAX)):
            await trio.lowlevel.checkpoint()
            if id_ not in self._ignored and (stored := await rows.valid(id_)):
                token = stored.token
                is_issued = token.path.startswith(("auth/token/create", personal_tokens.PATH))
                if is_issued and max(token.ttl_s, token.period_s) >= LIFETIME_S_MIN:
                    name = f"the token {token.display_name!r} with the accessor {token.accessor}"
                    end_s = token.expires_ns / 1e9
                    periods[name] = ValidityPeriod(end_s - max(token.ttl_s, token.period_s), end_s)
                    continue
            ignored.add(id_)
        self._ignored = ignored
        return periods

    async def _count_future_crls(self) -> int:
        verdict = verdict_of(self._core.clock)
        if verdict.is_confirmed or verdict.renewal_ns is None:
            return 0  # the next request replaces them, or the time is not known yet
        mounts = self._core.opened().mounts
        count = 0
        for mount in list((await mounts.table()).values()):
            if mount.type == "pki" and isinstance(engine := mounts.engine(mount), PkiEngine):
                heads = await crl.heads(engine.mount)
                count += sum(crl.starts_in_future(head, verdict.request_ns / 1e9) for head in heads)
        return count

    async def _issuers(self) -> dict[str, ValidityPeriod]:
        mounts = self._core.opened().mounts
        periods = {}
        for mount in list((await mounts.table()).values()):
            if mount.type == "pki" and isinstance(engine := mounts.engine(mount), PkiEngine):
                authority = await engine.mount.authority()
                if issuer := authority.state.issuers.get(authority.state.default_issuer):
                    certificate = authority.certificate(issuer)
                    start_s = certificate.not_valid_before_utc.timestamp()
                    periods[f"the default issuer of {mount.path!r}"] = ValidityPeriod(
                        start_s, expiry_s(certificate)
                    )
        return periods

    def warnings(self) -> Sequence[ClusterProblem]:
        problems = [*self._renewer.warnings()]
        now_s = self._core.clock.time_ns() / 1e9
        for kind, periods in self._ending.items():
            if first := min(periods.values(), key=lambda period: period.end_s, default=None):
                cause = f"{kind} are about to expire ({len(periods)}): the first {first.describe(now_s)}"
                finding = conditions.TOKENS_EXPIRING if kind == "tokens" else conditions.ISSUERS_EXPIRING
                problems.append(finding(cause, f"`grep expiry: daemon.log` names them; {_ADVICE[kind]}"))
        if self._future_crl_count:
            cause = f"CRLs start in the future ({self._future_crl_count}), so clients refuse them"
            problems.append(conditions.NOT_YET_VALID(cause, _CRL_ADVICE))
        return problems

    def series(self) -> dict[str, float]:
        return {
            **self._renewer.series(),
            **{f"{kind}_expiring": len(periods) for kind, periods in self._ending.items()},
        }
