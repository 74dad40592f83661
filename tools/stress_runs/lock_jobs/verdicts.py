"""Judges what has become of a job of `tools/stress lost-locks`."""

from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

from tools.stress_runs.lock_jobs.jobs import RIVALS_LINE, Change, Job, Phase


class Outcome(NamedTuple):
    exit_code: int
    stored: list[str]  # the lines of its output, as another host reads them
    kept: list[str]  # the lines of the kept files with its path that the warning has listed
    was_daemon_killed: bool


def faults(job: Job, outcome: Outcome) -> Iterator[str]:
    """Yields each promise that the outcome breaks."""
    stored = outcome.stored
    if outcome.was_daemon_killed:  # a job that goes on after a lost write leaves a hole in its place
        stored = [line.lstrip("\0") for line in stored]
    if doubled := [line for line, times in Counter(stored).items() if times > 1]:
        yield f"doubled: {doubled}"
    if foreign := set(stored) - {*job.lines, RIVALS_LINE}:
        yield f"lines that nobody wrote: {sorted(foreign)}"
    if job.is_contested:
        yield from _passed_lock(job, stored)
    has_written_all = outcome.exit_code == 0 or job.ignores_errors
    if has_written_all and (lost := set(job.lines) - {*stored, *outcome.kept}):
        yield f"written, but neither in place nor kept and listed: {sorted(lost)}"
    if not (job.is_contested or outcome.was_daemon_killed):
        if outcome.exit_code or stored != job.lines:
            yield "it has lost no lock, but has failed or its output is not in place"
        if outcome.kept:
            yield "it has lost no lock, but the warning lists its output"


def _passed_lock(job: Job, stored: list[str]) -> Iterator[str]:
    if stored[-1:] != [RIVALS_LINE]:
        yield "passed a lost lock: the rival's line is not the last one"
    late_lines = {
        line
        for line, phase in zip(job.lines, job.line_phases, strict=True)
        if phase is not Phase.CONNECTED or job.change is Change.RENAME
    }
    if passed := late_lines.intersection(stored):
        yield f"passed a lost lock: {sorted(passed)}"
