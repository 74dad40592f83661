"""Answers `aspen access` for the paths of Vault's API, which include the keys of kv/."""

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

import trio

from aspenfs import errors
from aspenfs.features.access.core.mounts import EngineMount
from aspenfs.features.access.core.policies.folders import places_in
from aspenfs.features.access.core.request import NO_DATA, SecretsOperation, SecretsRequest
from aspenfs.features.access.core.router import AccessCore
from aspenfs.features.access.core.target import RequestTarget
from aspenfs.features.access.service.rights.ports import (
    ActionVerdict,
    Credential,
    NamedFolder,
    ResourceRights,
)
from aspenfs.features.secrets.core.kv.mount_options import is_unversioned

# The requests that do an action: the action, the operation, and what precedes the secret's name.
_PLAIN: Final = (
    ("read", "read", ""),
    ("write", "update", ""),
    ("delete", "delete", ""),
    ("list", "list", ""),
)
_VERSIONED: Final = (
    ("read", "read", "data/"),
    ("write", "update", "data/"),
    ("write", "patch", "data/"),
    ("delete", "delete", "data/"),
    ("delete", "update", "delete/"),
    ("destroy", "update", "destroy/"),
    ("destroy", "delete", "metadata/"),
    ("list", "list", "metadata/"),
)


class _Location(NamedTuple):
    """A secret or another `name` in a mount."""

    mount: EngineMount
    name: str
    is_versioned: bool

    @property
    def requests(self) -> Sequence[tuple[str, str, str]]:
        return _VERSIONED if self.is_versioned else _PLAIN


class SecretRights(ResourceRights):
    def __init__(self, core: AccessCore) -> None:
        self._core = core

    async def folder_at(self, path: str) -> NamedFolder | None:
        at = await self._locate(path)
        is_key = path.startswith("kv/")
        if at is None or not (is_key or at.mount.type == "kv"):
            return None
        folder = f"{path}/" if is_key else f"{path}/*"
        if not at.name:
            return NamedFolder(folder, has_value=False)
        engine = self._core.opened().mounts.engine(at.mount)
        values, listing = ("data/", "metadata/") if at.is_versioned else ("", "")
        try:
            await engine.handle(SecretsRequest(SecretsOperation.LIST, listing + at.name))
        except errors.NotFound, errors.InvalidArgument:
            return None
        return NamedFolder(folder, await engine.exists(values + at.name))

    async def contents(self, credential: Credential, folder: str) -> Mapping[str, Sequence[ActionVerdict]]:
        top = folder.removesuffix("*")
        at = await self._locate(f"{top}*")
        if at is None:
            return {}
        below = at.name.removesuffix("*")
        spellings = {f"{at.mount.path}/{kind}{below}" for _, _, kind in at.requests}
        verdicts = {}
        for place in places_in(credential.subject.acl, spellings):
            await trio.lowlevel.checkpoint()
            is_pattern = place.endswith("*") or "+" in place.split("/")
            inner = at._replace(name=below + place)
            verdicts[top + place] = await self._verdicts(credential, inner, is_pattern=is_pattern)
        return verdicts

    async def verdicts(self, credential: Credential, path: str) -> Sequence[ActionVerdict]:
        at = await self._locate(path)
        return await self._verdicts(credential, at) if at else ()

    async def _locate(self, path: str) -> _Location | None:
        """Returns the mount and the name at a path, or None for a resource of another feature.

        Raises NotFound if no engine is mounted there.
        """
        top, _, path = path.partition("/")
        if top == "kv" and self._core.seal.is_open:
            path = f"keys/{path}"
        elif top != "secrets":
            return None
        mounts = self._core.opened().mounts
        if (located := await mounts.find(path)) is None:
            raise errors.NotFound(f"no secrets engine is mounted at {path}")
        mount, name = located
        is_versioned = mount.type == "kv" and not is_unversioned(mount)
        may_be_policy_path = is_versioned and name.startswith(("data/", "metadata/"))
        if may_be_policy_path and not await mounts.engine(mount).exists(f"data/{name}"):
            name = name.partition("/")[2]  # secret/data/app, as in a policy, means the secret app
        return _Location(mount, name, is_versioned)

    async def _verdicts(
        self, credential: Credential, at: _Location, *, is_pattern: bool = False
    ) -> Sequence[ActionVerdict]:
        """Decides each request. A name that `is_pattern` stands for both new and existing secrets."""
        mounts = self._core.opened().mounts
        verdicts = []
        for action, verb, kind in at.requests:
            api_path = f"{at.mount.path}/{kind}{at.name}"
            if kind or not at.name:  # otherwise a final slash may belong to a key
                api_path = api_path.rstrip("/")
            api_path = api_path.removesuffix("/*") if verb == "list" else api_path
            operations = [SecretsOperation(verb)]
            target = RequestTarget(mounts, await mounts.find(api_path), api_path, operations[0])
            if credential.kind in ("ssh-key", "anonymous") and not target.is_open:
                continue
            writes = verb in ("update", "patch")
            if writes and await target.creates():
                of_new = [SecretsOperation.CREATE] if verb == "update" else []  # a patch needs a secret
                operations = of_new + operations if is_pattern else of_new
            for operation in operations:
                decision = target.decide(credential.subject, operation, None if writes else NO_DATA)
                verdicts.append(ActionVerdict(action, f"{operation} {api_path}", decision))
        return verdicts
