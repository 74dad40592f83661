"""Passes the replicas of removed members on to later voters, so that they outlive all of their first holders.

    audit.other_replicas   node ids                ->   [node id, [[file, size], ...]] for each other replica
    audit.read_replica     [node id, file, offset] ->   bytes, PIECE_BYTES at most

Such a replica no longer grows, so it is fetched whole, from one holder: the condensed files of two holders
form different chains. A replica that this member has is never replaced.
"""

import logging
import os
import shutil
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import trio
from trio.to_thread import run_sync

from aspenfs import errors
from aspenfs.features.access.service.audit import replica_space
from aspenfs.features.access.service.audit.member_requests import MemberRequests
from aspenfs.features.access.service.audit.replica_files import FOLDER, PIECE_BYTES, replica_of, replicas
from aspenfs.host import presence
from aspenfs.seams import PeerRequests

log = logging.getLogger(__name__)

_OTHER_REPLICAS: Final = "audit.other_replicas"
_READ_REPLICA: Final = "audit.read_replica"
_LIST_S: Final = 3.0
_READ_S: Final = 30.0  # a piece must also pass a slow link
_INCOMING: Final = "incoming"  # beside the replicas, until it is whole


class _Offer(NamedTuple):
    """One holder's replica of `node`. `sizes` maps the relative path of each file to its bytes."""

    node: int
    holder: int
    sizes: dict[str, int]

    @property
    def size(self) -> int:
        return sum(self.sizes.values())


class RemovedMembersReplicas:
    """Serves the replicas below `top`, and fetches those that it lacks, if they are within `bytes_max`.

    After each fetch it calls `on_fetched`, since all replicas together may then exceed that bound.
    """

    def __init__(
        self, node: int, top: Path, peers: PeerRequests | None, bytes_max: int, on_fetched: Callable[[], None]
    ) -> None:
        self._top = top
        self._bytes_max = bytes_max
        self._on_fetched = on_fetched
        self.missing: set[int] = set()  # the nodes whose replicas were on offer last time, but not fetched
        self._fetching = trio.Lock()  # the fetch before a removal can meet that of a round
        handlers = {_OTHER_REPLICAS: self._answer_other_replicas, _READ_REPLICA: self._answer_read}
        self._requests = MemberRequests(node, peers, handlers)

    async def _answer_other_replicas(self, sender: Any, known: Any) -> list[Any]:
        try:
            return await run_sync(_list_replicas, self._top, set(known))
        except OSError as error:
            raise _unreadable(error) from None

    async def _answer_read(self, sender: Any, body: Any) -> bytes:
        node, name, offset = body
        try:
            return await run_sync(_read, _file_in(replica_of(self._top, node), name), offset)
        except OSError as error:
            raise _unreadable(error) from None

    async def fetch_missing(self, holders: Collection[int], members: Collection[int]) -> bool:
        """Fetches the replicas that `holders` have of other nodes than `members`, unless this member has one.

        Returns whether all holders have answered, and no replica is missing now.
        """
        async with self._fetching:
            known = [*members, *await run_sync(replicas, self._top)]
            answers = await self._requests.ask_each(holders, _OTHER_REPLICAS, known, _LIST_S)
            offers = [
                _Offer(node, holder, dict(sizes)) for holder in answers for node, sizes in answers[holder]
            ]
            missing = {offer.node for offer in offers}
            # Holders trim differently, so the largest replica is tried first.
            for offer in sorted(offers, key=lambda offer: offer.size, reverse=True):
                if offer.node in missing and await self._fetch(offer):
                    missing.remove(offer.node)
                    self._on_fetched()
            self.missing = missing
            return not missing and len(answers) == len(holders)

    async def _fetch(self, offer: _Offer) -> bool:
        """Returns whether the replica is in place. The next round repeats a fetch that has failed."""
        incoming = self._top / FOLDER / _INCOMING
        try:
            await run_sync(_discard, incoming)
            if offer.size > min(self._bytes_max, await run_sync(replica_space.spare_bytes, self._top)):
                return False
            for name, size in offer.sizes.items():
                for offset in range(0, size or 1, PIECE_BYTES):  # the mark `final` is an empty file
                    request = [offer.node, name, offset]
                    piece = await self._requests.ask(offer.holder, _READ_REPLICA, request, _READ_S)
                    await run_sync(_append, _file_in(incoming, name), piece)
            await run_sync(incoming.rename, replica_of(self._top, offer.node))
        except (OSError, errors.AspenError) as error:
            log.info("audit: the trail of the removed node %d will be copied later: %s", offer.node, error)
            return False
        return True


def _unreadable(error: OSError) -> errors.Unavailable:
    return errors.Unavailable(f"the member's copies of audit trails cannot be read: {error.strerror}")


def _file_in(replica: Path, name: str) -> Path:
    """Returns the path of a file that another member has named."""
    if name.startswith("/") or ".." in name.split("/"):
        raise errors.InvalidArgument("the file is outside the copy of the audit trail")
    return replica / name


def _list_replicas(top: Path, known: set[int]) -> list[Any]:
    listed = []
    for node, replica in replicas(top).items():
        if node in known:
            continue
        files = [file for file in replica.rglob("*") if presence.is_file(file)]
        if files:
            listed.append([node, [[str(file.relative_to(replica)), file.stat().st_size] for file in files]])
    return listed


def _read(path: Path, offset: int) -> bytes:
    with path.open("rb") as file:
        file.seek(offset)
        return file.read(PIECE_BYTES)


def _append(path: Path, piece: bytes) -> None:
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True, parent_mode=0o700)
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600), "ab") as file:
        file.write(piece)
        file.flush()
        os.fsync(file)


def _discard(folder: Path) -> None:
    with suppress(FileNotFoundError):
        shutil.rmtree(folder)
