"""Writes the audit trail to `audit/` in the state directory, which may be on a separate disk.

    audit/0000000000000001.jsonl     the name is the number of the file's first record
    audit/activity/, audit/admin/    the trails of `features/access/core/audit/acts.py`, which block nothing

A record is in the page cache before its access is answered, and on disk within 250 ms. All blocks of a file
are allocated when it is created. So a full disk is detected between two files, before any access that could
not be recorded. Reading and writing secrets then fails; the rest of the node keeps working.

The content of a record is defined in `features/access/core/audit/records.py`, and the hash chain in
`features/access/core/audit/chain.py`. The oldest files go to `condenser.py`.
"""

import ctypes
import errno
import logging
import os
from contextlib import suppress
from json.encoder import encode_basestring_ascii as quoted
from pathlib import Path
from typing import Final

import trio

from aspenfs import errors
from aspenfs.features.access.core.audit.chain import ChainLink, read_link
from aspenfs.features.access.core.audit.names import OK, SECRETS, TRAILS
from aspenfs.features.access.core.audit.records import AuditRecord, HashedPath, TrailHead, TrailHeads
from aspenfs.features.access.core.fields import show_time
from aspenfs.features.access.service.audit.condenser import Condenser
from aspenfs.features.access.service.audit.directories import files
from aspenfs.host.loop import recurring
from aspenfs.host.processes.callers import CALLERS
from aspenfs.limits import AUDIT_FILE_BYTES, AUDIT_FILES_MAX, KIB
from aspenfs.monitoring import conditions
from aspenfs.monitoring.act_ids import ACT_IDS, ActIds
from aspenfs.monitoring.problem import ClusterProblem
from aspenfs.monitoring.public_act_ids import public_id
from aspenfs.seams import Clock
from aspenfs.state_machine.store import Store

log = logging.getLogger(__name__)

ACT_FILE_BYTES: Final = 1024 * KIB  # small, since every node allocates one
ACT_FILES_MAX: Final = 256
SYNC_S: Final = 0.2  # from a record to its sync
HEAD_S: Final = 60  # between two publications of the trail's head
_LAST_BYTES: Final = 256 * KIB  # kept free in each file, for accesses that have begun; far more than a line
_BATCHES_MAX: Final = 50  # that wait for a slow audit device: 10 s of records
_KEEP_SIZE: Final = 1  # fallocate(2): blocks for what comes, and the file ends where its bytes do
_FULL: Final = (errno.ENOSPC, errno.EDQUOT)
# The results of failures that can have had an effect. A batch has an error status if one item has failed.
_MAYBE_DONE: Final = (errors.OutcomeUnknown.__name__, trio.Cancelled.__name__, "status ")


def published_links(store: Store, node: int) -> dict[str, ChainLink]:
    """Returns for each trail of a present or removed member the newest link that the cluster has."""
    links = dict.fromkeys(TRAILS, ChainLink())
    with suppress(errors.Corrupt, errors.Diverged):  # the files can be read without the state
        for trail in TRAILS:
            if head := TrailHeads(store, "" if trail == SECRETS else trail).read(node):
                links[trail] = head.link
    return links


