"""Unseals all members at once, by forwarding each key share from one node to the other nodes.

    secrets.unseal   map {key: share}   ->   map, as sys/seal-status

Each node combines the shares itself, so no root key is ever sent. The shares travel over the cluster's TLS
connections.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final

from aspenfs import errors
from aspenfs.access.core.seal.state import Seal
from aspenfs.seams import PeerRequests

KIND: Final = "secrets.unseal"
_ANSWER_S: Final = 10.0


class ClusterUnseal:
    """Sends key shares to the other members and receives theirs. `names` returns their names by node id."""

    def __init__(self, seal: Seal, peers: PeerRequests, names: Callable[[], Mapping[int, str]]) -> None:
        self._seal, self._peers, self._names = seal, peers, names
        peers.handle(KIND, self._answer)

    async def _answer(self, sender: Any, body: Any) -> Mapping[str, Any]:
        if not isinstance(body, dict) or not isinstance(body.get("key"), bytes):
            raise errors.InvalidArgument("not a share")
        if not self._seal.is_open:
            await self._seal.unseal(body["key"])
        return self._seal.status()

    async def unseal(self, share: bytes) -> Mapping[str, Mapping[str, Any]]:
        """Submits a share to every other member. Returns `sealed`, `progress` and an error `cause` by member
        name.
        """
        found: dict[str, Mapping[str, Any]] = {}
        for node, name in sorted(self._names().items()):
            try:
                status = await self._peers.request(node, KIND, {"key": share}, timeout_s=_ANSWER_S)
                found[name] = {"sealed": status["sealed"], "progress": status["progress"], "cause": ""}
            except errors.AspenError as error:
                found[name] = {"sealed": True, "progress": 0, "cause": str(error)}
        return found
