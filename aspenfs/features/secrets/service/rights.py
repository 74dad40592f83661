"""Answers `aspen access` for the paths of Vault's API, which include the keys of kv/."""

from collections.abc import Sequence
from typing import Final

from aspenfs import errors
from aspenfs.access.core.request import NO_DATA, SecretsOperation
from aspenfs.access.core.router import AccessCore
from aspenfs.access.core.target import RequestTarget
from aspenfs.access.service.rights.ports import ActionVerdict, Credential, ResourceRights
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


class SecretRights(ResourceRights):
    def __init__(self, core: AccessCore) -> None:
        self._core = core

    async def verdicts(self, credential: Credential, path: str) -> Sequence[ActionVerdict]:
        top, _, path = path.partition("/")
        if top == "kv" and self._core.seal.is_open:
            path = f"keys/{path}"
        elif top != "secrets":
            return ()
        mounts = self._core.opened().mounts
        if (found := await mounts.find(path)) is None:
            raise errors.NotFound(f"no secrets engine is mounted at {path}")
        mount, name = found
        verdicts = []
        is_versioned = mount.type == "kv" and not is_unversioned(mount)
        if (
            is_versioned
            and name.startswith(("data/", "metadata/"))
            and not await mounts.engine(mount).exists(f"data/{name}")
        ):
            name = name.partition("/")[2]  # it is written as in a policy
        for action, verb, kind in _VERSIONED if is_versioned else _PLAIN:
            operation = SecretsOperation(verb)
            asked = f"{mount.path}/{kind}{name}".rstrip("/") if kind else path
            asked = asked.removesuffix("/*") if verb == "list" else asked
            target = RequestTarget(mounts, await mounts.find(asked), asked, operation)
            if credential.kind in ("ssh-key", "anonymous") and not target.is_open:
                continue
            if verb in ("update", "patch") and await target.creates():
                if verb == "patch":  # which needs a secret
                    continue
                operation = SecretsOperation.CREATE
            decision = target.decide(
                credential.subject, operation, None if verb in ("update", "patch") else NO_DATA
            )
            verdicts.append(ActionVerdict(action, f"{operation} {asked}", decision))
        return verdicts
