"""Answers `aspen access` for the local users of keys."""

from collections.abc import Iterable, Sequence
from typing import Final

from aspenfs.features.access.core.decision import UNRESTRICTED, Listed, decide
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.access.service.rights.ports import ActionVerdict, Credential, ResourceRights
from aspenfs.features.kv.tree.attributes import file_ownership
from aspenfs.features.kv.tree.rights import KeyRights, UserAccess
from aspenfs.state_machine.keys import KEYS
from aspenfs.vfs.values.paths import place_of

_ACTIONS: Final = {
    "read": SecretsOperation.READ,
    "write": SecretsOperation.UPDATE,
    "delete": SecretsOperation.DELETE,
}
_OPERATOR: Final = Listed(True, "root and the daemon's user may use all keys")


class LocalKeyRights(ResourceRights):
    """`rights` is None if the mount admits only `owner`, who runs the daemon."""

    def __init__(self, rights: KeyRights | None, owner: int) -> None:
        self._rights = rights
        self._owner = owner

    def users(self, path: str) -> Iterable[str]:
        if self._rights is None or not path.startswith("kv/"):
            return ()
        space = self._rights.space
        key = path.removeprefix("kv/").encode()
        owners = [self._rights.ownership(space.marker(place_of(key)[0]))]
        if record := space.store.get(KEYS + key):
            owners.append(file_ownership(record.attributes, space.uid, space.gid))
        return [name for owner in owners for name in (str(owner.uid), f"@{owner.gid}")]

    async def verdicts(self, credential: Credential, path: str) -> Sequence[ActionVerdict]:
        if (user := credential.user) is None or not path.startswith("kv/"):
            return ()
        if user.uid in (0, self._owner):
            return [
                ActionVerdict(name, "socket", decide(UNRESTRICTED, operation, path, _OPERATOR))
                for name, operation in _ACTIONS.items()
            ]
        if self._rights is None:
            return ()
        # In the mount the kernel decides, which knows neither "disabled" nor "deny".
        ways = {
            "socket": UserAccess(self._rights, user),
            "mount": UserAccess(self._rights, user, subject=UNRESTRICTED),
        }
        return [
            ActionVerdict(name, way, access.decide(path.removeprefix("kv/").encode(), operation))
            for name, operation in _ACTIONS.items()
            for way, access in ways.items()
        ]