class AuditTrail:
    """The `Audit` that appends to this node's audit files. No file is created before the first record."""

    def __init__(
        self,
        directory: Path,
        clock: Clock,
        heads: TrailHeads,
        *,
        file_bytes: int = AUDIT_FILE_BYTES,
        files_max: int = AUDIT_FILES_MAX,
        name: str = SECRETS,
    ) -> None:
        self._name = name
        self._loss = ""  # why the last offered record could not be written
        self._label = "" if name == SECRETS else f',"trail":"{name}"'  # a field of each record
        self._encrypted: set[int] = set()  # the `hash` of each HMAC whose path the current file has
        self._directory = directory
        self._clock = clock
        self._heads = heads
        self._file_bytes = file_bytes
        self._files_max = files_max
        self.condenser = Condenser(directory, heads.of_condensed(), file_bytes * files_max)
        self._file = -1  # the descriptor of the current file, once there is one
        self._size = 0
        self._replaced: list[int] = []  # files that are full, and not on disk yet
        self._failed = ""  # why the current file gets no more records
        self._link = ChainLink()  # of the newest record
        self._first = 1  # the number of the oldest record in the files
        self.synced = self._published = TrailHead(ChainLink(), 1)
        self._written = trio.Event()
        # For `copies.py`: the records since the last sync, those of earlier syncs, and its failures.
        self._uncopied: list[bytes] = []
        self._to_copy, self.batches = trio.open_memory_channel[bytes](_BATCHES_MAX)
        self.copy_problems: dict[str, ClusterProblem] = {}
        self._second = -1  # the second that `_format` has formatted last, as `_second_text`
        self._second_text = ""
        self._rate_limit = _RateLimit()
        self._left_out = 0  # records dropped since the last written one; the next one has their number

    @property
    def directory(self) -> Path:
        return self._directory

    @property
    def place(self) -> str:
        return str(self._directory)

    @property
    def head(self) -> TrailHead:
        return TrailHead(self._link, self._first)

    def known(self) -> TrailHead | None:
        """Returns the head of this trail that was last published to the replicated state, or None."""
        return self._heads.read()

    # --- `Audit` ---

    def check_room(self) -> None:
        if self._size > self._file_bytes - _LAST_BYTES or self._file < 0 or self._failed:
            try:
                if self._file < 0 and not self._failed:
                    self._resume()
                else:
                    self._begin_file()
            except OSError as error:
                # Files that wait to be condensed must not take the room of new records.
                if error.errno not in _FULL or not self.condenser.drop_waiting():
                    raise self._refusal(error) from None
                self.check_room()

    def write(self, access: AuditRecord) -> None:
        if _is_limited(access) and not self._rate_limit.take(self._clock.monotonic_ns()):
            self._left_out += 1
            return
        path = access.path
        encrypted = ""
        if isinstance(path, HashedPath) and hash(path) not in self._encrypted:
            encrypted = f',"encrypted_path":"{path.encrypted()}"'
        line, link = self._link.add(self._fields(access, encrypted))
        try:
            if os.write(self._file, line) < len(line):
                raise OSError(errno.ENOSPC, "only part of the data could be written")
        except OSError as error:
            self._failed = error.strerror or "failed"
            os.ftruncate(self._file, self._size)
            raise self._refusal(error) from None
        self._link = link
        self._size += len(line)
        self._left_out = 0
        self._encrypted.add(hash(path))
        self._uncopied.append(line)
        self._written.set()

    def offer(self, access: AuditRecord) -> None:
        try:
            self.check_room()
            self.write(access)
            self._loss = ""
        except (errors.AspenError, OSError) as error:
            self._left_out += 1
            self._loss = str(error)

    def losses(self) -> list[ClusterProblem]:
        """Returns a warning for `aspen status` if the last offered record could not be written."""
        advice = "fix the cause; the next record counts the missing ones as `left_out`"
        return [conditions.AUDIT_RECORDS_LOST(self._loss, advice)] if self._loss else []

    def _refusal(self, error: OSError) -> errors.AspenError:
        effect = "no secret is read or written" if self._name == SECRETS else "records are left out"
        message = f"the audit trail in {self._directory} cannot be written, so {effect}"
        if error.errno in _FULL:
            return errors.NoSpace(f"{message}: its disk is full")
        return errors.Unavailable(f"{message}: {error.strerror}")

    def _fields(self, access: AuditRecord, encrypted: str) -> str:
        """Returns a record's fields as JSON without braces. Optional fields are left out if empty."""
        operation, path, result, version, revision, uid, gid, pid, token, remote, client = access[:11]
        command = quoted(CALLERS.command_name(pid)) if pid else '""'
        text = (
            f'"time":"{self._time()}","uid":{_number(uid)},"gid":{_number(gid)},"pid":{_number(pid or None)},'
            f'"command":{command},"token":{quoted(token)},"remote":{quoted(remote)},'
            f'"operation":"{operation}","path":{quoted(path)}{encrypted},"version":{version or "null"},'
            f'"result":"{result}","revision":{revision}'
        )
        if client:
            text += f',"client":{quoted(client)}'
        if access.owner_id:
            text += f',"owner_id":{quoted(access.owner_id)}'
        if access.reason:
            text += f',"reason":{quoted(access.reason)}'
        if access.entity:
            text += f',"entity":{quoted(access.entity)},"entity_id":{quoted(access.entity_id)}'
        if access.holder:
            text += f',"holder":{quoted(access.holder)}'
        text += self._label + _login_field(pid)
        if access.act:
            text += f',"act":{quoted(access.act)}'
        ids = ActIds(access.sign_in_id, access.sign_in_id) if access.sign_in_id else ACT_IDS.get()
        if ids.act:
            text += f',"act_id":"{public_id(ids.act)}"'
        if ids.call:
            text += f',"call_id":"{public_id(ids.call)}"'
        if access.details:
            text += f',"details":{access.details}'
        if access.repeats:
            text += f',"count":{access.repeats},"first_time":"{self._format(access.first_ns)}"'
        if self._left_out:
            text += f',"left_out":{self._left_out}'
        return text

    def _time(self) -> str:
        return self._format(self._clock.time_ns())

    def _format(self, time_ns: int) -> str:
        second, rest = divmod(time_ns, 1_000_000_000)
        if second != self._second:
            self._second_text = show_time(second * 1_000_000_000)[:-1]  # without the Z
            self._second = second
        return f"{self._second_text}.{rest // 1000:06d}Z"

    # --- files ---

    def _resume(self) -> None:
        """Continues the last file of the previous run after its last whole record.

        If that record is unreadable, or older than the published one, it starts a new file instead.
        """
        self._directory.parent.mkdir(mode=0o700, exist_ok=True)
        self._directory.mkdir(mode=0o700, exist_ok=True)
        existing = files(self._directory)
        published = self.known()
        self._link = published.link if published is not None else ChainLink()
        if existing:
            self._first = int(existing[0].stem)
            descriptor = os.open(existing[-1], os.O_RDWR | os.O_APPEND | os.O_CLOEXEC)
            size = os.fstat(descriptor).st_size
            start = max(0, size - _LAST_BYTES)
            tail = os.pread(descriptor, _LAST_BYTES, start)
            last_line_end = tail.rfind(b"\n") + 1
            last_line_start = tail.rfind(b"\n", 0, max(last_line_end - 1, 0)) + 1
            link = read_link(tail[last_line_start:last_line_end])
            if link is not None and link.record >= self._link.record:
                os.ftruncate(descriptor, start + last_line_end)  # drops a line that a loss of power has cut
                self._file = descriptor
                self._size = start + last_line_end
                self._link = link
                self._written.set()  # the previous daemon may not have synced or published its last records
                return
            os.close(descriptor)
            # Numbers are never used twice, whatever has become of that file.
            lines = existing[-1].read_bytes().count(b"\n")
            self._link = self._link._replace(record=max(self._link.record, int(existing[-1].stem) + lines))
        if self._link.record:
            log.warning("audit: the end of the trail is missing or damaged: run `aspen audit verify`")
        self._begin_file()

    def _begin_file(self) -> None:
        """Starts a new file, and retires the oldest ones beyond the limit.

        Raises OSError, changing nothing, if there is no room.
        """
        line, link = self._link.begin_file(self._time(), self._label)
        path = self._directory / f"{link.record:016d}.jsonl"
        descriptor = os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        try:
            _allocate(descriptor, self._file_bytes)
            if os.write(descriptor, line) < len(line):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        except OSError:
            os.close(descriptor)
            path.unlink()
            raise
        if self._file >= 0:
            self._replaced.append(self._file)
        self._file = descriptor
        self._size = len(line)
        self._link = link
        self._failed = ""
        self._encrypted.clear()
        self._uncopied.append(line)
        existing = files(self._directory)
        kept_count = self._files_max
        must_yield_room = self._name != SECRETS and self._free_bytes() < 3 * AUDIT_FILE_BYTES
        if must_yield_room:
            # The rest of the disk is for the trail of secrets.
            kept_count = min(kept_count, max(2, len(existing) - 1))
        for old in existing[:-kept_count]:
            self.condenser.take(old)
        if must_yield_room:
            self.condenser.drop_waiting()
        self._first = int(files(self._directory)[0].stem)
        self._written.set()

    def _free_bytes(self) -> int:
        disk = os.statvfs(self._directory)
        return disk.f_bavail * disk.f_frsize

    # --- background tasks ---

    async def run(self) -> None:
        if files(self._directory):  # detects a trail that was truncated while the daemon was down
            try:
                self.check_room()
            except errors.AspenError as error:
                log.warning("%s", error)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_synced)
            nursery.start_soon(self.condenser.run)
            while True:
                await trio.sleep(HEAD_S)
                await self.publish()

    async def publish(self) -> None:
        """Writes the newest synced link to the replicated state, if it has advanced."""
        if self.synced != self._published:
            head = self.synced
            try:
                if self._heads.is_kept():
                    await self._heads.write(head)
                    self._published = head
                recurring.AUDIT_HEADS.succeeded()
            except errors.AspenError as error:
                recurring.AUDIT_HEADS.failed(error)
                log.warning("audit: the trail's position will be reported to the cluster later: %s", error)

    async def _keep_synced(self) -> None:
        """Syncs the files shortly after each write, in a thread so that the event loop does not block."""
        while True:
            await self._written.wait()
            await trio.sleep(SYNC_S)
            self._written = trio.Event()
            with suppress(trio.WouldBlock):  # the copier then takes these records from the files
                self._to_copy.send_nowait(b"".join(self._uncopied))
            self._uncopied.clear()
            head = self.head
            replaced = list(self._replaced)
            try:
                await trio.to_thread.run_sync(self._sync, [*replaced, self._file])
            except OSError as error:
                log.error("audit: records may be lost: %s", error.strerror)
                self._failed = error.strerror or "failed"
            else:
                self.synced = head
            for descriptor in replaced:
                self._replaced.remove(descriptor)
                os.close(descriptor)

    def _sync(self, descriptors: list[int]) -> None:
        for descriptor in descriptors:
            os.fdatasync(descriptor)
        if not os.fstat(descriptors[-1]).st_nlink:
            raise OSError(errno.ENOENT, "the audit file was removed or replaced; starting a new one")
        may_have_new_file = len(descriptors) > 1 or self.synced.link.record == 0
        if may_have_new_file:
            directory = os.open(self._directory, os.O_RDONLY | os.O_CLOEXEC)
            try:
                os.fsync(directory)
            finally:
                os.close(directory)

    def problem(self) -> ClusterProblem | None:
        """Returns a problem for `aspen status` if the audit disk is nearly full or a write has failed."""
        if self._file < 0 and not self._failed:
            return None
        if self._free_bytes() >= 2 * self._file_bytes and not self._failed:
            return None
        room_bytes = 0 if self._failed else max(0, self._file_bytes - _LAST_BYTES - self._size)
        after = f"after {room_bytes >> 10} more KiB of records, " if room_bytes else ""
        return conditions.AUDIT_DISK_FULL(
            f"the disk of the audit trail {self._directory} is {'nearly ' if room_bytes else ''}full",
            f"free some space there: {after}reading and writing secrets fails with ENOSPC until there is "
            "space; nothing else is affected",
        )


