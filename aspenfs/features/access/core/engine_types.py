"""What a secrets engine registers with `AccessCore`, and what it gets for each of its mounts."""

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple, Protocol

from aspenfs.features.access.core.decision import Subject
from aspenfs.features.access.core.executor import Executor
from aspenfs.features.access.core.mounts import EngineMount, Tuning
from aspenfs.features.access.core.request import SecretsEngine, SecretsOperation
from aspenfs.features.access.core.storage import EngineStorage
from aspenfs.seams import Clock, Entropy
from aspenfs.state_machine.store import Store

Options = Mapping[str, str]


class EngineContext(NamedTuple):
    mount: EngineMount
    storage: EngineStorage
    store: Store
    clock: Clock
    entropy: Entropy
    work: Executor
    tuned: Callable[[], Tuning]


class ExposedRows(NamedTuple):
    """Rows that are of use to a thief: the start of their names, what they hold, and what to do about it."""

    prefix: str
    kind: str
    advice: str


class EngineType(NamedTuple):
    make: Callable[[EngineContext], SecretsEngine]
    first_path: str = ""  # where `init` mounts one
    built_in: EngineMount | None = None  # its only mount, which always exists
    aliases: Sequence[str] = ()  # other names of the type
    # For a type with options: these return what to store for a new mount, and after a tune request.
    settle: Callable[[str, Options], tuple[str, Options]] | None = None
    tune: Callable[[EngineMount, Options], Options] | None = None
    exposed: Sequence[ExposedRows] = ()


class Folders(Protocol):
    """What an engine tells a caller about its folders. `mount` is the engine's path."""

    async def way(self, subject: Subject, mount: str, path: str) -> list[str]:
        """Returns the names in a folder that the caller's rules spell out. A folder's ends with "/"."""

    async def file_above(self, subject: Subject, mount: str, path: str) -> str:
        """Returns the file that a write to `path` may turn into a directory, if the caller may know of it."""

    async def warnings_for(self, mount: str, file: str) -> list[str]:
        """Returns a warning if the write has done that."""


class FolderEngine(SecretsEngine):
    """The base class of an engine whose secrets lie in folders."""

    folders: Folders


class SpecialPaths(SecretsEngine):
    """The base class of an engine with paths that need no token, or need `sudo`."""

    def is_open(self, path: str, operation: SecretsOperation) -> bool:
        return False

    def needs_sudo(self, path: str) -> bool:
        return False
