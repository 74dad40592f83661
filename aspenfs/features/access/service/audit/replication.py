"""Lets each unsealed voter copy the other members' audit trails, so that the records outlive their host.

    audit.progress   nil               ->   map {heads: each trail's newest hash, copied: node ids}
    audit.pull       [trail, Cursor]   ->   Piece
    audit.last_pull  node id           ->   whether this member lacks none of the records on that node

The holder pulls, so writing a record involves no other member. The files are described in
`replica_files.py`, and their bound in `replica_space.py`. `removed_members.py` passes replicas on.
"""

import logging
from collections import defaultdict
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import trio
from trio.to_thread import run_sync

from aspenfs import errors
from aspenfs.features.access.core.audit.chain import ChainLink
from aspenfs.features.access.core.audit.names import SECRETS, TRAILS
from aspenfs.features.access.service.audit import replica_files, replica_space
from aspenfs.features.access.service.audit.condenser import condense_in_child
from aspenfs.features.access.service.audit.directories import directory_of
from aspenfs.features.access.service.audit.member_requests import MemberRequests
from aspenfs.features.access.service.audit.removed_members import RemovedMembersReplicas
from aspenfs.features.access.service.audit.replica_files import PIECE_BYTES, Cursor, Piece, replica_of
from aspenfs.features.access.service.audit.trail import AuditTrail
from aspenfs.host.loop import recurring
from aspenfs.seams import PeerRequests

log = logging.getLogger(__name__)

PERIOD_S: Final = 10
LAST_PULL_S: Final = 3.0  # for which a removal waits
_PROGRESS: Final = "audit.progress"
_PULL: Final = "audit.pull"
_LAST_PULL: Final = "audit.last_pull"
_PROGRESS_S: Final = 3.0
_PULL_S: Final = 30.0  # a piece must also pass a slow link
_PULLS_MAX: Final = 64  # of one trail in one round
_KEEP_TRAIL: Final = "keep audit/ of its state directory"
_ROUNDS_UNNOTED: Final = 2  # a new member is copied in one round, and the others see that in the next


