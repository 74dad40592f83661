"""Authenticates HTTP clients, and decides which repositories they may use (docs/reference/forge.md).

A request needs two permissions. The token's policies must allow `read` or `update` on `forge/<repo>`, and the
repository's readers, writers and rules must allow the token's holder. So a token policy can only narrow
access. A guest with a role needs only `read` to do what any reader may (`identity/guests.py`).

The holder's name is that of the token's entity, which its creator cannot choose: it is inherited, or given by
a login or a role. Display name and metadata are free text, and are ignored.
"""

import base64
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Final

from aspenfs import errors
from aspenfs.features.access.core.decision import decide
from aspenfs.features.access.core.identity import guests
from aspenfs.features.access.core.identity.built_in import ADMINISTRATORS, makes_administrators
from aspenfs.features.access.core.identity.people import People
from aspenfs.features.access.core.logins import challenge
from aspenfs.features.access.core.logins.userpass import PasswordUsers
from aspenfs.features.access.core.policies.policy import ScopedAcl
from aspenfs.features.access.core.request import CallerIdentity, Person, SecretsOperation
from aspenfs.features.access.core.router import Authorizer, CallerCredentials
from aspenfs.features.access.service import rechecks
from aspenfs.features.forge.core import scopes
from aspenfs.features.forge.core.audit import record_read, recorded_push
from aspenfs.features.forge.core.policy import ADMINISTRATOR, POLICY_GROUP
from aspenfs.features.forge.core.ports import ANONYMOUS, NO_UID, ROOT_USER, Principal
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.service.context import ForgeService
from aspenfs.features.forge.service.requester import Requester
from aspenfs.web.connection import HttpPeer

if TYPE_CHECKING:
    from starlette.datastructures import Headers
    from starlette.requests import HTTPConnection

_TOKEN_PREFIXES: Final = ("hvs.", "hvb.")  # an expired token must not count as a wrong password
_PATH: Final = scopes.PATH


