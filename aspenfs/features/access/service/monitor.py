"""Reports the seal state of this node as metrics and warnings, lost audit records, and misnamed grants."""

from collections.abc import Sequence
from contextlib import suppress

from aspenfs import errors
from aspenfs.features.access.core.seal.state import Seal
from aspenfs.features.access.service.account_names import NameMismatches
from aspenfs.features.access.service.audit.trail import AuditTrail
from aspenfs.features.access.service.end_dates import EndDates
from aspenfs.features.access.service.keyholder import swap
from aspenfs.features.access.service.link_records import LinkRecords
from aspenfs.monitoring import conditions
from aspenfs.monitoring.problem import ClusterProblem


def figures(seal: Seal) -> dict[str, int]:
    """Returns the seal metrics, or {} while the state is unreadable. With `unseal=`, `AutoUnseal` supplies
    `unseal_failed`.
    """
    with suppress(errors.Corrupt, errors.Diverged):
        is_initialized = seal.config is not None
        return {
            "initialized": int(is_initialized),
            "sealed": int(is_initialized and not seal.is_open),
            "resealing": int(seal.is_resealing),
            "unseal_failed": 0,
        }
    return {}


class SecretsMonitor:
    def __init__(
        self,
        seal: Seal,
        trails: Sequence[AuditTrail] = (),
        names: NameMismatches | None = None,
        end_dates: EndDates | None = None,
        links: LinkRecords | None = None,
    ) -> None:
        self._seal = seal
        self._trails = trails
        self._names = names
        self._end_dates = end_dates
        self._links = links

    def warnings(self) -> list[ClusterProblem]:
        losses = [loss for trail in self._trails for loss in trail.losses()]
        losses += self._names.warnings if self._names else []
        losses += self._links.warnings if self._links else []
        losses += self._end_dates.warnings if self._end_dates else []
        if self._seal.keys.swap_warning:
            advice = f"{swap.REMEDY}; if the swap is encrypted or in RAM, `aspen mute keys_swappable`"
            losses.append(conditions.KEYS_SWAPPABLE(swap.RISK, advice))
        if (failure := self._seal.file_warning) and self._seal.is_open:
            cause = (
                "the auto-unseal key in unseal= will not unseal the secrets at this node's next start: "
                f"{failure}"
            )
            advice = (
                "if `aspen setup` created that file, run it again on this host; otherwise put a current "
                "auto-unseal key or unseal_key into the file"
            )
            return [conditions.UNSEAL_FILE_OUTDATED(cause, advice, subject=conditions.HOST), *losses]
        if not figures(self._seal).get("sealed"):
            return losses
        advice = "run `aspen secrets unseal`; with -o unseal=FILE a node unseals them when it is mounted"
        if self._seal.is_outdated:
            advice = str(self._seal.refusal())
        return [conditions.SECRETS_SEALED("the secrets are sealed on this node", advice), *losses]

    def series(self) -> dict[str, float]:
        return {"unseal_file_unusable": int(bool(self._seal.file_warning) and self._seal.is_open)}
