"""Unseals all members at once, by forwarding each key share from one node to the other nodes.

    secrets.unseal             map {key: share}   ->   map, as sys/seal-status
    secrets.unseal.recipient   nil                ->   the age recipient for the next root key

Each node combines the shares itself, so no root key is ever sent. The shares travel over the cluster's TLS
connections.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from aspenfs import errors
from aspenfs.features.access.core.seal.state import Seal
from aspenfs.seams import PeerRequests

KIND: Final = "secrets.unseal"
RECIPIENT: Final = "secrets.unseal.recipient"
_ANSWER_S: Final = 10.0


class ClusterUnseal:
    """Sends key shares to the other members and receives theirs. `names` returns their names by node id."""

    def __init__(
        self,
        seal: Seal,
        peers: PeerRequests,
        names: Callable[[], Mapping[int, str]],
        removed_since_ca: Callable[[], Sequence[str]] = lambda: (),
    ) -> None:
        self.removed_since_ca = removed_since_ca  # these could pose as a member
        self._seal = seal
        self._peers = peers
        self.names = names
        self.on_unsealed: list[Callable[[str], None]] = []  # they get the member that sent the last share
        peers.handle(KIND, self._answer)
        peers.handle(RECIPIENT, lambda sender, body: seal.recipient())

    async def _answer(self, sender: Any, body: Any) -> Mapping[str, Any]:
        if not isinstance(body, dict) or not isinstance(body.get("key"), bytes):
            raise errors.InvalidArgument("malformed unseal request: it has no key share")
        was_sealed = not self._seal.is_open
        if was_sealed:
            await self._seal.unseal(body["key"])
        if was_sealed and self._seal.is_open:
            for callback in self.on_unsealed:
                callback(self.names().get(sender, str(sender)))
        return self._seal.status()

    async def unseal(self, share: bytes) -> Mapping[str, Mapping[str, Any]]:
        """Submits a share to every other member. Returns `sealed`, `progress` and an error `cause` by member
        name, and `refused` if the shares are the cause.
        """
        statuses: dict[str, Mapping[str, Any]] = {}
        for node, name in sorted(self.names().items()):
            try:
                status = await self._peers.request(node, KIND, {"key": share}, timeout_s=_ANSWER_S)
                statuses[name] = {"sealed": status["sealed"], "progress": status["progress"], "cause": ""}
            except (errors.AccessDenied, errors.InvalidArgument) as error:
                statuses[name] = {"sealed": True, "progress": 0, "cause": str(error), "refused": True}
            except errors.AspenError as error:
                statuses[name] = {"sealed": True, "progress": 0, "cause": str(error)}
        return statuses

    async def recipients(self) -> tuple[Sequence[str], Mapping[str, str]]:
        """Returns the recipients of the other unsealed members, and by name why the rest gave none."""
        recipients = []
        missed = {}
        for node, name in sorted(self.names().items()):
            try:
                recipients.append(str(await self._peers.request(node, RECIPIENT, None, timeout_s=_ANSWER_S)))
            except errors.Sealed:
                missed[name] = "it is sealed"
            except errors.AspenError as cause:
                missed[name] = str(cause)
        return recipients, missed
