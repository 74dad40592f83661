"""Takes the files that leave an audit trail, and has them condensed in the background (`condensed.py`).

A child process does the work, since a thread would compete with the mount for the interpreter. The trail
never waits for it: if it fails or falls behind, the oldest waiting files are deleted.
"""

import logging
from pathlib import Path
from typing import Final

import trio

from aspenfs import errors
from aspenfs.features.access.core.audit.chain import ChainLink
from aspenfs.features.access.core.audit.records import TrailHead, TrailHeads
from aspenfs.features.access.service.audit import condensed
from aspenfs.features.access.service.audit.condensed import WAITING, numbered
from aspenfs.host.loop import recurring
from aspenfs.host.processes import python_child
from aspenfs.limits import AUDIT_FILE_BYTES

log = logging.getLogger(__name__)

WAITING_MAX: Final = 8  # files; a reader in a loop fills them in two minutes
RETRY_S: Final = 30.0
FREE_BYTES_MIN: Final = 4 * AUDIT_FILE_BYTES  # of the disk, which stay for the trails' next files


class Condenser:
    """Condenses one trail into at most `bytes_max`. `heads` keeps the extent of the result in the cluster."""

    def __init__(self, directory: Path, heads: TrailHeads, bytes_max: int) -> None:
        self._directory = directory
        self._heads = heads
        self._bytes_max = bytes_max
        self._head: TrailHead | None = None  # after this daemon's last run
        self._taken = trio.Event()

    @property
    def head(self) -> TrailHead | None:
        """The newest link, and the number in the oldest file's name; None before the first file."""
        return self._head or self._heads.read()

    def take(self, file: Path) -> None:
        """Removes a file from the trail. Raises OSError only if it cannot even be deleted."""
        try:
            file.rename(file.with_suffix(WAITING))
        except OSError as error:
            log.warning("audit: %s is being deleted without being condensed: %s", file, error.strerror)
            file.unlink()
        self.drop_waiting(kept=WAITING_MAX)
        self._taken.set()

    def drop_waiting(self, *, kept: int = 0) -> bool:
        """Deletes all waiting files but the newest `kept`. Returns whether there were any."""
        newest_first = numbered(self._directory, WAITING)[::-1]
        dropped = newest_first[kept:]
        for file in dropped:
            log.info("audit: %s is being deleted without being condensed", file)
            file.unlink(missing_ok=True)
        return bool(dropped)

    async def run(self) -> None:
        while True:
            self._taken = trio.Event()
            try:
                await self.condense()
            except (OSError, errors.AspenError) as error:
                recurring.AUDIT_CONDENSING.failed(error)
                await trio.sleep(RETRY_S)
            else:
                recurring.AUDIT_CONDENSING.succeeded()
                await self._taken.wait()

    async def condense(self) -> None:
        """Condenses the waiting files, and tells the cluster. Raises OSError, or an error of the store."""
        if numbered(self._directory, WAITING):
            known = self.head.link if self.head else ChainLink()
            self._head = await condense_in_child(self._directory, known, self._bytes_max)
        if self._head is not None and self._heads.is_kept() and self._head != self._heads.read():
            await self._heads.write(self._head)


async def condense_in_child(directory: Path, known: ChainLink, bytes_max: int) -> TrailHead:
    """Runs `condensed.condense_waiting` in a child process. Raises OSError."""
    arguments = (
        directory.absolute(),  # noqa: ASYNC240 – it reads no file
        known.record,
        known.chain.hex(),
        bytes_max,
        FREE_BYTES_MIN,
    )
    options = python_child.prepare_bare(condensed.__name__, *arguments)
    child = await trio.run_process(
        options.pop("args"), capture_stdout=True, capture_stderr=True, check=False, **options
    )
    if child.returncode:
        cause = child.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        raise OSError(f"old records in {directory} cannot be condensed: {cause or 'its process was killed'}")
    record, chain, first = child.stdout.decode().split()
    return TrailHead(ChainLink(int(record), bytes.fromhex(chain)), int(first))