@dataclass(frozen=True, slots=True)
class Visitor:
    """The client of one HTTP request. Its `Authorizer` checks the token's policies, and is None without a
    token. `again` identifies it anew by this node's state, unless nothing can change its rights.
    """

    service: ForgeService
    who: Principal
    authorizer: Authorizer | None = None
    again: Callable[[], Awaitable[Visitor]] | None = None

    async def confirm(self, repository: Repository, *, pushes: bool = False) -> Principal:
        """Returns the client's present principal. Raises like `identify`, and NotPermitted if it may no
        longer read, or push.
        """
        present = await self.again() if self.again else self
        if pushes:
            return present.pusher(repository)
        if not present.may_read(repository):
            record_read(repository.settings.name, present.who, errors.AccessDenied)
            raise errors.NotPermitted("you may not read this repository any more")
        return present.who

    def lasting(self, repository: Repository, *, pushes: bool = False) -> AbstractAsyncContextManager[None]:
        """Runs a transfer until `confirm` fails in a round of rechecks, and then raises that error."""
        check = partial(self.confirm, repository, pushes=pushes)
        return rechecks.lasting(self.service.secrets, check) if self.again else nullcontext()

    @property
    def is_anonymous(self) -> bool:
        return self.authorizer is None and self.who.uid == NO_UID

    @property
    def is_named(self) -> bool:
        return self.who.is_named

    def allows(self, operation: SecretsOperation, path: str) -> bool:
        """Returns whether the token's policies allow the operation. A user on the daemon's socket needs no
        token.
        """
        if self.authorizer is None:
            return decide(self.who.subject, operation, path).is_allowed and not self.is_anonymous
        return self.authorizer.may(operation, path)

    def may_read(self, repository: Repository) -> bool:
        return repository.settings.decide(self.who, SecretsOperation.READ).is_allowed

    def may_author(self, repository: Repository) -> bool:
        """Returns whether the client has the name and the policies that `author` requires."""
        may_update = self.allows(SecretsOperation.UPDATE, _path(repository))
        may_comment = may_update or self._may_comment_as_guest(repository)
        return self.is_named and may_comment and not self._is_unshared(repository)

    def _is_unshared(self, repository: Repository) -> bool:
        """Whether this guest has lost their role, by somebody who could not change their policy."""
        settings = repository.settings
        return settings.name in self.who.guest_shares and not settings.may_read_by_role(self.who)

    def _may_comment_as_guest(self, repository: Repository) -> bool:
        """Whether a repository is shared with this guest, and their token is not one for reading alone."""
        acl = self.who.subject.acl
        if isinstance(acl, ScopedAcl) and not acl.is_in_scope(SecretsOperation.UPDATE, _path(repository)):
            return False
        return self.who.is_guest and repository.settings.may_read_by_role(self.who)

    def may_manage(
        self, repository: Repository, operation: SecretsOperation = SecretsOperation.UPDATE
    ) -> bool:
        """Returns whether the client is an admin whose policies allow `operation` with `sudo`."""
        return (
            self.authorizer is not None
            and repository.settings.may_administer(self.who)
            and self.authorizer.may_sudo(operation, _path(repository))
        )

    def folders(self) -> list[str]:
        """Returns the prefixes of the repositories that the client may create: `team/` for `forge/team/*`.

        A pattern that is no simple prefix gives "".
        """
        paths = self.authorizer.sudo_paths(SecretsOperation.CREATE) if self.authorizer else []
        names = (
            path.removeprefix(f"{_PATH}/") for path in paths if path == "*" or path.startswith(f"{_PATH}/")
        )
        return sorted({name[:-1] if name.endswith("*") and "+" not in name else "" for name in names})

    def requester(self, credentials: CallerCredentials) -> Requester:
        """Returns the client as the caller of self-service methods; `credentials` have identified it."""
        return Requester(self.service, self.who, credentials, self.may_read, self.author)

    def find(self, name: str) -> Repository:
        """Returns a repository that the client may read, also by a name that it had before a rename.

        An unreadable and a missing repository raise the same error: AccessDenied without a token, else
        NotFound.
        """
        try:
            repository = self.service.forge.follow(name)
            if self.may_read(repository):
                record_read(repository.settings.name, self.who)
                return repository
            record_read(repository.settings.name, self.who, errors.AccessDenied)
        except errors.NotFound:
            record_read(name, self.who, errors.NotFound)
        self._require_credentials()
        raise errors.NotFound(
            f"there is no repository {name!r} that you may read: check the name, the repository's readers, "
            "and that one of your policies allows read on forge/<repository>"
        )

    def changer(self, repository: Repository) -> Principal:
        """Returns the principal for a change, which the forge then checks against the repository's settings.

        Raises AccessDenied without a token, and NotPermitted if the token's policies do not allow the update.
        """
        self._require_credentials()
        if not self.allows(SecretsOperation.UPDATE, _path(repository)):
            raise errors.NotPermitted(f"no policy of this token allows update on {_path(repository)}")
        return self.who

    def pusher(self, repository: Repository) -> Principal:
        """Returns the principal for a push. Like `changer`, but it needs a role. A refusal is recorded."""
        settings = repository.settings
        with recorded_push(settings.name, self.who, act=f"{settings.kind}.push", if_failed=True):
            who = self.changer(repository)
            if not settings.may_push(who):
                raise errors.NotPermitted(
                    f"{settings.name}: {who.name} is neither a writer nor a contributor: "
                    "see `aspen forge set`"
                )
        return who

    def checker(self, repository: Repository) -> Principal:
        """Returns the principal for reporting a check result.

        Besides what `changer` accepts, `update` on `forge-checks/<repo>` suffices, for tokens that must not
        push.
        """
        path = f"{scopes.CHECKS_PATH}/{repository.settings.name}"
        return self.who if self.allows(SecretsOperation.UPDATE, path) else self.changer(repository)

    def author(self, repository: Repository) -> Principal:
        """Returns the principal for writing issues, patches and reviews. Like `changer`, but it must have a
        name.

        Otherwise one person could open a patch with one token and approve it with another.
        """
        if self._is_unshared(repository):
            raise errors.NotPermitted(f"{repository.settings.name} is no longer shared with {self.who.name}")
        who = self.who if self._may_comment_as_guest(repository) else self.changer(repository)
        if not self.is_named:
            raise errors.NotPermitted(
                "this token has no owner, so it cannot write issues, patches or reviews: "
                "get one with `aspen forge token NAME`"
            )
        return who

    def _require_credentials(self) -> None:
        if self.is_anonymous:
            raise errors.AccessDenied("a token is required: get one with `aspen forge token NAME`")


def _path(repository: Repository) -> str:
    return f"{_PATH}/{repository.settings.name}"


async def visitor(service: ForgeService, request: HTTPConnection, token: str | None = None) -> Visitor:
    """Identifies the client of a request. A `token` from a cookie or form takes precedence over the
    headers. A name and a password that is no token are tried as a login by userpass.
    """
    peer: HttpPeer = request.scope["state"]["client"].peer
    if token:
        return await identify(service, peer, token)
    return await identify_by_headers(service, peer, request.headers)


