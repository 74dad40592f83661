"""Renews the certificates of `owned.py` on behalf of their owners. `service/renewer.py` decides when.

A renewal keeps the private key, since only then do key and certificate match whenever a program opens them.
So a revocation, which may mean that the key is stolen, ends the renewals for good. A node renews only what
the owner could issue on that node now, since user rules and accounts differ between hosts.
"""

import json
from dataclasses import replace
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from aspenfs import errors
from aspenfs.features.access.core.decision import Subject, decide
from aspenfs.features.access.core.request import JSON, CallerIdentity, SecretsOperation
from aspenfs.features.access.core.router import AccessCore, Authorizer, CallerCredentials
from aspenfs.features.secrets.core.pki.authority import expiry_s
from aspenfs.features.secrets.core.pki.directory_names import plain_request
from aspenfs.features.secrets.core.pki.handlers import issue, tidy
from aspenfs.features.secrets.core.pki.hierarchy import Hierarchy
from aspenfs.features.secrets.core.pki.mount import PkiMount, certificate_rows, serial_path
from aspenfs.features.secrets.core.pki.owned import ExportOwner, OwnedCertificate, OwnedName, load

FORMER_MAX: Final = 16  # valid certificates of one key, beyond which `touch` is refused: the row lists them
_NO_GID: Final = -1  # matches no user rule


def owned_by(core: AccessCore, owner: CallerIdentity, owned: OwnedCertificate) -> OwnedCertificate:
    """Returns `owned` with the account and the group of the process that has requested it."""
    if owned.policy:
        return replace(owned, host=core.host())
    account = core.account(owner.uid or 0)
    user, groups = (account.name, account.groups) if account else ("", ())
    return replace(owned, host=core.host(), user=user, gid=owner.gid, is_member=str(owner.gid) in groups)


