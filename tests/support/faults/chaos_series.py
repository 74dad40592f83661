"""Clients of a chaos run that hold delegations and lose them, and the check of what a host may lose.

A `Builder` fills directories that its node made. Each step writes a numbered file, then appends a line to a
journal that stays open. A loss fails the next write to the journal, which ends the series. A series without
an error ends with fsync, so a silent loss shows. Of the completed steps there must be:

- in both modes, all before the last fsync, and a prefix of the journal;
- with `wsync`, every file, because it was closed;
- with `nowsync`, a prefix of files and lines together.

A `Visitor` changes the other nodes' directories, which recalls their delegations, or revokes them in a fault.
"""

import os
import time
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tests.support.faults.chaos_clients import Damage, Gate, Job, Workload
from tests.support.faults.chaos_files import content
from tests.support.waiting import pause

STEPS: Final = 40  # of a series
_VISITS_APART_S: Final = 5.0  # at most; a node takes no delegation for 2 s after another's change


@dataclass
class Series:
    """Each step is two changes: its file, then its line."""

    path: Path
    is_nowsync: bool
    steps: int = 0  # that returned without an error
    durable: int = 0  # changes before the last fsync

    def data(self, step: int) -> bytes:
        return content(f"{self.path.name}-{step}", 40_000 if step % 10 == 9 else 200)

    def line(self, step: int) -> bytes:
        return b"%04d\n" % step

    def begin(self) -> int:
        """Makes the directory; the descriptor of the journal."""
        self.path.mkdir()
        return os.open(self.path / "journal", os.O_WRONLY | os.O_CREAT | os.O_APPEND)

    def extend(self, journal: int) -> None:
        (self.path / str(self.steps)).write_bytes(self.data(self.steps))
        os.write(journal, self.line(self.steps))
        self.steps += 1

    def sync(self, journal: int) -> None:
        os.fsync(journal)
        self.durable = 2 * self.steps

    def check(self) -> int:
        """The number of changes that were kept. Damage if a promise is broken."""
        lines, present = _read(self.path / "journal").splitlines(keepends=True), []
        if lines != [self.line(step) for step in range(len(lines))]:
            raise Damage(f"{self}: the journal is {lines}")
        for step in range(self.steps):
            data = _read(self.path / str(step))
            if not self.data(step).startswith(data):
                raise Damage(f"{self}: file {step} has bytes that nobody wrote")
            present += [data == self.data(step), step < len(lines)]
        if not (self.is_nowsync or all(present[::2])):
            raise Damage(f"{self}: closed files are lost: {present}")
        if self.is_nowsync and present != sorted(present, reverse=True):
            raise Damage(f"{self}: the loss is not a suffix: {present}")
        if not all(present[: self.durable]):
            raise Damage(f"{self}: durable changes are lost: {present}")
        return sum(present)


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return b""


class Builder(Workload):
    name = "series"

    def __init__(self, job: Job, number: int, gate: Gate) -> None:
        super().__init__(job, number, gate)
        self.counts: Counter[str] = Counter()
        self._home = Path(job.mountpoint, f"files/chaos/own{job.number}")
        self._series: list[Series] = []
        self._journal: int | None = None

    def step(self) -> None:
        try:
            if self._journal is None:
                self._begin()
            else:
                self._extend(self._series[-1], self._journal)
        except OSError as error:
            if self._journal is not None:
                self.counts[f"series ended by {error.strerror}"] += 1
            self._end()
        pause(0.01)

    def _begin(self) -> None:
        series = Series(self._home / self.token(), self.job.is_nowsync)
        self._home.mkdir(exist_ok=True)
        self._journal = series.begin()
        self._series.append(series)

    def _extend(self, series: Series, journal: int) -> None:
        series.extend(journal)
        if series.steps == STEPS or self.rng.random() < 0.05:
            series.sync(journal)
        if series.steps == STEPS:
            self._end()

    def _end(self) -> None:
        journal, self._journal = self._journal, None
        if journal is not None:
            with suppress(OSError):
                os.close(journal)

    def read_all(self, epochs: int) -> None:
        self._end()
        for series in self._series:
            kept = series.check()
            self.counts.update({"changes kept": kept, "changes lost": 2 * series.steps - kept})

    @property
    def changes_synced(self) -> int:
        return sum(series.durable for series in self._series)


class Visitor(Workload):
    name = "visits"
    _due = 0.0

    def step(self) -> None:
        if time.monotonic() < self._due:
            return
        self._due = time.monotonic() + self.rng.uniform(0, _VISITS_APART_S)
        with suppress(OSError):
            homes = Path(self.job.mountpoint, "files/chaos").glob(f"own[!{self.job.number}]")
            if newest := [max(home.iterdir(), default=home) for home in homes]:
                (self.rng.choice(newest) / f"guest-{self.token()}").mkdir()

    def read_all(self, epochs: int) -> None:
        """The builders' checks cover what visits cause."""
