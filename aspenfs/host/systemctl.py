"""Asks systemd about its units and jobs, by running systemctl(1). Every function blocks.

The names and files of aspenfs's own units are in `systemd.py`, which each command imports.
"""

import shlex
import subprocess
from collections.abc import Collection, Mapping
from typing import Final

_ANSWER_S: Final = 30.0


def _run(*arguments: str) -> subprocess.CompletedProcess[str]:
    """Raises OSError, also if systemd does not answer."""
    command = ["systemctl", *arguments]
    try:
        return subprocess.run(command, capture_output=True, text=True, timeout=_ANSWER_S, check=False)
    except subprocess.TimeoutExpired as error:
        raise TimeoutError(str(error)) from None


def is_booting() -> bool:
    """Whether the jobs of the boot are still running."""
    return _run("is-system-running").stdout.strip() in ("initializing", "starting")


def show(units: Collection[str], *names: str) -> list[Mapping[str, str]]:
    """Returns the properties with these `names` for each unit, in the order of `units`."""
    printed = _run("show", f"--property={','.join(names)}", "--", *units).stdout if units else ""
    blocks = filter(None, printed.split("\n\n"))
    return [dict(line.partition("=")[::2] for line in block.splitlines()) for block in blocks]


def value(unit: str, name: str) -> str:
    """Returns one property of a unit."""
    return _run("show", "--value", f"--property={name}", "--", unit).stdout.strip()


def related(unit: str, relation: str) -> set[str]:
    """Returns the units that a property such as `After` lists."""
    return set(shlex.split(value(unit, relation)))


def jobs(*kinds: str) -> set[str]:
    """Returns the units that have a queued or running job of one of these kinds, such as "start"."""
    rows = map(str.split, _run("list-jobs", "--full", "--no-legend").stdout.splitlines())
    return {row[1] for row in rows if row[2:3] and row[2] in kinds}


def start_out_of_order(unit: str) -> None:
    """Starts a unit at once, also if its job waits for those of other units. Raises OSError."""
    done = _run("start", "--no-block", "--job-mode=ignore-dependencies", unit)
    if done.returncode:
        raise OSError(done.stderr.strip())