class Renewal:
    """One attempt to renew a certificate of the PKI mount at `path`, as its row was at `revision`."""

    def __init__(
        self,
        core: AccessCore,
        path: str,
        mount: PkiMount,
        name: OwnedName,
        owned: OwnedCertificate,
        revision: int,
    ) -> None:
        self._core = core
        self._path = path
        self._mount = mount
        self._name = name
        self.owned = owned
        self.revision = revision
        self._certificates = owned.certificates()
        self._request_path = f"{path}/{'issue' if owned.key else 'sign'}/{name.role}"
        self._data: JSON = (owned.names or plain_request(name.name)) if owned.key else {"csr": owned.csr}

    @classmethod
    async def of(cls, core: AccessCore, path: str, mount: PkiMount, name: OwnedName) -> Renewal:
        return cls(core, path, mount, name, *await load(mount, name.row))

    async def check(self) -> issue.Reissue:
        """Returns what `run` would sign, without a change or an audit record.

        Raises AccessDenied if the owner could not issue it on this node, else InvalidArgument.
        """
        await self._check_key()
        if self.owned.policy:
            return await self._plan((await self._export()).subject)
        return await self._plan(await self._core.user_subject(self._name.uid, self._gid()))

    async def run(self) -> None:
        """Renews without a request of the owner. Raises like `check`, and Conflict if the row has changed."""
        if self.owned.policy:
            authorizer = await self._export()
            subject = authorizer.subject
        else:
            gid = self._gid()
            authorizer = await self._core.authorizer(CallerCredentials(uid=self._name.uid, gid=gid))
            subject = await self._core.user_subject(self._name.uid, gid)  # `authorizer` may cache old groups
        await self._renew(authorizer, subject, self.owned, "automatic")

    async def run_for(self, authorizer: Authorizer) -> None:
        """Renews at the owner's request. Raises like `run`, and Busy."""
        if sum(expiry_s(issued) >= self._mount.now_s() for issued in self._certificates) > FORMER_MAX:
            raise errors.Busy(
                f"cannot renew: too many former certificates are still valid (limit {FORMER_MAX}); "
                "wait until one expires"
            )
        await self._renew(
            authorizer, authorizer.subject, owned_by(self._core, authorizer.identity, self.owned), "requested"
        )

    async def has_revoked_chain(self, successor: issue.Reissue | None = None) -> bool:
        """Whether a CA above the certificate is revoked, or with `successor` a CA above that one."""
        if successor is None:
            chain = [x509.load_pem_x509_certificate(text.encode()) for text in self.owned.chain]
        else:
            authority = successor.place.authority
            chain = [authority.certificate(link) for link in authority.chain(successor.place.issuer)]
        return await (await Hierarchy.of(self._core, self._mount)).has_revoked_link(chain)

    @property
    def is_newly_revoked(self) -> bool:
        """Whether one of the certificates is revoked, and `mark_revoked` has yet to store that."""
        rows = map(_revocation_row, self._certificates)
        return not self.owned.is_revoked and any(map(self._mount.storage.stat, rows))

    async def mark_revoked(self) -> None:
        row = self._name.row
        marked = replace(self.owned, is_revoked=True)
        await self._mount.storage.commit({row: marked.packed()}, {row: self.revision})

    async def _export(self) -> Authorizer:
        """Returns the rights of the export that owns the certificate. Raises AccessDenied if it is gone."""
        owner = ExportOwner(self._name.uid, self.owned.policy)
        authorizer = await self._core.policy_authorizer(owner.policy)
        if not authorizer.may(SecretsOperation.READ, owner.proof_path(self._path, self._name.role)):
            raise errors.AccessDenied("the certificate's export is deleted, or no longer has the role")
        return authorizer

    def _gid(self) -> int:
        """Returns the owner's gid. Raises AccessDenied if the uid may be somebody else on this host."""
        core = self._core
        owned = self.owned
        account = self._core.account(self._name.uid)
        user, groups = (account.name, account.groups) if account else ("", ())
        if owned.user is None:  # another host may know the name under which the owner is disabled
            is_owner = bool(user) or core.store.is_only_member or not core.opened().identities.index.revision
        else:
            is_owner = user == owned.user
        if not is_owner:
            raise errors.AccessDenied("the account of the certificate's owner was removed or renamed")
        if owned.gid is not None and (not owned.is_member or str(owned.gid) in groups):
            return owned.gid
        return int(groups[0]) if groups else _NO_GID

    async def _check_key(self) -> None:
        """Raises InvalidArgument if the key was revoked, may have been, or cannot be certified again."""
        if self.owned.is_revoked or self.is_newly_revoked:
            raise errors.InvalidArgument("the certificate, or an earlier one for the same key, was revoked")
        if await tidy.may_have_removed(self._mount, self._certificates[0]):
            raise errors.InvalidArgument(
                "the certificate has expired, and tidy may have removed its revocation"
            )
        if not (self.owned.key or self.owned.csr):
            raise errors.InvalidArgument(
                "the certificate was signed by an earlier release, which did not keep its CSR"
            )

    async def _plan(self, owner: Subject) -> issue.Reissue:
        decision = decide(owner, SecretsOperation.UPDATE, self._request_path, data=self._data)
        if not decision.is_allowed:
            raise decision.refusal()
        return await issue.reissue(
            self._mount, owner.identity, self._name.role, self._data, self._certificates[0]
        )

    async def _renew(
        self, authorizer: Authorizer, owner: Subject, owned: OwnedCertificate, kind: str
    ) -> None:
        mount = self._mount
        row = self._name.row
        with authorizer.record(SecretsOperation.UPDATE, self._request_path) as entry:
            entry.add(details=json.dumps({"renewal": kind}))
            await self._check_key()
            response, rows = await (await self._plan(owner)).sign(mount)
            data = response.data or {}
            now_s = mount.now_s()
            valid = [issued for issued in self._certificates if expiry_s(issued) >= now_s]
            expired = [issued for issued in self._certificates if expiry_s(issued) < now_s]
            renewed = replace(
                owned,
                certificate=data["certificate"],
                chain=data["ca_chain"],
                expiration=data["expiration"],
                time_ns=mount.clock.time_ns(),
                former=[issued.public_bytes(Encoding.PEM).decode() for issued in valid],
                host=self._core.host(),
            )
            gone = {path: None for issued in expired for path in certificate_rows(issued)}
            absent = dict.fromkeys([*rows, *map(_revocation_row, self._certificates)], 0)
            # It is one commit, so a node that comes second leaves no certificate behind.
            await mount.storage.commit(
                {**gone, **rows, row: renewed.packed()}, {**absent, row: self.revision}
            )
            entry.add(details=json.dumps({"renewal": kind, "serial_number": data["serial_number"]}))
            await self._core.opened().leases.begin(response, self._path, self._request_path, owner.identity)


def _revocation_row(certificate: x509.Certificate) -> str:
    return f"revoked/{serial_path(certificate.serial_number)}"
