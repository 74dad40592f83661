"""Reports the mirrors that fail or have lost their member. Every member reads that from their rows."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from aspenfs import errors
from aspenfs.features.forge.core.repositories import Forge
from aspenfs.features.forge.core.scopes import PATH
from aspenfs.features.forge.service import mirrors
from aspenfs.features.resources import Resources
from aspenfs.host.loop.recurring import last_success
from aspenfs.monitoring import conditions

_NAMED_MAX: Final = 5  # one remote that is down can fail hundreds


class MirrorMonitor:
    def __init__(self, resources: Resources, forge: Forge) -> None:
        self._resources = resources
        self._forge = forge

    def warnings(self) -> list[conditions.Finding]:
        known = mirrors.all_mirrors(self._forge)
        findings = []
        members = self._resources.view().members if known else {}
        for identity, mirror in known.items():
            host = members.get(mirror.node)
            if host is None or mirror.error:
                with suppress(errors.Stale):
                    if not (settings := self._forge.by_id(identity).settings).deleted:
                        findings.append(_finding(settings.name, mirror, host.name if host else ""))
        if (more := len(findings) - _NAMED_MAX) > 1:
            advice = "fix the listed mirrors, and the next ones will be listed"
            findings[_NAMED_MAX:] = [conditions.MIRROR_FAILING(f"{more:,} more mirrors are failing", advice)]
        return findings

    def series(self) -> Mapping[str, float]:
        return {}


def _finding(name: str, mirror: mirrors.Mirror, host: str) -> conditions.Finding:
    command = f"aspen forge mirror {name}"
    why = mirror.error
    advice = f"fix the cause, and run `{command}` on {host}"
    if not host:
        why = "its host is no longer a member"
        advice = (
            f"set up the mirror on another member with `{command} ADDRESS{' --push' if mirror.push else ''}`"
        )
    return conditions.MIRROR_FAILING(
        f"the mirror of {name} is failing ({last_success(mirror.succeeded_ns)}): {why}",
        f"{advice}; `{command} --stop` stops mirroring",
        subject=f"{PATH}/{name}",
        members=[host] if host else (),
    )
