"""The lists that `aspen identity exposed` prints. They hold names and reasons, and never a value."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field

from aspenfs import errors
from aspenfs.console.output import Failure


@dataclass(frozen=True, slots=True)
class Exposed:
    path: str
    why: str
    fields: Sequence[str] = ()  # none: all that is at `path`


@dataclass(slots=True)
class Findings:
    """Its fields are those of the JSON output. `failed` has the reasons why the lists are incomplete."""

    name: str
    current: list[Exposed] = field(default_factory=list)
    unknown: list[Exposed] = field(default_factory=list)
    credentials: list[Exposed] = field(default_factory=list)
    could_read: list[Exposed] = field(default_factory=list)
    gaps: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    failed: list[str] = field(default_factory=list)

    @contextmanager
    def examining(self, path: str) -> Iterator[None]:
        """Lists `path` as unknown if the enclosed requests are denied, so that the rest is still judged."""
        try:
            yield
        except Failure as failure:
            if failure.name != errors.AccessDenied.__name__:
                raise
            if (denied := Exposed(path, "your policies do not let you check it")) not in self.unknown:
                self.unknown.append(denied)
                self.failed.append(f"{path}: {failure.message}")
