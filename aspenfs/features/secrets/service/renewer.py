"""Schedules the renewals of the certificates in the FUSE mount, and warns of those that will expire.

Every unsealed node does this, leader or not. The node that has signed a certificate renews it after half of
its lifetime, and the others stand in a little later, one after the other. A certificate whose chain is
revoked is due at once, on all nodes. There is no polling: the task sleeps until a certificate is due, the
node is unsealed, or a row changes on which renewals depend.
"""

import hashlib
import logging
import math
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import trio

from aspenfs import errors
from aspenfs.features.access.core.identity.index import IDENTITY
from aspenfs.features.access.core.maintenance import TURN
from aspenfs.features.access.core.router import AccessCore
from aspenfs.features.access.core.storage import ENTRIES, MOUNT_BYTES
from aspenfs.features.access.core.unsealed import SYSTEM, USERS
from aspenfs.features.secrets.core.pki.authority import expiry_s
from aspenfs.features.secrets.core.pki.engine import PkiEngine
from aspenfs.features.secrets.core.pki.lifetime import rfc3339
from aspenfs.features.secrets.core.pki.mount import PkiMount
from aspenfs.features.secrets.core.pki.owned import ROWS, OwnedName
from aspenfs.features.secrets.core.pki.renewal import Renewal
from aspenfs.host.loop import recurring
from aspenfs.limits import REPORT_S
from aspenfs.monitoring import conditions
from aspenfs.monitoring.problem import ClusterProblem
from aspenfs.monitoring.warnings import first_few
from aspenfs.state_machine.clocks.cluster_time import FUTURE_S, run_renewals, verdict_of
from aspenfs.state_machine.types import Event

log = logging.getLogger(__name__)

PAUSE_S: Final = 0.5  # between two passes: it merges bursts of changes, and paces the retries in an outage
RECHECK_S: Final = 50  # after which a pass checks a refusal again, since a host's accounts change unseen
STAND_IN_S_MAX: Final = 60  # until the last node stands in; a tenth of the lifetime if that is less
ISSUER_NOTICE_S_MAX: Final = 30 * 86_400  # a third of the issuer's lifetime if that is less
_RIGHTS: Final = tuple(ENTRIES + bytes.fromhex(mount.storage) for mount in (SYSTEM, USERS, IDENTITY))
_LOG_AGAIN_S: Final = 86_400  # since the log is rotated
_DENIED: Final = "its owner may not issue it"
_REFUSED: Final = "it is revoked, or its role or issuer cannot renew it"
_OVERDUE: Final = "no node has renewed it in time"
_REVOKED_CHAIN: Final = "a CA of its chain is revoked"
_NO_SOUND_ISSUER: Final = "its role's issuer has a revoked chain too: give the role another issuer"
_ADVICE: Final = (
    "daemon.log has the path and the cause of each: fix that, or have the owner request it again; "
    "`aspen secrets delete PATH` revokes and removes one that is no longer needed"
)
_FUTURE_ADVICE: Final = (
    "check this host's clock; if it is right, each owner renews the certificate with `touch` on its directory"
)


class Outlook(NamedTuple):
    """What this node expects for one certificate. Times are seconds since the epoch."""

    id: str  # the start of the SHA-256 of cert.pem; a serial number would let anybody fetch it
    uid: int
    revision: int
    checked_s: float
    expires_s: int
    attempt_s: float  # infinite if this node makes no attempt
    warnings: Sequence[tuple[float, str]]  # causes, each with the time from which it holds
    refusal: str = ""
    signed_s: float = 0  # by the clock of the node that has signed it


