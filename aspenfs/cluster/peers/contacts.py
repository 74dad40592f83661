"""Reads and writes `contacts.json`: the members that a new node contacts before it has their rows.

    {"format": 1, "members": [{"node": 1, "addresses": ["192.0.2.7:7420"], "born": 32 hex digits}]}

`aspen join` writes it once, into the state directory. The members' rows override it as they arrive.
"""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from aspenfs.cluster.peers.join import BootstrapPeer
from aspenfs.errors import Corrupt
from aspenfs.host.state_directory import identity, state_json

FILE_NAME: Final = "contacts.json"
FORMAT: Final = 1

_ADVICE = "remove it if this node has run before; otherwise join again with a new ticket"


def write(directory: Path, members: Mapping[int, BootstrapPeer]) -> None:
    """Writes `contacts.json` durably."""
    rows = [
        {"node": node, "addresses": list(peer.addresses), "born": peer.log_id.hex()}
        for node, peer in members.items()
    ]
    body = json.dumps({"format": FORMAT, "members": rows})
    identity.write_file(directory / FILE_NAME, body.encode() + b"\n")


def read(directory: Path) -> dict[int, BootstrapPeer]:
    """Returns the members in `contacts.json`, or {} without that file. Raises Corrupt if it is malformed."""
    path = directory / FILE_NAME
    try:
        fields = state_json.parse(path.read_bytes(), path, FORMAT)
        return {
            int(row["node"]): BootstrapPeer(tuple(map(str, row["addresses"])), bytes.fromhex(row["born"]))
            for row in fields["members"]
        }
    except FileNotFoundError:
        return {}
    except (ValueError, KeyError, TypeError) as error:
        raise Corrupt(str(path), 0, f"invalid list of members: {error!r}", _ADVICE) from error
