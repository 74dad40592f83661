"""Measures what a step of a rollback takes of a quota, and what it gives back.

A step completes its copies before it drops the live files, so for a while it needs room for both.
"""

import os
import time
from collections import Counter
from collections.abc import Iterable
from typing import Final, NamedTuple

from aspenfs.features.files.cli.undo.comparison import Difference, Pair
from aspenfs.features.files.cli.undo.plan import Step
from aspenfs.features.files.cli.undo.trees import Stat, Tree, is_directory, is_file

_RETURN_S: Final = 5.0  # a cluster deletes a removed file within a second or two, unless it is open
_POLL_S: Final = 0.1


class Amount(NamedTuple):
    bytes: int
    inodes: int

    @classmethod
    def of(cls, infos: Iterable[Stat]) -> Amount:
        inodes = {info.st_ino: info for info in infos}.values()
        sizes = (min(info.st_size, info.st_blocks * 512) for info in inodes if is_file(info))
        return cls(sum(sizes), len(inodes))


def copied(step: Step) -> Amount:
    pairs = (pair for pair in step.pairs if pair.difference is not Difference.NONE or is_directory(pair.old))
    return Amount.of(pair.old for pair in pairs if pair.old)


def replaced_files(step: Step) -> list[Pair]:
    return [pair for pair in step.pairs if pair.difference is not Difference.NONE and is_file(pair.live)]


def growth(step: Step) -> Amount:
    """Returns how much more the step's result takes than the live files. It may be negative."""
    lives = [pair.live for pair in replaced_files(step) if pair.live]
    names = Counter(live.st_ino for live in lives)
    freed = Amount.of(live for live in lives if live.st_nlink == names[live.st_ino])
    copies = copied(step)
    return Amount(copies.bytes - freed.bytes, copies.inodes - freed.inodes)


def has_room(live: Tree, step: Step, amount: Amount) -> bool:
    with live.directory(step.path[:-1]) as parent:
        usage = os.statvfs(parent)
    return amount.bytes <= usage.f_bavail * usage.f_frsize and amount.inodes <= usage.f_ffree


def wait_for_room(live: Tree, step: Step, amount: Amount, removed_s: float) -> bool:
    """Returns `has_room`, once the files that were removed up to the monotonic time `removed_s` are gone."""
    while not has_room(live, step, amount):
        if time.monotonic() > removed_s + _RETURN_S:
            return False
        time.sleep(_POLL_S)
    return True
