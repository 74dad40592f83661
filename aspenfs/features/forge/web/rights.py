"""Answers `aspen access` for repositories. The rules of single refs can narrow a right to write."""

from collections.abc import Iterable, Sequence

from aspenfs.features.access.core.decision import Listed, decide
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.access.core.router import Authorizer
from aspenfs.features.access.service.rights.ports import ActionVerdict, Credential, ResourceRights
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
        """Returns the users and @groups that have a role in the repository at `path`."""
        if not path.startswith("forge/"):
            return ()
        settings = self._forge.find(path.removeprefix("forge/")).settings
        return [name for role in ROLES for name in getattr(settings, role)]

    def notes(self, path: str) -> Sequence[str]:
        if not path.startswith("forge/"):
            return ()
        return self._forge.group_notes(self._forge.find(path.removeprefix("forge/")).settings)

    async def verdicts(self, credential: Credential, path: str) -> Sequence[ActionVerdict]:
        """Judges whether `credential` may read, propose to, write to and administer a repository.

        A local user comes by a path in the mount, a token or login by HTTPS, and a key by SSH. Without a
        credential, only reading is judged.

        Each step needs the one before it: reading, then pushing at all, then the condition of the single
        action. A refusal at an earlier step is the verdict of all later ones.

        `settings.decide` judges by the repository's roles and the policies. The plain `decide` is the general
        function below it, which takes the verdict of a resource's own rule as a `Listed`.
        """
        if not path.startswith("forge/"):
            return ()
        settings = self._forge.find(path.removeprefix("forge/")).settings
        subject = credential.subject
        if credential.user is not None:  # a local user of this host
            way = "path"
            principal = self._service.people.who(credential.user.uid, credential.user.gid)
        elif credential.kind == "user":
            return ()  # a local user as only other hosts see it, so it does not come by this mount
        elif credential.kind == "anonymous":
            stranger = Principal(NO_UID, frozenset((ANONYMOUS,)))
            return [ActionVerdict("read", "HTTPS", settings.decide(stranger, SecretsOperation.READ))]
        else:
            way = "HTTPS" if credential.gives_token else "SSH"
            principal = (await admitted(self._service, Authorizer(subject.identity, subject.acl), "")).who
        read_decision = settings.decide(principal, SecretsOperation.READ)
        if credential.user is None and subject.identity.person.is_disabled:
            # `settings.decide` lets anybody read a public repository, but this caller fails to sign in.
            read_decision = decide(subject, read_decision.action, read_decision.path)
        push_decision = (
            settings.decide(principal, SecretsOperation.UPDATE) if read_decision.is_allowed else read_decision
        )
        verdicts = [ActionVerdict("read", way, read_decision)]
        # Each action has a condition beyond the right to push, and a text for when that is not met.
        for action, is_met, refusal_reason in (
            ("propose", principal.is_named, "the token belongs to nobody"),
            ("write", settings.may_write(principal), f"only a contributor of {settings.name}"),
            (
                "admin",
                settings.may_administer(principal) and way != "SSH",
                f"no admin of {settings.name} by {way}",
            ),
        ):
            own_rule = push_decision.listed if is_met else Listed(False, refusal_reason)
            needs_sudo = action == "admin" and credential.gives_token
            decision = (
                decide(principal.subject, push_decision.action, push_decision.path, own_rule, sudo=needs_sudo)
                if push_decision.is_allowed
                else push_decision
            )
            verdicts.append(ActionVerdict(action, way, decision))
        return verdicts