def _is_limited(access: AuditRecord) -> bool:
    """Whether the rate limit applies to a record: its request has had no effect, or needed no credential."""
    had_no_effect = access.result != OK and not access.result.startswith(_MAYBE_DONE)
    if had_no_effect:
        return True
    names_caller = access.uid is not None or access.token or access.entity or access.holder or access.client
    if names_caller:
        return False
    # Without an act, only a request with a proof has details: an unwrap, a renewal, or the last key share.
    return bool(access.act) or not access.details


class _RateLimit:
    """A token bucket for the records of failed or anonymous requests.

    Without it, anybody could flood the trail until the important records are rotated away.
    """

    _MOST: Final = 1_000  # the burst size
    _A_SECOND: Final = 10  # the sustained rate

    def __init__(self) -> None:
        self._left = float(self._MOST)
        self._at_ns = 0

    def take(self, now_ns: int) -> bool:
        earned = (now_ns - self._at_ns) * self._A_SECOND / 1e9
        self._left = min(self._MOST, self._left + earned)
        self._at_ns = now_ns
        if self._left < 1:
            return False
        self._left -= 1
        return True


def _login_field(pid: int | None) -> str:
    """Returns the field with the user who has logged in; "" if unknown."""
    uid = CALLERS.login_uid(pid or 0)
    return "" if uid is None else f',"login_uid":{uid}'


def _number(value: int | None) -> str:
    return "null" if value is None else str(value)


def _allocate(descriptor: int, size: int) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    libc.fallocate.argtypes = ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64
    if libc.fallocate(descriptor, _KEEP_SIZE, 0, size) and (code := ctypes.get_errno()) != errno.EOPNOTSUPP:
        raise OSError(code, os.strerror(code))
