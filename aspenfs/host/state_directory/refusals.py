"""Machine-readable codes for the reasons why one node refuses another."""

from collections.abc import Mapping
from typing import Any, Final

from aspenfs.errors import PeerRefused
from aspenfs.host.installation import releases

REMOVED: Final = "removed"  # it was a member, and is none any more
OLD_COPY: Final = "old-copy"  # its state directory is an outdated copy
COPIED: Final = "copied"  # another process runs on a copy of its state directory
RUNS: Final = "runs"  # it runs on a copy, and the original still runs
EXPIRED: Final = "expired"  # its certificate has expired by the other node's clock
OUTDATED: Final = "outdated"  # its release does not know the feature level in force
TOO_NEW: Final = "too-new"  # it is more than one release ahead of the other node

WORDS: Final[Mapping[str, str]] = {
    REMOVED: "was removed from the cluster",
    OLD_COPY: "its state directory is an old copy",
    COPIED: "its state directory was copied",
}


def outdated(who: str, known: int, level: int, node: int = 0) -> PeerRefused:
    """Returns the refusal of `who`, which supports feature level `known` while `level` is in force.

    `node` is its id, or 0 if it is no member yet.
    """
    return PeerRefused(
        f"{who} runs a release of aspenfs that supports feature level {known}, but this cluster has level "
        f"{level}, which cannot be lowered: install the release that the members run on that host, and then "
        "mount or join again",
        OUTDATED,
        node,
    )


def too_new(node: int, older: int) -> PeerRefused:
    """Returns the refusal between the members `node` and `older`, which is more than one release behind.

    It names `node` as the refused one. The status of `older` then shows this text as its advice, in place of
    the advice to remove `node`.
    """
    return PeerRefused(
        f"node {node} runs a release that cannot work with that of node {older}, which is older than "
        f"{releases.PREVIOUS}: {releases.BOTH_WAYS}",
        TOO_NEW,
        node,
    )


def read(body: Mapping[str, Any]) -> tuple[str, int]:
    """Returns the code and the refused node in an encoded error, or ("", 0) if it is no refusal."""
    code, node = body.get("code"), body.get("node")
    if type(code) is str and type(node) is int:
        return code, node
    return "", 0
