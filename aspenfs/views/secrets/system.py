"""secrets/sys/: whether the secrets are open here, and opening them.

seal      what `aspen secrets status` knows, as JSON
unseal    a share that is written to it is offered
"""

import json
import os
import stat
from typing import Final

from aspenfs import errors
from aspenfs.secrets.ceremonies import read_share
from aspenfs.secrets.core import Asker, Core
from aspenfs.vfs.tree import OpenFile
from aspenfs.views.secrets.places import Area, Content, Names, Stat, directory, fixed

_MODES: Final = {"seal": 0o444, "unseal": 0o200}
_SHARE_BYTES_MAX: Final = 4096


class SystemArea(Area):
    """It answers while the secrets are sealed, too."""

    def __init__(self, core: Core) -> None:
        self._core = core

    def _status(self) -> bytes:
        return json.dumps(self._core.seal.status(), indent=2).encode() + b"\n"

    async def find(self, who: Asker, path: str) -> Stat:
        if not path:
            return directory(listed=True)
        if path not in _MODES:
            raise errors.NotFound(path)
        return Stat(stat.S_IFREG | _MODES[path], len(self._status()) if path == "seal" else 0)

    async def names(self, who: Asker, path: str) -> Names:
        return fixed(_MODES)

    async def open(self, who: Asker, path: str, flags: int) -> OpenFile:
        if path == "seal" and flags & os.O_ACCMODE == os.O_RDONLY:
            return Content(self._status())
        if path == "unseal" and flags & os.O_ACCMODE == os.O_WRONLY:
            return Unsealer(self._core)
        raise errors.AccessDenied(path)

    async def truncate(self, who: Asker, path: str, size: int) -> None:
        """`>` does that first."""


class Unsealer(OpenFile):
    """Takes shares, one a line. The answer to write(2) says whether they were any good."""

    direct_io = True

    def __init__(self, core: Core) -> None:
        self._core = core

    async def write(
        self, offset: int, data: bytes, mapped: bool | None = None, unprivileged: bool | None = None
    ) -> int:
        if len(data) > _SHARE_BYTES_MAX:
            raise errors.InvalidArgument("a share is much shorter")
        for line in data.decode(errors="replace").split("\n"):
            if line.strip():
                await self._core.seal.unseal(read_share(line))
        return len(data)
