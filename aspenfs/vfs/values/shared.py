"""The shared state of a mount's open values: the ledger's tables, the kernel's sizes, a bound on memory.

Each reader keeps its own value, so a user who held many versions of a large key open could fill the memory.
"""

from collections.abc import Awaitable, Callable
from typing import Any, Final, Protocol

from aspenfs import errors
from aspenfs.limits import KIB, MIB
from aspenfs.seams import Clock
from aspenfs.state_machine.patience import NO_PATIENCE, Patience
from aspenfs.vfs.inodes import MountInodes
from aspenfs.vfs.records import ValueRecord
from aspenfs.vfs.values.failures import Failures
from aspenfs.vfs.values.host import ValueHost
from aspenfs.vfs.values.links import Links
from aspenfs.vfs.values.reader import Reader

USER_BYTES_MAX: Final = 256 * MIB  # this bounds the large values and drafts that one user has open
SMALL_BYTES: Final = 16 * KIB  # only the limit of open files bounds the values up to this size
_SIZES_MAX: Final = 1 << 16  # the next open of an inode whose size is forgotten only costs more
UNKNOWN_SIZE: Final = -1  # stands for a size that the kernel has chosen by itself
_CERTAIN_NS: Final = 10**9
_TIMER_DELAY_S: Final = 0.05


class OpenValue(Protocol):
    """What others know of an open file. `ValueHandle` implements and describes it."""

    uid: int
    is_key: bool
    writes: bool
    is_reused: bool
    may_begin: bool
    defers_invalidations: bool
    claim_ends_ns: int
    reader: Reader | None

    @property
    def draft_size(self) -> int | None: ...
    @property
    def size(self) -> int | None: ...
    def end_claim(self) -> None: ...
    async def store_quietly(self) -> None: ...


class KernelSizes:
    """The sizes that the kernel was last given. It discards a reply that an invalidation has overtaken, so a
    size is *certain* only when it has not changed for a while.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._first_certain_ns = 0
        # Maps an inode to its size, and the time at which that becomes certain, or 0 once it is. An entry
        # comes with `note`, and all go together at _SIZES_MAX.
        self._sizes: dict[int, tuple[int, int]] = {}

    def note(self, inode: int, size: int) -> bool:
        """Records a size, which may be UNKNOWN_SIZE. Returns whether it is certain."""
        known = self._sizes.get(inode)
        if known is None and len(self._sizes) >= _SIZES_MAX:
            self._sizes.clear()
        if known is None or known[0] != size:
            if self._first_certain_ns < 0:
                self._first_certain_ns = self._clock.monotonic_ns() + 2 * _CERTAIN_NS
            certain_ns = self._clock.monotonic_ns() + _CERTAIN_NS if known else self._first_certain_ns
            known = self._sizes[inode] = size, certain_ns
        if known[1] and known[1] < self._clock.monotonic_ns():
            known = self._sizes[inode] = size, 0
        return not known[1]

    def doubt_all(self) -> None:
        """Records a takeover, whose invalidations may overtake the first reply for an inode."""
        self._first_certain_ns = -1  # that time begins with the next reply

    def doubt(self, inode: int, size: int) -> None:
        """Records the size that the kernel should have, and may not have yet."""
        if inode not in self._sizes:
            self.note(inode, UNKNOWN_SIZE)
        self.note(inode, size)

    def is_certain(self, inode: int, size: int, now_ns: int) -> bool:
        known = self._sizes.get(inode)
        return known is not None and known[0] == size and known[1] < now_ns


class Shared:
    def __init__(self, inodes: MountInodes, host: ValueHost) -> None:
        self.inodes = inodes
        self.host = host
        self.failures = Failures(inodes.table, host.clock)
        self.sizes = KernelSizes(host.clock)
        self.links = Links(inodes)
        # Maps the handle of each open value to its state for a successor, until its release.
        self.records: dict[int, ValueRecord] = inodes.table("values.handles")
        # Maps a handle and a position to a part of a key's draft (`records.py`), until `KeyDraft` stores or
        # drops that draft.
        self.drafts: dict[tuple[int, int], Any] = inodes.table("values.drafts")
        # Maps a uid to its open files that have had a large value or draft. A file goes at its release.
        self.large: dict[int, set[OpenValue]] = {}
        # Maps an open file to its timer, from `start_timer` until that gets a task or is no longer needed.
        self.new_timers: dict[OpenValue, Callable[[], Awaitable[None]]] = {}
        self._is_starting = False
        self.patience = NO_PATIENCE

    def keep_drafts(self, patience: Patience) -> None:
        """Gives patience to all work on a draft, whichever task does it. A timeout would drop the draft."""
        self.patience = patience

    def start_timer(self, handle: OpenValue, timer: Callable[[], Awaitable[None]]) -> None:
        """Runs an open file's timer after a moment, unless it is removed from `new_timers` by then. Most
        files are closed sooner, and so need no task.
        """
        self.new_timers[handle] = timer
        if not self._is_starting:
            self._is_starting = True
            self.host.tasks.spawn(self._start_timers)

    async def _start_timers(self) -> None:
        tasks = self.host.tasks
        await tasks.wait(tasks.event(), _TIMER_DELAY_S)
        self._is_starting = False
        while self.new_timers:
            tasks.spawn(self.new_timers.popitem()[1])

    def process_of(self, thread: int) -> int:
        """Returns the process of a thread, or 0 if it is unknown."""
        process = self.host.callers.process(thread)
        return 0 if process is None else process.pid

    async def check_store(self) -> None:
        """Raises NoQuorum or NoSpace if this member could not store a value now."""
        if self.host.check_store is not None:
            await self.host.check_store()

    def reserve(self, handle: OpenValue, size: int) -> None:
        """Raises TooManyFiles if an open file would keep one large value too many for its user."""
        if size > SMALL_BYTES:
            large = self.large.setdefault(handle.uid, set())
            may_be_full = len(large) * MIB >= USER_BYTES_MAX  # a value has at most 1 MiB
            if may_be_full and _bytes_of(large) + size > USER_BYTES_MAX:
                raise errors.TooManyFiles(
                    f"a user cannot have more than {USER_BYTES_MAX // MIB} MiB of values open"
                )
            large.add(handle)


def _bytes_of(files: set[OpenValue]) -> int:
    """Returns the size of these files' values and drafts. A value that several readers share counts once."""
    value_sizes = {id(file.reader.content): file.reader.size for file in files if file.reader}
    return sum(value_sizes.values()) + sum(file.draft_size or 0 for file in files)
