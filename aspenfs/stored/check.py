"""What a feature gives to `aspen check`: the chunks that its rows name, and the problems that it finds."""

from collections.abc import Callable, Iterable
from typing import NamedTuple

from aspenfs.state_machine.types import Operation, Record

ChunksOf = Callable[[bytes, Record], Iterable[bytes]]  # the digests that a row names


class Problem(NamedTuple):
    """One inconsistency. `where` is a path or the name of a row. `mend` holds the operations that repair it,
    or None if data is lost or a repair would have to guess.
    """

    where: str
    text: str
    mend: list[Operation] | None
