"""secrets/sys/: files to read the seal status of this node and to unseal it.

seal      the status that `aspen secrets status` reports, as JSON
unseal    takes key shares
"""

import json
import os
import stat
from typing import Final, override

from aspenfs import errors
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.access.core.router import AccessCore, Authorizer, CallerCredentials
from aspenfs.features.secrets.core.key_shares import SHARES_BYTES_MAX, shares_in
from aspenfs.features.secrets.tree.engine_view import EngineView, NamePager, ViewStat, directory, fixed_names
from aspenfs.formats.text import decode_text
from aspenfs.vfs.bytes_file import FrozenFile
from aspenfs.vfs.tree import OpenFile

_MODES: Final = {"seal": 0o444, "unseal": 0o200}


class SystemView(EngineView):
    """Shows secrets/sys/. It is the only view that works while the node is sealed."""

    def __init__(self, core: AccessCore) -> None:
        self._core = core

    def _status(self) -> bytes:
        return json.dumps(self._core.seal.status(), indent=2).encode() + b"\n"

    @override
    async def find(self, authorizer: Authorizer, path: str) -> ViewStat:
        if not path:
            return directory(listed=True)
        if path not in _MODES:
            raise errors.NotFound(path)
        return ViewStat(stat.S_IFREG | _MODES[path], len(self._status()) if path == "seal" else 0)

    @override
    async def names(self, authorizer: Authorizer, path: str) -> NamePager:
        return fixed_names(_MODES)

    @override
    async def open(self, authorizer: Authorizer, path: str, flags: int) -> OpenFile:
        if path == "seal" and flags & os.O_ACCMODE == os.O_RDONLY:
            return FrozenFile(self._status())
        if path == "unseal" and flags & os.O_ACCMODE == os.O_WRONLY:
            user = authorizer.identity
            return UnsealFile(self._core, CallerCredentials(uid=user.uid, gid=user.gid, pid=user.pid))
        raise errors.AccessDenied(path)

    @override
    async def truncate(self, authorizer: Authorizer, path: str, size: int) -> None:
        """Does nothing, so that a shell's `>`, which truncates first, works."""


class UnsealFile(OpenFile):
    """The open file secrets/sys/unseal. It submits the key shares in each write(2), which fails if they are
    refused, or if the text so far has none.
    """

    direct_io = True

    def __init__(self, core: AccessCore, caller: CallerCredentials) -> None:
        self._core = core
        self._caller = caller
        self._has_shares = False

    @override
    async def write(
        self, offset: int, data: bytes, mapped: bool | None = None, unprivileged: bool | None = None
    ) -> int:
        if len(data) > SHARES_BYTES_MAX:
            raise errors.InvalidArgument(
                f"the data is too long for key shares: {len(data)} bytes, the limit is {SHARES_BYTES_MAX}"
            )
        for share in shares_in(decode_text(data)):
            await self._core.request(self._caller, SecretsOperation.UPDATE, "sys/unseal", {"key": share})
            self._has_shares = True
        if data.strip() and not self._has_shares:
            raise errors.InvalidArgument("no key share was found in the text: write one key share per line")
        return len(data)
