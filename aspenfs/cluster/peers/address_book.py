"""The addresses at which this node tries to reach each member.

The table of members is out of date on a node that was down while other nodes moved. So there are six
sources, tried in this order:

1. addresses that an operator has given (`seek`);
2. the addresses in the member's greeting, unless its row is newer;
3. its row in the table;
4. the host that its greeting came from, because a node may not know its own address;
5. the address at which another member reaches it, or at which it has answered in place of another member;
6. the addresses that this node has left, until its own row is updated: the two may have swapped theirs.

Not here: the syntax of addresses (`addresses.py`), connecting (`links.py`).
"""

import logging
from collections.abc import Mapping, Sequence
from typing import NamedTuple, Protocol

import trio

from aspenfs.cluster.peers import addresses
from aspenfs.cluster.peers.addresses import PeerAddress
from aspenfs.cluster.peers.frames import PeerHello
from aspenfs.errors import InvalidArgument
from aspenfs.limits import PEER_SEEK_S

log = logging.getLogger(__name__)

_LOCAL = ("127.", "::1", "fe80:", "?")  # hosts that mean nothing elsewhere: loopback, one link, unknown


class MemberContact(Protocol):
    """The fields of a member's row that the network uses; `Member` and `BootstrapPeer` have them."""

    @property
    def addresses(self) -> tuple[str, ...]:
        """The member's addresses as HOST:PORT, the preferred one first."""

    @property
    def state(self) -> str:
        """The membership state. A member that is "removed" is refused for ever."""

    @property
    def topology(self) -> int:
        """The incarnation since which the addresses are valid. The stored row gives the field its name."""

    @property
    def log_id(self) -> bytes:
        """The log id that the member's certificate must have; b"" accepts any."""


def _addresses_incarnation(member: MemberContact) -> int:
    """Returns the incarnation that has set a member's addresses. Those of a later incarnation win."""
    return member.topology


class _Greeting(NamedTuple):
    """The addresses learned from a peer's latest greeting."""

    incarnation: int
    advertised: tuple[PeerAddress, ...]
    source: tuple[PeerAddress, ...]  # the host that it connected from, with the port that it listens on


class AddressBook:
    def __init__(self) -> None:
        self._members: Mapping[int, MemberContact] = {}
        self._greeted: dict[int, _Greeting] = {}
        self._relayed: dict[int, PeerAddress] = {}  # where another member reaches the peer
        self._addresses: dict[int, tuple[PeerAddress, ...]] = {}  # by member: sources 2 to 5, in order
        self._sought: tuple[PeerAddress, ...] = ()  # source 1
        self._sought_until = float("-inf")

    def candidates(self, peer: int) -> tuple[PeerAddress, ...]:
        """Returns the addresses at which to try `peer`, in order."""
        known = self._addresses.get(peer, ())
        return (*self._sought, *known) if trio.current_time() < self._sought_until else known

    def left_by(self, node: int, advertised: Sequence[str]) -> list[PeerAddress]:
        """Returns the addresses in the row of this node, `node`, that it has replaced by `advertised`."""
        present = _parse_valid(advertised)
        return [address for address in self._addresses.get(node, ()) if present and address not in present]

    def found_at(self, peer: int) -> tuple[int, tuple[str, ...]]:
        """Returns a member's addresses, after the incarnation since which they hold.

        They come from its row, unless a greeting that is at least as new has advertised different ones.
        """
        member = self._members.get(peer)
        greeted = self._greeted.get(peer)
        if member is None:
            return 0, ()
        row_incarnation = _addresses_incarnation(member)
        if (
            greeted is None
            or greeted.incarnation < row_incarnation
            or greeted.advertised in ((), _parse_valid(member.addresses))
        ):
            return row_incarnation, member.addresses
        return greeted.incarnation, tuple(map(str, greeted.advertised))

    def set_members(self, members: Mapping[int, MemberContact]) -> set[int]:
        """Replaces the table. Returns the members whose addresses have changed."""
        self._members = members
        self._greeted = {peer: greeted for peer, greeted in self._greeted.items() if peer in members}
        before, self._addresses = self._addresses, {peer: self._merged(peer) for peer in members}
        return {peer for peer, merged in self._addresses.items() if before.get(peer) != merged}

    def seek(self, places: Sequence[PeerAddress]) -> None:
        """Tries these addresses first for every member, for the next `PEER_SEEK_S`."""
        self._sought = tuple(places)
        self._sought_until = trio.current_time() + PEER_SEEK_S

    def add_greeting(self, hello: PeerHello, host: str) -> bool:
        """Records the greeting of a member that connected from `host`. True if its addresses have changed."""
        advertised = _parse_valid(hello.addresses)
        peer = hello.node_id
        known = advertised or _parse_valid(self._members[peer].addresses)
        source = tuple(address._replace(host=host) for address in known[:1] if not host.startswith(_LOCAL))
        self._greeted[peer] = _Greeting(hello.incarnation, advertised, source)
        merged = self._merged(peer)
        if merged == self._addresses.get(peer):
            return False
        log.info(
            "peers: node=%d says that it is found at %s, and comes from %s",
            peer,
            " ".join(map(str, advertised)),
            host,
        )
        self._addresses[peer] = merged
        return True

    def add_relayed(self, peer: int, text: str) -> bool:
        """Records the HOST:PORT at which `peer` has answered some member. True if that address is new."""
        parsed = _parse_valid([text])
        if not parsed or parsed[0] in self._addresses.get(peer, ()):
            return False
        self._relayed[peer] = parsed[0]
        self._addresses[peer] = self._merged(peer)
        return True

    def _merged(self, peer: int) -> tuple[PeerAddress, ...]:
        """Returns a member's addresses from the sources 2 to 5, in order and without duplicates."""
        member = self._members[peer]
        greeted = self._greeted.get(peer, _Greeting(0, (), ()))
        advertised = greeted.advertised if greeted.incarnation >= _addresses_incarnation(member) else ()
        relayed = (self._relayed[peer],) if peer in self._relayed else ()
        return tuple(dict.fromkeys((*advertised, *_parse_valid(member.addresses), *greeted.source, *relayed)))


def _parse_valid(texts: Sequence[str]) -> tuple[PeerAddress, ...]:
    parsed = []
    for text in texts:
        try:
            parsed.append(addresses.parse(text))
        except InvalidArgument as error:  # written by another release
            log.info("peers: %s", error)
    return tuple(parsed)