async def identify_by_headers(service: ForgeService, peer: HttpPeer, headers: Headers) -> Visitor:
    """Identifies a client by a token or a password of userpass. Raises like `identify`."""
    name, secret = _credentials(headers)
    if not name or not secret or secret.startswith(_TOKEN_PREFIXES):
        return await identify(service, peer, secret)
    if service.secrets.seal.is_open:
        method, _, name = name.rpartition("/")  # the user name may be MOUNT/NAME
        mounts = service.secrets.opened().mounts
        mount = (await mounts.table()).get(f"auth/{method or 'userpass'}")
        if name and mount is not None and isinstance(users := mounts.engine(mount), PasswordUsers):
            return await _by_password(service, peer, mount.path, users, name.lower(), secret)
    return await identify(service, peer, secret)


async def _by_password(
    service: ForgeService, peer: HttpPeer, mount: str, users: PasswordUsers, name: str, password: str
) -> Visitor:
    """Identifies a client that sends its password with each request. Only the first one logs in."""

    async def login() -> str:
        caller = CallerCredentials(remote=peer.remote)
        path = f"{mount}/login/{name}"
        try:
            answer = await service.secrets.request(
                caller, SecretsOperation.UPDATE, path, {"password": password}
            )
            return challenge.token_in(answer)
        except errors.InvalidArgument as error:
            raise errors.AccessDenied(str(error)) from None

    async def find(*, is_repeated: bool) -> Visitor:
        by_token = partial(identify, service, peer, is_repeated=is_repeated)
        # The password may be a token whose creator chose its value.
        token = await users.kept_token(name, password) or password
        # Trying a password as a token would put a refusal into the audit trail.
        if await service.secrets.opened().tokens.rows.find(token, spent=is_repeated):
            with suppress(errors.AccessDenied):
                return await by_token(token)
        return await by_token(await users.keep_token(name, password, login))

    await service.forge.store.barrier()  # to see a password that was changed on another node
    # A transfer outlasts the kept token while the password is valid.
    return replace(await find(is_repeated=False), again=partial(find, is_repeated=True))


async def identify(
    service: ForgeService, peer: HttpPeer, token: str | None, *, is_repeated: bool = False
) -> Visitor:
    """Identifies a client by its token or its socket credentials.

    It waits for a barrier, so later reads see every acknowledged change. Raises AccessDenied for an invalid
    token, and Sealed if this node cannot check tokens. A check that `is_repeated` has no barrier.
    """
    if not is_repeated:
        await service.forge.store.barrier()
    host = service.forge.host()
    again = partial(identify, service, peer, token, is_repeated=True)
    if token is None:
        if peer.uid is not None:
            # Root's rights cannot change, so uid 0 is not checked again.
            return Visitor(service, service.people.who(peer.uid, peer.gid), again=again if peer.uid else None)
        stranger = service.secrets.stranger(peer.remote)
        return Visitor(
            service, Principal(NO_UID, frozenset((ANONYMOUS,)), host, subject=stranger), again=again
        )
    _require_open(service)
    if is_repeated:
        authorizer = await service.secrets.readmit(token, peer.remote, _PATH)
    else:
        caller = CallerCredentials(token, peer.uid, peer.gid, peer.pid, peer.remote)
        authorizer = await service.secrets.admit(caller, _PATH)
    accessor = authorizer.identity.token or "batch"  # a batch token has no accessor
    return replace(await admitted(service, authorizer, accessor), again=again)


async def identify_key(
    service: ForgeService, fingerprint: str, remote: str = "", *, is_repeated: bool = False
) -> Visitor:
    """Identifies a client that has proved to sshd that it has this SSH key. Raises like `identify`."""
    return await _identify_person(
        service, lambda people: people.of_key(fingerprint), fingerprint, remote, is_repeated
    )


async def identify_entity(
    service: ForgeService, name: str, proof: str, remote: str = "", *, is_repeated: bool = False
) -> Visitor:
    """Identifies a client that has proved to be the entity `name`, as by an SSH certificate.

    `proof` stands in the reflog and the audit trail in place of an accessor. Raises like `identify`.
    """
    return await _identify_person(service, lambda people: people.named(name), proof, remote, is_repeated)


async def _identify_person(
    service: ForgeService,
    find: Callable[[People], Awaitable[Person]],
    proof: str,
    remote: str,
    is_repeated: bool,
) -> Visitor:
    if not is_repeated:
        await service.forge.store.barrier()
    _require_open(service)
    authorizer = await service.secrets.admit_person(
        find, proof, CallerCredentials(remote=remote), _PATH, is_repeated=is_repeated
    )
    return await admitted(service, authorizer, proof)


