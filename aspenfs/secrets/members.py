"""Unsealing all members at once: a share that one node gets goes on to the others.

    secrets.unseal   map {key: share}   ->   map, as sys/seal-status

Each node puts the shares together by itself: no node hands out its root key. What is
typed on one host travels by the TLS connections of the cluster.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final

from aspenfs import errors
from aspenfs.seams import PeerRequests
from aspenfs.secrets.seal import Seal

KIND: Final = "secrets.unseal"
_ANSWER_S: Final = 10.0


class Members:
    """`names`: of all members but this one, by node."""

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
        """Offers a share to each of the others; by name what became of it: `sealed`, `progress`, `cause`."""
        found: dict[str, Mapping[str, Any]] = {}
        for node, name in sorted(self._names().items()):
            try:
                status = await self._peers.request(node, KIND, {"key": share}, timeout_s=_ANSWER_S)
                found[name] = {"sealed": status["sealed"], "progress": status["progress"], "cause": ""}
            except errors.AspenError as error:
                found[name] = {"sealed": True, "progress": 0, "cause": str(error)}
        return found
