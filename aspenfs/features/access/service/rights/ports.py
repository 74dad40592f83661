"""The interface by which a feature answers `aspen access` for its resources (`Feature.rights`)."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Literal, NamedTuple

from aspenfs.features.access.core.decision import Decision, Subject
from aspenfs.host.local_user import LocalUser


class Credential(NamedTuple):
    """One way in which `holder` can prove who it is. `label` tells it from others of its kind.

    `subject` has its policies. `user` is set for a local user of this host; its subject outside the secrets
    is that of `AccessCore.local`.
    """

    holder: str
    kind: Literal["user", "token", "login", "ssh-key", "anonymous"]
    label: str
    subject: Subject
    user: LocalUser | None = None
    expires_ns: int = 0

    @property
    def gives_token(self) -> bool:
        return self.kind in ("token", "login")


class ActionVerdict(NamedTuple):
    """The decision on an `action` by one `way`. An action is possible if any of its ways is allowed."""

    action: str
    way: str
    decision: Decision


class NamedFolder(NamedTuple):
    """A folder as `resource_at` spells it. If it `has_value`, a secret or key has the same name."""

    path: str
    has_value: bool


class ResourceRights:
    """Asks the code that decides real requests. Paths are those of the mount, or exports/NAME."""

    async def paths(self) -> Iterable[str]:
        """Returns the resources for `aspen access show`, unless there can be millions."""
        return ()

    def users(self, path: str) -> Iterable[str]:
        """Returns the users and @groups that a resource names, since a host may not list all of its own."""
        return ()

    def notes(self, path: str) -> Sequence[str]:
        """Returns what the verdicts on a resource do not show of its own rules."""
        return ()

    async def folder_at(self, path: str) -> NamedFolder | None:
        """Returns the folder that a path without a final slash names, if there is one."""
        return None

    async def contents(self, credential: Credential, folder: str) -> Mapping[str, Sequence[ActionVerdict]]:
        """Returns the verdicts by each place in a folder that has rules of its own, the wider ones first."""
        return {folder: await self.verdicts(credential, folder)}

    async def verdicts(self, credential: Credential, path: str) -> Sequence[ActionVerdict]:
        """Returns nothing for a path or credential that does not concern the feature. Raises NotFound."""
        raise NotImplementedError
