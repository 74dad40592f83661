"""The `Monitor` of secrets/: whether this node is sealed."""

from contextlib import suppress

from aspenfs import errors
from aspenfs.runtime.membership.cluster_view import Problem
from aspenfs.secrets.seal import Seal


def figures(seal: Seal) -> dict[str, int]:
    """Empty while the state cannot be read. A mount with `unseal=` has its own `unseal_failed`."""
    with suppress(errors.Corrupt, errors.Diverged):
        is_initialized = seal.config is not None
        return {"initialized": int(is_initialized), "sealed": int(is_initialized and not seal.is_open),
                "resealing": int(seal.is_resealing), "unseal_failed": 0}  # fmt: skip
    return {}


class SecretsMonitor:
    def __init__(self, seal: Seal) -> None:
        self._seal = seal

    def warnings(self) -> list[Problem]:
        if not figures(self._seal).get("sealed"):
            return []
        advice = "run `aspen secrets unseal`; with -o unseal=FILE a node opens them when it is mounted"
        return [Problem("the secrets are sealed on this node", advice)]

    def series(self) -> dict[str, float]:
        return {}
