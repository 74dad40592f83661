"""The addresses at which this node tries to reach each member.

The table of members is out of date on a node that was down while other nodes moved. So there are five
sources, tried in this order:

1. addresses that an operator has given (`seek`);
2. the addresses in the member's greeting, unless its row is newer;
3. its row in the table;
4. the host that its greeting came from, because a node may not know its own address;
5. the address at which another member reaches it.

Not here: the syntax of addresses (`addresses.py`), connecting (`links.py`).
"""

import logging
from collections.abc import Mapping, Sequence
from typing import NamedTuple, Protocol

import trio

from aspenfs.errors import InvalidArgument
from aspenfs.limits import PEER_SEEK_S
from aspenfs.runtime.peers import addresses
from aspenfs.runtime.peers.addresses import Address
from aspenfs.runtime.peers.frames import Hello

log = logging.getLogger(__name__)

_LOCAL = ("127.", "::1", "fe80:", "?")  # hosts that mean nothing elsewhere: loopback, one link, unknown


class Member(Protocol):
    """The fields of a member's row that the network uses; `members.Member` fits."""

    @property
    def addresses(self) -> tuple[str, ...]:
        """HOST:PORT, the first one preferred."""

    @property
    def state(self) -> str:
        """"removed": refused for ever."""

    @property
    def topology(self) -> int:
        """The incarnation since which the addresses hold: of two versions the later one is right."""

    @property
    def log_id(self) -> bytes:
        """The log id that its certificate must have; b"": any."""


class _Greeted(NamedTuple):
    """From the latest greeting of a peer."""

    incarnation: int
    advertised: tuple[Address, ...]
    source: tuple[Address, ...]  # the host that it connected from, with the port that it listens on


class AddressBook:
    def __init__(self) -> None:
        self._members: Mapping[int, Member] = {}
        self._greeted: dict[int, _Greeted] = {}
        self._relayed: dict[int, Address] = {}  # where another member reaches the peer
        self._addresses: dict[int, tuple[Address, ...]] = {}  # all of these, in order
        self._sought: tuple[Address, ...] = ()
        self._sought_until = float("-inf")

    def candidates(self, peer: int) -> tuple[Address, ...]:
        """The addresses to try, in order."""
        known = self._addresses.get(peer, ())
        return (*self._sought, *known) if trio.current_time() < self._sought_until else known

    def found_at(self, peer: int) -> tuple[int, tuple[str, ...]]:
        """(since which incarnation, addresses) of a member, by its greeting or its row: the later one."""
        member, greeted = self._members.get(peer), self._greeted.get(peer)
        if member is None:
            return 0, ()
        if (greeted is None or greeted.incarnation < member.topology
                or greeted.advertised in ((), _parsed(member.addresses))):  # fmt: skip
            return member.topology, member.addresses
        return greeted.incarnation, tuple(map(str, greeted.advertised))

    def set_members(self, members: Mapping[int, Member]) -> set[int]:
        """Replaces the table. Returns the members whose addresses have changed."""
        self._members = members
        self._greeted = {peer: greeted for peer, greeted in self._greeted.items() if peer in members}
        before, self._addresses = self._addresses, {peer: self._merged(peer) for peer in members}
        return {peer for peer, found in self._addresses.items() if before.get(peer) != found}

    def seek(self, places: Sequence[Address]) -> None:
        """For `PEER_SEEK_S`, these addresses are tried first for every member."""
        self._sought, self._sought_until = tuple(places), trio.current_time() + PEER_SEEK_S

    def add_greeting(self, hello: Hello, host: str) -> bool:
        """Records the greeting of a member that connected from `host`. True if its addresses have changed."""
        advertised, peer = _parsed(hello.addresses), hello.node_id
        known = advertised or _parsed(self._members[peer].addresses)
        source = tuple(Address(host, each.port) for each in known[:1] if not host.startswith(_LOCAL))
        self._greeted[peer] = _Greeted(hello.incarnation, advertised, source)
        merged = self._merged(peer)
        if merged == self._addresses.get(peer):
            return False
        log.info("peers: node=%d says that it is found at %s, and comes from %s", peer,
                 " ".join(map(str, advertised)), host)  # fmt: skip
        self._addresses[peer] = merged
        return True

    def add_relayed(self, peer: int, text: str) -> bool:
        """Records the HOST:PORT at which another member reaches `peer`. True if that address is new."""
        parsed = _parsed([text])
        if not parsed or parsed[0] in self._addresses.get(peer, ()):
            return False
        self._relayed[peer] = parsed[0]
        self._addresses[peer] = self._merged(peer)
        return True

    def _merged(self, peer: int) -> tuple[Address, ...]:
        member, greeted = self._members[peer], self._greeted.get(peer, _Greeted(0, (), ()))
        advertised = greeted.advertised if greeted.incarnation >= member.topology else ()
        relayed = (self._relayed[peer],) if peer in self._relayed else ()
        return tuple(dict.fromkeys((*advertised, *_parsed(member.addresses), *greeted.source, *relayed)))


def _parsed(texts: Sequence[str]) -> tuple[Address, ...]:
    found = []
    for text in texts:
        try:
            found.append(addresses.parse(text))
        except InvalidArgument as error:  # written by another release
            log.info("peers: %s", error)
    return tuple(found)
