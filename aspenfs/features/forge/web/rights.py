"""Answers `aspen access` for repositories. The rules of single refs can narrow a right to write."""

from collections.abc import Iterable, Sequence

from aspenfs.access.core.decision import Listed, decide
from aspenfs.access.core.request import SecretsOperation
from aspenfs.access.core.router import Authorizer
from aspenfs.access.service.rights.ports import ActionVerdict, Credential, ResourceRights
from aspenfs.features.forge.core.policy import ROLES
from aspenfs.features.forge.core.ports import ANONYMOUS, NO_UID, Principal
from aspenfs.features.forge.service.context import ForgeService
from aspenfs.features.forge.web.authentication import admitted


class RepositoryRights(ResourceRights):
    def __init__(self, service: ForgeService) -> None:
        self._service = service
        self._forge = service.forge

    async def paths(self) -> Iterable[str]:
        return [f"forge/{name}" for name in self._forge.names()]

    def users(self, path: str) -> Iterable[str]:
        if not path.startswith("forge/"):
            return ()
        settings = self._forge.find(path.removeprefix("forge/")).settings
        return [name for role in ROLES for name in getattr(settings, role)]

    async def verdicts(self, credential: Credential, path: str) -> Sequence[ActionVerdict]:
        if not path.startswith("forge/"):
            return ()
        settings = self._forge.find(path.removeprefix("forge/")).settings
        subject = credential.subject
        if credential.user is not None:
            way = "path"
            who = self._service.people.who(credential.user.uid, credential.user.gid)
        elif credential.kind == "user":
            return ()
        elif credential.kind == "anonymous":
            stranger = Principal(NO_UID, frozenset((ANONYMOUS,)))
            return [ActionVerdict("read", "HTTPS", settings.decide(stranger, SecretsOperation.READ))]
        else:
            way = "HTTPS" if credential.gives_token else "SSH"
            who = (await admitted(self._service, Authorizer(subject.identity, subject.acl), "")).who
        read = settings.decide(who, SecretsOperation.READ)
        if credential.user is None and subject.identity.person.is_disabled:
            read = decide(subject, read.action, read.path)  # it fails to sign in, also to a public repository
        push = settings.decide(who, SecretsOperation.UPDATE) if read.is_allowed else read
        verdicts = [ActionVerdict("read", way, read)]
        for action, is_met, lack in (
            ("propose", who.is_named, "the token belongs to nobody"),
            ("write", settings.may_write(who), f"only a contributor of {settings.name}"),
            ("admin", settings.may_administer(who) and way != "SSH", f"no admin of {settings.name} by {way}"),
        ):
            listed = push.listed if is_met else Listed(False, lack)
            needs_sudo = action == "admin" and credential.gives_token
            decision = (
                decide(who.subject, push.action, push.path, listed, sudo=needs_sudo)
                if push.is_allowed
                else push
            )
            verdicts.append(ActionVerdict(action, way, decision))
        return verdicts