class TrailReplication:
    """Copies the other members' trails, and serves this member's own `trails` to them.

    `members` returns the names of all present members by node id, and `may_copy` whether this one is to pull.
    """

    def __init__(
        self,
        node: int,
        trails: Mapping[str, AuditTrail],
        peers: PeerRequests | None,
        members: Callable[[], Mapping[int, str]],
        may_copy: Callable[[], bool],
        bytes_max: int,
    ) -> None:
        self._node = node
        self._trails = trails
        self._top = Path(trails[SECRETS].place)
        self._members = members
        self._may_copy = may_copy
        self._bytes_max = bytes_max
        self._room_bytes = 0  # that may be stored before the next trim
        # The heads that each member had before its last pull; no entry unless that pull has reached the end.
        self._copied: dict[int, Mapping[str, bytes]] = {}
        # For how many rounds no holder has had all records of a member, until one has.
        self._uncopied_rounds: dict[int, int] = {}
        self._uncopied_names: list[str] = []
        self._failures: dict[int, str] = {}  # the last logged failure by member, until a pull succeeds
        # By member. The pull before a removal can meet that of a round.
        self._pulling: defaultdict[int, trio.Lock] = defaultdict(trio.Lock)
        handlers = {
            _PROGRESS: self._answer_progress,
            _PULL: self._answer_pull,
            _LAST_PULL: self._answer_last_pull,
        }
        self._requests = MemberRequests(node, peers, handlers)
        self._removed = RemovedMembersReplicas(node, self._top, peers, bytes_max, self._forget_room)

    def notes(self) -> list[str]:
        """Returns the lines of `aspen status` that name the members whose trails are not copied."""
        notes = [
            f"audit: this member has no copy of the trail of the removed node {node}; that needs room for "
            "audit_copies"
            for node in sorted(self._removed.missing)
        ]
        if self._uncopied_names:
            notes.append(
                f"audit: no current copy of the trail of {', '.join(self._uncopied_names)}; that needs "
                "another unsealed voter with room for audit_copies"
            )
        return notes

    def _reachable(self) -> set[int]:
        return (self._members().keys() & self._requests.connected()) - {self._node}

    # --- the source ---

    async def _answer_progress(self, sender: Any, body: Any) -> Mapping[str, Any]:
        heads = {name: trail.head.link.chain for name, trail in self._trails.items()}
        return {"heads": heads, "copied": list(self._copied)}

    async def _answer_pull(self, sender: Any, body: Any) -> list[Any]:
        trail, cursor = body
        if trail not in TRAILS:
            raise errors.InvalidArgument(f"unknown audit trail; expected one of {', '.join(TRAILS)}")
        try:
            piece = await run_sync(replica_files.read_piece, directory_of(self._top, trail), Cursor(*cursor))
            return list(piece)
        except OSError as error:
            raise errors.Unavailable(f"the member's audit trail cannot be read: {error.strerror}") from None

    # --- the holder ---

    async def run(self) -> None:
        async def attempt() -> None:
            with suppress(errors.Corrupt, errors.Diverged):  # the status reports these
                await self.copy_all()

        # The first round may take hours on a slow link. A failed pull is a note, and does not raise.
        await recurring.AUDIT_COPIES.repeat_unbounded(PERIOD_S, attempt)

    async def copy_all(self) -> None:
        """Runs one round: it frees space, pulls what is new, and finds the members that nobody copies."""
        with suppress(OSError):  # a pull meets the same error, and logs it
            await self._has_room()
        others = self._reachable()
        answers = await self._requests.ask_each(others, _PROGRESS, None, _PROGRESS_S)
        if self._may_copy():
            for node, answer in answers.items():
                await self._copy_member(node, answer["heads"])
            await self._removed.fetch_missing(answers, self._members())
        else:
            self._copied.clear()
        self._note_uncopied(others, answers)

    def _note_uncopied(self, others: set[int], answers: Mapping[int, Any]) -> None:
        """Counts a round for each member that nobody has copied. `answers` are those to `audit.progress`."""
        copied = set(self._copied).union(*(answer["copied"] for answer in answers.values()))
        uncopied = ({self._node, *others} - copied) if others else ()  # a lone member has nobody to copy it
        self._uncopied_rounds = {node: self._uncopied_rounds.get(node, 0) + 1 for node in uncopied}
        late = {node for node, rounds in self._uncopied_rounds.items() if rounds > _ROUNDS_UNNOTED}
        self._uncopied_names = sorted(name for node, name in self._members().items() if node in late)

    async def _copy_member(self, node: int, heads: Mapping[str, bytes]) -> None:
        """Pulls each trail of a member whose newest hash, in `heads`, has changed since the last pull."""
        replica = replica_of(self._top, node)
        is_current = True
        try:
            known = self._copied.get(node, {}) if replica.exists() else {}
            for trail in (name for name in TRAILS if heads[name] != known.get(name)):
                is_current &= await self._pull(node, trail)
                directory = directory_of(replica, trail)
                if await run_sync(replica_files.retire_old_files, directory):
                    await condense_in_child(directory, ChainLink(), self._bytes_max)
            self._failures.pop(node, None)
        except (OSError, errors.AspenError) as error:
            is_current = False
            if self._failures.get(node) != str(error):
                log.info("audit: the trail of node %d will be copied later: %s", node, error)
            self._failures[node] = str(error)
        if is_current:
            self._copied[node] = heads
        else:
            self._copied.pop(node, None)

    async def _pull(self, node: int, trail: str) -> bool:
        """Copies new pieces of a member's trail, and returns whether it has reached the trail's end.

        Raises OSError, NoSpace or the source's error.
        """
        replica = replica_of(self._top, node)
        for _ in range(_PULLS_MAX):
            async with self._pulling[node]:
                if not await self._has_room():
                    raise errors.NoSpace(
                        "the disk is full, or the size limit of the option audit_copies is reached"
                    )
                cursor = await run_sync(replica_files.resume, directory_of(replica, trail))
                answer = await self._requests.ask(node, _PULL, [trail, [*cursor]], _PULL_S)
                piece = Piece(*answer[: len(Piece._fields)])  # a later release may send more fields
                self._room_bytes -= len(piece.lines)
                await run_sync(replica_files.store_piece, replica, trail, cursor, piece)
            if piece.is_last:
                return True
        return False

    async def _has_room(self) -> bool:
        """Trims the replicas if that is due, and returns whether another piece fits. Raises OSError."""
        if min(self._room_bytes, replica_space.spare_bytes(self._top)) < PIECE_BYTES:
            reachable = self._reachable()
            self._room_bytes = await run_sync(replica_space.make_room, self._top, self._bytes_max, reachable)
            self._copied = {node: {} for node in self._copied}  # an idle member's files may be gone too
        return self._room_bytes >= PIECE_BYTES

    def _forget_room(self) -> None:
        self._room_bytes = 0  # so the next round counts and trims

    # --- removals ---

    async def before_removal(self, node: int) -> list[str]:
        """Has all holders pull a member once more, for LAST_PULL_S at most. Returns the user's warnings."""
        name = self._members().get(node)
        if node != self._node and node not in self._reachable():
            return [f"{name} does not answer, so its last audit records may not be copied: {_KEEP_TRAIL}"]
        holders = {self._node, *self._reachable()} - {node}
        answers = await self._requests.ask_each(holders, _LAST_PULL, node, LAST_PULL_S)
        if any(answers.values()):
            return []
        return [f"no other member has all audit records of {name}: {_KEEP_TRAIL}"]

    async def _answer_last_pull(self, sender: Any, node: Any) -> bool:
        replica = replica_of(self._top, node)
        with trio.move_on_after(LAST_PULL_S), suppress(OSError):
            if self._may_copy() and all([await self._pull(node, trail) for trail in TRAILS]):
                await run_sync(replica_files.mark_final, replica)
                has_its_replicas = await self._removed.fetch_missing([node], self._members())
                return has_its_replicas and await run_sync(replica_files.is_unbroken, replica)
        return False
