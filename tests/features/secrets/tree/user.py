"""User: the calls that the kernel makes to secrets/ for one user, without a mount.

Mode bits are not checked, as for root. So each refusal comes from the tree itself.
"""

import json
import os
from collections.abc import Awaitable, Callable

import trio

from aspenfs import errors
from aspenfs.features.kv.tree.folder_modes import FolderModes
from aspenfs.features.kv.tree.key_space import KeySpace
from aspenfs.features.kv.tree.rights import KeyRights
from aspenfs.features.secrets.tree.engines.kv import KvSecretsView
from aspenfs.features.secrets.tree.engines.kv_environment import EnvironmentView
from aspenfs.features.secrets.tree.engines.kv_history import MetadataView, VersionsView
from aspenfs.features.secrets.tree.engines.pki import PkiView
from aspenfs.features.secrets.tree.engines.plain_keys import PlainKeysView
from aspenfs.features.secrets.tree.engines.ssh import SshView
from aspenfs.features.secrets.tree.engines.transit import TransitView
from aspenfs.features.secrets.tree.tree import SecretsTree
from aspenfs.host.local_user import MountView
from aspenfs.vfs.tree import Attr, OpenFile, SetAttr, Usage
from aspenfs.vfs.values.files import DraftFile
from tests.support.secrets.cores import Secrets
from tests.support.secrets.engines import run


def _keys_view(place):
    space = KeySpace(place.core.store, place.clock, 0, 0)
    return PlainKeysView(place, FolderModes(KeyRights(space, MountView())))


AREAS = {
    ("", "kv"): KvSecretsView,
    ("", "transit"): TransitView,
    ("", "pki"): PkiView,
    ("", "ssh"): SshView,
    ("", "keys"): _keys_view,
    ("", "kv-v1"): KvSecretsView,
    (".versions", "kv"): VersionsView,
    (".metadata", "kv"): MetadataView,
    (".env", "kv"): EnvironmentView,
    (".env", "kv-v1"): EnvironmentView,
}
REPLACE = os.O_WRONLY | os.O_CREAT | os.O_TRUNC


class User:
    """Also the `Caller` of its calls. `api` sends requests as root."""

    def __init__(self, api: Secrets, tree: SecretsTree, uid: int) -> None:
        self.api, self.tree = api, tree
        self.uid, self.gid, self.pid, self.umask = uid, uid, os.getpid(), 0o077

    async def other(self, rules: dict[str, str]) -> User:
        """A new user. `rules`: capabilities, separated by blanks, by policy path."""
        uid = 1000 + self.api.store.revision
        policy = {"path": {path: {"capabilities": words.split()} for path, words in rules.items()}}
        await self.api("update", f"sys/policies/acl/u{uid}", {"policy": json.dumps(policy)})
        await self.api("update", f"auth/unix/users/u{uid}", {"uid": uid, "policies": [f"u{uid}"]})
        return User(self.api, self.tree, uid)

    async def _entry(self, path: str) -> tuple[int, bytes]:
        parent, _, name = path.rpartition("/")
        return (await self.stat(parent)).ino if parent else self.tree.root, os.fsencode(name)

    async def stat(self, path: str) -> Attr:
        return await self.tree.lookup_by(*await self._entry(path), self)

    async def names(self, path: str) -> list[str]:
        """Sorted; read in pages of two."""
        ino, found, behind = (await self.stat(path)).ino, list[bytes](), None
        await self.tree.prepare_listing(ino)
        while True:
            page, behind = self.tree.list_names(ino, behind, 2)
            found += page
            if behind is None:
                return sorted(name.decode() for name in found)

    async def open(self, path: str, flags: int) -> OpenFile:
        try:
            attr = await self.stat(path)
        except errors.NotFound:
            if not flags & os.O_CREAT:
                raise
            return (await self.tree.create(*await self._entry(path), 0o600, flags, self))[1]
        return await self.tree.open(attr.ino, flags, self)

    async def read(self, path: str) -> bytes:
        return await (await self.open(path, os.O_RDONLY)).read(0, 1 << 20)

    async def write(self, path: str, content: bytes = b"x", flags: int = REPLACE) -> None:
        file = await self.open(path, flags)
        try:
            await file.write(0, content)
            await (file.commit() if isinstance(file, DraftFile) else file.flush(self.pid))
        finally:
            await file.release()

    async def exchange(self, path: str, request: bytes) -> bytes:
        file = await self.open(path, os.O_RDWR)
        return await file.read(await file.write(0, request), 1 << 20)

    async def change(self, path: str, wanted: SetAttr) -> Attr:
        return await self.tree.setattr((await self.stat(path)).ino, wanted, self)

    async def mkdir(self, path: str) -> None:
        await self.tree.mkdir(*await self._entry(path), 0o755, self)

    async def rmdir(self, path: str) -> None:
        await self.tree.rmdir_by(*await self._entry(path), self)

    async def unlink(self, path: str) -> None:
        await self.tree.unlink_by(*await self._entry(path), self)

    async def link(self, path: str, new_path: str) -> None:
        await self.tree.link_by((await self.stat(path)).ino, *await self._entry(new_path), self)

    async def rename(self, path: str, new_path: str, flags: int = 0) -> None:
        await self.tree.rename(*await self._entry(path), *await self._entry(new_path), flags, self)


def as_root(main: Callable[[User], Awaitable[None]]) -> None:
    """Runs a test's body on new secrets that two of three shares unseal."""

    async def body() -> None:
        api = await Secrets().init(3, 2)
        await main(
            User(
                api,
                SecretsTree(
                    api.core, AREAS, lambda: Usage._make(0 for _ in Usage._fields), new_event=trio.Event
                ),
                0,
            )
        )

    run(body)
