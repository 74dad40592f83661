"""Why one node refuses another, as a code that programs compare. The text beside it is for people.

Release 0.1.0 sends no codes and looks for words in the text. So where no code came, it is read from these
words; and the texts of this release have them too, each behind "node ID ", the node that is refused.
"""

import re
from collections.abc import Mapping
from typing import Any, Final

from aspenfs.errors import PeerRefused

REMOVED: Final = "removed"  # it was a member, and is none any more
OLD_COPY: Final = "old-copy"  # its state directory is one of the past
COPIED: Final = "copied"  # another process runs on a copy of its state directory
RUNS: Final = "runs"  # so too, and the original goes on
EXPIRED: Final = "expired"  # its certificate, by the clock of the other node
OUTDATED: Final = "outdated"  # its release does not know the feature level in force

WORDS: Final[Mapping[str, str]] = {
    REMOVED: "was removed from the cluster",
    OLD_COPY: "its state directory is an old copy",
    COPIED: "its state directory was copied",
}

_NODE: Final = re.compile(r"\bnode (\d+) ")


def outdated(who: str, known: int, level: int, node: int = 0) -> PeerRefused:
    """`who` knows feature level `known`, and `level` is in force; `node` 0: it is no member yet."""
    return PeerRefused(
        f"{who} has a release of aspenfs that knows feature level {known}, but this cluster has level "
        f"{level}, for good: install the release there that the members run, and then mount or join again",
        OUTDATED, node)  # fmt: skip


def read(body: Mapping[str, Any]) -> tuple[str, int]:
    """Code and refused node of an error as it travels; "" and 0 if it is no refusal."""
    code, node = body.get("code"), body.get("node")
    if type(code) is str and type(node) is int:
        return code, node
    text = str(body.get("message"))
    code = next((code for code, words in WORDS.items() if words in text), "")
    found = _NODE.search(text) if code else None
    return (code, int(found[1])) if found is not None else ("", 0)