class CertificateRenewer:
    """The renewals of one node, and their warnings. `nodes` returns the ids of the members."""

    def __init__(self, core: AccessCore, nodes: Callable[[], Collection[int]]) -> None:
        self._core = core
        self._nodes = nodes
        self._outlooks: dict[str, Outlook] = {}  # by mount and row: pki/files/UID/ROLE/NAME
        self._outdated: set[str] = set()  # the paths whose outlooks must be computed again
        self._logged: set[tuple[str, str, str, float]] = set()  # id, path, cause and day of each warning
        self._has_new_rules = False
        self._changed = trio.Event()
        core.store.observe(self._observe, (ENTRIES[:2],))
        core.seal.on_unsealed.append(lambda: self._changed.set())

    def _observe(self, revision: int, events: Sequence[Event], origin: object) -> None:
        for key, *_ in events:
            row = key[len(ENTRIES) + MOUNT_BYTES :]
            if key.startswith(_RIGHTS) or row == b"ca" or row.startswith((b"role/", b"revoked/")):
                self._has_new_rules = True
                self._changed.set()
            # The maintenance writes TURN once a minute, which covers state transfers and jumps of the clock.
            elif key == TURN or row.startswith(ROWS.encode()):
                self._changed.set()

    def _now_s(self) -> float:
        return self._core.clock.time_ns() / 1e9

    async def run(self) -> None:
        await recurring.RENEWALS.repeat_unbounded(PAUSE_S, self._renew_and_wait)

    async def _renew_and_wait(self) -> None:
        self._changed = trio.Event()
        pause_s = math.inf
        with suppress(errors.Sealed, errors.Corrupt, errors.Diverged):  # the status reports these
            planned_s = await run_renewals(self._core.clock, self._renew_and_plan)
            if planned_s is None:  # the clocks of a majority are yet to be compared
                await self.renew_due(only_reviews=True)
            pause_s = REPORT_S if planned_s is None else planned_s
            recurring.RENEWALS.succeeded()  # the wait may last for ever
        with trio.move_on_after(pause_s):
            await self._changed.wait()

    async def _renew_and_plan(self) -> float:
        """Renews what is due, and returns the seconds until the next attempt."""
        return max(0, await self.renew_due() - self._now_s())

    async def renew_due(self, *, only_reviews: bool = False) -> float:
        """Renews what is due, and returns the time of the next attempt. Raises Sealed."""
        if not self._core.seal.is_open:
            raise errors.Sealed
        if self._has_new_rules:
            self._has_new_rules = False
            self._outdated = set(self._outlooks)
        mounts = self._core.opened().mounts
        places = {}  # the arguments of `_review` and `_attempt` for each certificate, by its path
        for mount in (await mounts.table()).values():
            if mount.type == "pki" and isinstance(engine := mounts.engine(mount), PkiEngine):
                for row in engine.mount.storage.walk(ROWS):
                    places[f"{mount.path}/{row}"] = mount.path, engine.mount, OwnedName.of_row(row)
        self._outlooks = {path: outlook for path, outlook in self._outlooks.items() if path in places}
        steps = [self._review] if only_reviews else [self._review, self._attempt]
        for step in steps:  # all warnings come first, since an attempt needs a quorum
            for path, place in places.items():
                try:
                    await step(path, *place)
                except errors.Conflict, errors.NotFound, errors.Corrupt:
                    # Another node was first, or the row is damaged, which `aspen check` reports.
                    self._outdated.add(path)
        recurring.RENEWALS.keep_only(
            {path for path, outlook in self._outlooks.items() if outlook.attempt_s == math.inf}
        )
        return min(map(self._attempt_s, self._outlooks.values()), default=math.inf)

    def _attempt_s(self, outlook: Outlook) -> float:
        """Returns when this node renews a certificate.

        One from the future is due at once, but only by a confirmed time: this clock may be the wrong one.
        """
        if outlook.attempt_s < math.inf and self._is_from_future(outlook):
            return 0 if verdict_of(self._core.clock).is_confirmed else outlook.attempt_s
        return outlook.attempt_s

    def _is_from_future(self, outlook: Outlook) -> bool:
        return outlook.signed_s > self._now_s() + FUTURE_S

    async def _review(self, path: str, mount_path: str, mount: PkiMount, name: OwnedName) -> None:
        """Computes the outlook of a certificate, unless the last one still holds."""
        last = self._outlooks.get(path)
        row = mount.storage.stat(name.row)
        now_s = self._now_s()
        is_current = last and row and last.revision == row.revision and path not in self._outdated
        if last and is_current and (not last.refusal or abs(now_s - last.checked_s) < RECHECK_S):
            return
        await trio.lowlevel.checkpoint()
        renewal = await Renewal.of(self._core, mount_path, mount, name)
        self._outlooks[path] = await self._outlook(renewal, name.uid, last)
        self._outdated.discard(path)

    async def _outlook(self, renewal: Renewal, uid: int, last: Outlook | None) -> Outlook:
        owned = renewal.owned
        store = self._core.store
        lifetime_s = owned.expiration - owned.time_ns / 1e9
        attempt_s = owned.expiration - lifetime_s / 2
        overdue_s = owned.expiration - lifetime_s / 3
        is_first = owned.host == self._core.host() or store.is_only_member
        if not is_first:  # the other nodes stand in one after the other, in the order of their ids
            nodes = sorted({*self._nodes(), store.node_id})
            window_s = min(lifetime_s / 10, STAND_IN_S_MAX)
            attempt_s += window_s * (nodes.index(store.node_id) + 1) / len(nodes)
        warnings = [(overdue_s, _OVERDUE)]
        refusal = ""
        has_revoked_chain = await renewal.has_revoked_chain()
        try:
            successor = await renewal.check()
            issuer = successor.issuer
            start_s = issuer.not_valid_before_utc.timestamp()
            end_s = expiry_s(issuer)
            notice_s = min((end_s - start_s) / 3, ISSUER_NOTICE_S_MAX)
            warnings.append((end_s - notice_s, f"its issuer expires at {rfc3339(end_s)}"))
            if has_revoked_chain and await renewal.has_revoked_chain(successor):
                # It is still renewed at the usual time, for the clients that check no revocations.
                warnings = [(0, _NO_SOUND_ISSUER)]
            elif has_revoked_chain:
                attempt_s = 0
        except (errors.AccessDenied, errors.InvalidArgument) as error:
            refusal = str(error)
            if is_first or isinstance(error, errors.InvalidArgument):  # the right may be for other hosts only
                warnings = [(0, _DENIED if isinstance(error, errors.AccessDenied) else _REFUSED)]
            # The first node attempts it once nevertheless, which puts the refusal into the audit trail.
            has_attempted = last and last.revision == renewal.revision and last.attempt_s == math.inf
            if not is_first or has_attempted:
                attempt_s = math.inf
        if has_revoked_chain:
            warnings = [(0, f"{_REVOKED_CHAIN}, and {warnings[0][1]}")]
        if renewal.is_newly_revoked:
            attempt_s = 0
        digest = hashlib.sha256(f"{owned.certificate.strip()}\n".encode()).hexdigest()
        return Outlook(
            digest[:12],
            uid,
            renewal.revision,
            self._now_s(),
            owned.expiration,
            attempt_s,
            warnings,
            refusal,
            owned.time_ns / 1e9,
        )

    async def _attempt(self, path: str, mount_path: str, mount: PkiMount, name: OwnedName) -> None:
        outlook = self._outlooks.get(path)
        if outlook is None or self._now_s() < self._attempt_s(outlook):
            return
        await trio.lowlevel.checkpoint()
        await self._core.store.barrier()  # to see the renewals and revocations of other nodes
        renewal = await Renewal.of(self._core, mount_path, mount, name)
        try:
            if renewal.is_newly_revoked:
                await renewal.mark_revoked()
            elif renewal.revision == outlook.revision:
                await renewal.run()
        except (errors.AccessDenied, errors.InvalidArgument) as error:
            log.info("the certificate %r was not renewed: %s", path, error)
            recurring.RENEWALS.failed(error, path, has_condition=True)
            self._outlooks[path] = outlook._replace(attempt_s=math.inf)
        self._outdated.add(path)
        await self._review(path, mount_path, mount, name)

    # --- `Monitor` ---

    def _unrenewed(self) -> list[tuple[Outlook, str]]:
        """Returns the certificates that will expire unrenewed, the earliest first, each with its cause.

        Every user can read status and metrics, so only the log gets paths, and refusals that quote names.
        """
        now_s = self._now_s()
        outlooks = self._outlooks if self._core.seal.is_open else {}
        unrenewed = []
        logged = self._logged
        self._logged = set()
        for path, outlook in outlooks.items():
            if causes := [cause for from_s, cause in outlook.warnings if from_s <= now_s]:
                unrenewed.append((outlook, causes[0]))
                facts = outlook.id, path, outlook.refusal or causes[0]
                line = (*facts, now_s // _LOG_AGAIN_S)
                self._logged.add(line)
                if line not in logged:
                    log.warning("the certificate %s will expire without renewal: %r: %r", *facts)
        return sorted(unrenewed, key=lambda pair: pair[0].expires_s)

    def warnings(self) -> list[ClusterProblem]:
        descriptions = [
            f"{outlook.id} of uid {outlook.uid} (valid until {rfc3339(outlook.expires_s)}; {cause})"
            for outlook, cause in self._unrenewed()
        ]
        problems: list[ClusterProblem] = []
        if descriptions:
            cause = f"certificates will expire without renewal: {first_few(descriptions)}"
            problems.append(conditions.RENEWAL_FAILING(cause, _ADVICE))
        outlooks = self._outlooks.values() if self._core.seal.is_open else ()
        if early := [f"{one.id} of uid {one.uid}" for one in outlooks if self._is_from_future(one)]:
            cause = f"certificates start in the future: {first_few(sorted(early))}"
            problems.append(conditions.NOT_YET_VALID(cause, _FUTURE_ADVICE))
        return problems

    def series(self) -> dict[str, float]:
        expiries: dict[str, float] = {
            f'certificate_unrenewed_expiry_timestamp_seconds{{id="{due.id}",uid="{due.uid}"}}': due.expires_s
            for due, _ in self._unrenewed()
        }
        return {"certificates_unrenewed": len(expiries), **expiries}