def _require_open(service: ForgeService) -> None:
    seal = service.secrets.seal
    if seal.config is None:
        raise errors.Sealed(
            "this cluster has no tokens yet: run `aspen secrets init --output FILE` on a member"
        )
    if not seal.is_open:
        raise errors.Sealed(
            "this host cannot check tokens while its secrets are sealed: "
            "run `aspen secrets unseal` on it, or use another host"
        )


async def admitted(service: ForgeService, authorizer: Authorizer, accessor: str) -> Visitor:
    """Returns the visitor for an accepted token or key: its holder, with a group for each of its policies."""
    identity = authorizer.identity
    host = service.forge.host()
    if "root" in identity.policies:
        return Visitor(
            service, ROOT_USER._replace(host=host, token=accessor, subject=authorizer.subject), authorizer
        )
    holder = await _holder(service, identity)
    person = identity.person
    policies = (*identity.policies, *person.policies)
    groups = [POLICY_GROUP + policy for policy in policies]
    if ADMINISTRATORS in policies:
        rules = await service.secrets.opened().policies.rules_of(ADMINISTRATORS)
        if makes_administrators(rules):
            groups.append(ADMINISTRATOR)
    names = holder.names.union(["*"], groups)
    guest_policy = guests.own_policy(person, service.forge.former_names)
    is_guest = bool(guest_policy)
    who = holder._replace(
        uid=NO_UID,
        names=names - {"*"} if is_guest else names,
        is_guest=is_guest,
        guest_shares=await _shared_by(service, guest_policy) if is_guest else frozenset(),
        host=host,
        token=accessor,
        former_names=service.people.former_names,
    )
    return Visitor(service, who._replace(subject=authorizer.subject), authorizer)


async def _shared_by(service: ForgeService, guest_policy: str) -> frozenset[str]:
    """Returns the repositories in a guest's own policy, or none if it was edited or deleted."""
    text = await service.secrets.opened().policies.text(guest_policy)
    return frozenset(share.repository for share in guests.shares_in(text or "") or ())


async def may_read_repository(service: ForgeService, authorizer: Authorizer, name: str) -> bool:
    """Implements `AccessCore.may_read_repository`."""
    reader = await admitted(service, authorizer, "")
    with suppress(errors.NotFound, errors.Stale):  # deleted or renamed meanwhile
        return reader.may_read(service.forge.find(name))
    return False


async def _holder(service: ForgeService, identity: CallerIdentity) -> Principal:
    """Returns the name of a token's holder, plus uid and groups of the host's account of that name, if any.

    It has no names for a token without an owner.
    """
    person = identity.person
    nobody = Principal(NO_UID, frozenset())
    if person.is_linked or person.is_named:
        return service.people.of_entity(person.id)
    rule = await service.secrets.opened().users.named(identity.entity)
    # A role that allows the alias "ann" also allows "Ann", which must not be a second person.
    name = identity.entity.lower() if rule is None else rule.name
    # Every token that root creates for others inherits the entity "root".
    if name in ("", "root", ANONYMOUS) or name.startswith("@") or name.isdigit():
        return nobody
    account = service.people.of_account(name)
    uid = None if account.uid == NO_UID else account.uid
    # A rule that is not named after its account would give one user a second name.
    if uid == 0 or (rule is not None and rule.uid != uid):
        return nobody
    if uid is not None:
        return account
    return service.people.of_entity(person.id, name) if person.id else Principal(NO_UID, frozenset((name,)))


def token_in(headers: Headers) -> str | None:
    """Returns the token from X-Vault-Token or an Authorization header, or None.

    For Basic it is the password, or the user name if the password is empty. Raises AccessDenied for invalid
    base64.
    """
    return _credentials(headers)[1]


def _credentials(headers: Headers) -> tuple[str, str | None]:
    """Returns the user name, which is "" unless Basic has a password too, and what `token_in` returns."""
    if token := headers.get("x-vault-token", "").strip():
        return "", token
    scheme, _, value = headers.get("authorization", "").strip().partition(" ")
    if scheme.lower() == "bearer":
        return "", value.strip() or None
    if scheme.lower() != "basic":
        return "", None
    try:
        user, _, password = base64.b64decode(value.strip(), validate=True).partition(b":")
    except ValueError:
        raise errors.AccessDenied("the Authorization header is not valid base64") from None
    if not password:  # as from https://TOKEN@host/
        return "", user.decode(errors="replace") or None
    return user.decode(errors="replace"), password.decode(errors="replace")
