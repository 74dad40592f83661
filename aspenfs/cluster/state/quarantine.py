"""The file that marks this node's state as damaged, or as different from the majority's.

    quarantine.json   {"format": 1, "index": entry at which states were compared, "digest": the majority's
                       digest, "found": this node's digest, "sources": [ids of nodes of the majority]}

"digest" is empty if damage kept an entry from being applied; "found" is empty if the state was unreadable.
The file stays in the state directory until it is removed atomically with the bad state
(`host/state_directory/state_swap.py`), so a node that is killed in between restarts in quarantine.

`cluster/store/divergence.py` detects a bad state, `cluster/store/state_fetcher.py` fetches another, and
`cluster/store/health.py` refuses calls meanwhile.
"""

import json
from pathlib import Path
from typing import Final, NamedTuple

from aspenfs.cluster.raft.types import Configuration
from aspenfs.errors import Corrupt, Diverged
from aspenfs.host.state_directory import identity, state_json

FILE_NAME: Final = "quarantine.json"
FORMAT: Final = 1

# The rows of members and of the CA stay readable in quarantine: the node needs them to reach its peers, which
# certificates authenticate.
OWN_ROWS: Final = b"c/"


class StateQuarantine(NamedTuple):
    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody needs
    digest: bytes  # of the majority's state at `index`; empty: it was not asked for
    found: bytes  # of this node's; empty: it could not be read
    sources: tuple[int, ...]  # nodes whose state was the majority's, or may be sound

    @property
    def cause(self) -> str:
        if not self.found:
            return "the state database of this node is damaged"
        return "the state of this node differs from that of the majority"

    def error(self) -> Diverged:
        return Diverged(
            f"{self.cause} (entry {self.index}): it serves no requests while a new copy is being fetched; "
            "`aspen status` shows the progress"
        )


def read(directory: Path) -> StateQuarantine | None:
    """Reads the quarantine file of a state directory; None if there is none. Raises Corrupt if it is
    malformed.
    """
    path = directory / FILE_NAME
    try:
        fields = state_json.parse(path.read_bytes(), path, FORMAT)
        return StateQuarantine(
            int(fields["index"]),
            bytes.fromhex(fields["digest"]),
            bytes.fromhex(fields["found"]),
            tuple(map(int, fields["sources"])),
        )
    except FileNotFoundError:
        return None
    except (ValueError, KeyError, TypeError) as error:
        advice = (
            "the state in this directory cannot be trusted: empty the state directory and join again with a "
            "new ticket"
        )
        raise Corrupt(str(path), 0, f"invalid quarantine file: {error!r}", advice) from error


def write(directory: Path, quarantine: StateQuarantine) -> None:
    """Writes the quarantine file durably."""
    fields = {
        "format": FORMAT,
        "index": quarantine.index,
        "digest": quarantine.digest.hex(),
        "found": quarantine.found.hex(),
        "sources": list(quarantine.sources),
    }
    identity.write_file(directory / FILE_NAME, json.dumps(fields).encode() + b"\n")


def check_others(marker: StateQuarantine, configuration: Configuration, node: int) -> None:
    """Raises Corrupt if a node starts in quarantine as the only member, with no peer to fetch a
    state from.
    """
    if configuration == Configuration((node,)):
        cause = (
            f"the state was quarantined at entry {marker.index}, and no other member is left to replace it"
        )
        raise Corrupt(FILE_NAME, 0, cause, "restore a backup")
