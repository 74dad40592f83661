"""Who a client of the HTTP front is, and which repositories it may use (docs/forge/http.md).

A request needs two permissions. The token's policies must allow `read` or `update` on `forge/<repo>`, and the
repository's readers, writers and rules must allow the token's holder. So a policy only ever narrows.

The holder's name is the token's entity, which its creator cannot choose: it is inherited, or given by a role.
Display name and metadata are free text, and count for nothing.
"""

import base64
import pwd
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from aspenfs import errors
from aspenfs.forge.ports import ANONYMOUS, NO_UID, ROOT_USER, Who
from aspenfs.forge.repository import Repository
from aspenfs.runtime.forge.service import Service
from aspenfs.runtime.http.client import Peer
from aspenfs.secrets.core import Asker, Credentials
from aspenfs.secrets.request import Identity, Operation

if TYPE_CHECKING:
    from starlette.datastructures import Headers
    from starlette.requests import HTTPConnection

POLICY_GROUP: Final = "@policy:"  # and a policy's name: all tokens that have it
_PATH: Final = "forge"
_CHECKS_PATH: Final = "forge-checks"


@dataclass(frozen=True, slots=True)
class Visitor:
    """Valid for one request. `asker`: the token's policies; None without a token."""

    service: Service
    who: Who
    asker: Asker | None = None

    @property
    def is_anonymous(self) -> bool:
        return self.asker is None and self.who.uid == NO_UID

    @property
    def is_named(self) -> bool:
        return self.who.is_named

    def allows(self, operation: Operation, path: str) -> bool:
        """Whether the token's policies allow it. A user on the daemon's socket has no such limit."""
        return not self.is_anonymous if self.asker is None else self.asker.may(operation, path)

    def may_read(self, repository: Repository) -> bool:
        settings = repository.settings
        return ANONYMOUS in settings.readers or (
            self.allows(Operation.READ, _path(repository)) and settings.may_read(self.who)
        )

    def may_author(self, repository: Repository) -> bool:
        """Whether `author` succeeds."""
        return self.is_named and self.allows(Operation.UPDATE, _path(repository))

    def find(self, name: str) -> Repository:
        """A repository that the client may read. One that it may not read gets the same error as one that
        does not exist: AccessDenied without a token, else NotFound."""
        try:
            repository = self.service.forge.find(name)
            if self.may_read(repository):
                return repository
        except errors.NotFound:
            pass
        self._require_credentials()
        raise errors.NotFound(
            f"there is no repository {name!r} that you may read: check the name, the repository's readers, "
            "and that the token's policy allows read on forge/<repository>"
        )

    def changer(self, repository: Repository) -> Who:
        """The `Who` for a change, which the forge then checks against the repository's settings.

        AccessDenied: there is no token. NotPermitted."""
        self._require_credentials()
        if not self.allows(Operation.UPDATE, _path(repository)):
            raise errors.NotPermitted(f"no policy of this token allows update on {_path(repository)}")
        return self.who

    def checker(self, repository: Repository) -> Who:
        """`changer` for results of checks, which have a path of their own for tokens that must not push."""
        path = f"{_CHECKS_PATH}/{repository.settings.name}"
        return self.who if self.allows(Operation.UPDATE, path) else self.changer(repository)

    def author(self, repository: Repository) -> Who:
        """`changer` for issues, patches and reviews. They need a name: else one person could open a patch
        with one token and approve it with the next."""
        who = self.changer(repository)
        if not self.is_named:
            raise errors.NotPermitted(
                "this token belongs to nobody, so it cannot write issues, patches or reviews: "
                "get one with `aspen forge token NAME`"
            )
        return who

    def _require_credentials(self) -> None:
        if self.is_anonymous:
            raise errors.AccessDenied("this needs a token: get one with `aspen forge token NAME`")


def _path(repository: Repository) -> str:
    return f"{_PATH}/{repository.settings.name}"


async def visitor(service: Service, request: "HTTPConnection", token: str | None = None) -> Visitor:
    """`identify` for a request. `token`: from a cookie or a form, in place of the headers'."""
    peer: Peer = request.scope["state"]["client"].peer
    return await identify(service, peer, token or token_in(request.headers))


async def identify(service: Service, peer: Peer, token: str | None) -> Visitor:
    """Waits for a barrier, so reads that follow see every acknowledged change.

    AccessDenied: the token is not valid. Sealed: this node cannot check tokens."""
    await service.forge.store.barrier()
    host = service.forge.host()
    if token is None:
        if peer.uid is not None:
            return Visitor(service, service.people.who(peer.uid, peer.gid))
        return Visitor(service, Who(NO_UID, frozenset((ANONYMOUS,)), host))
    seal = service.secrets.seal
    if seal.config is None:
        raise errors.Sealed("this cluster has no tokens yet: run `aspen secrets init` on one of its hosts")
    if not seal.is_open:
        raise errors.Sealed(
            "this host cannot check tokens while its secrets are sealed: "
            "run `aspen secrets unseal` on it, or use another host"
        )
    asker = await service.secrets.admit(Credentials(token, peer.uid, peer.gid, peer.pid, peer.remote), _PATH)
    identity = asker.identity
    accessor = identity.token or "batch"  # batch tokens have none
    if "root" in identity.policies:
        return Visitor(service, ROOT_USER._replace(host=host, token=accessor), asker)
    own = await _holder(service, identity)
    names = own | {"*", *(POLICY_GROUP + policy for policy in identity.policies)}
    return Visitor(service, Who(NO_UID, names, host, accessor), asker)


async def _holder(service: Service, identity: Identity) -> frozenset[str]:
    """The holder's name, with number and groups of the host's account of that name. Empty: nobody's token."""
    rule = await service.secrets.opened().users.named(identity.entity)
    # A role that allows the alias "ann" also allows "Ann", which must not be a second person.
    name = identity.entity.lower() if rule is None else rule.name
    # Every token that root creates for others inherits the entity "root".
    if name in ("", "root", ANONYMOUS) or name.startswith("@") or name.isdigit():
        return frozenset()
    try:
        uid = pwd.getpwnam(name).pw_uid
    except KeyError:
        uid = None
    # A rule that is not named after its account would give one user a second name.
    if uid == 0 or (rule is not None and rule.uid != uid):
        return frozenset()
    return frozenset((name,)) if uid is None else service.people.who(uid).names


def token_in(headers: "Headers") -> str | None:
    """From X-Vault-Token, Bearer, or Basic: the password, or the user name if the password is empty.

    AccessDenied: the header cannot be read."""
    if token := headers.get("x-vault-token", "").strip():
        return token
    scheme, _, value = headers.get("authorization", "").strip().partition(" ")
    if scheme.lower() == "bearer":
        return value.strip() or None
    if scheme.lower() != "basic":
        return None
    try:
        user, _, password = base64.b64decode(value.strip(), validate=True).partition(b":")
    except ValueError:
        raise errors.AccessDenied("the header Authorization is not in base64") from None
    return (password or user).decode(errors="replace") or None
