"""A PKI mount as files.

    <mount>/ca.pem chain.pem crl.pem crl.der    readable by everybody: those of the default issuer
    <mount>/roots.pem crls.pem                  likewise, for all issuers (`core/pki/hierarchy.py`)
    <mount>/roles/<role>/www.example.com/       mkdir(1) issues, touch(1) renews, rmdir(1) revokes:
        cert.pem key.pem key.pkcs8.pem chain.pem full.pem combined.pem expires
    <mount>/roles/<role>/csr/NAME.csr           a CSR written to this file is signed into NAME.pem
    <mount>/files/<uid>/<role>/<name>/          for administrators: everybody's, without the key

A certificate below roles/ is visible only to the uid that requested it, on every host, until that user
removes it. The private key is stored, encrypted, since programs reread it when they start.
`core/pki/owned.py` has the rows, and `service/renewer.py` renews them.
"""

import os
import stat
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final, override

from cryptography.hazmat.primitives.serialization import load_pem_private_key

from aspenfs import errors
from aspenfs.crypto import pem
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.request import SecretsOperation, SecretsRequest, SecretsResponse
from aspenfs.features.access.core.router import Authorizer
from aspenfs.features.secrets.core.pki import directory_names, keys, owned
from aspenfs.features.secrets.core.pki.directory_names import NameFields
from aspenfs.features.secrets.core.pki.engine import PkiEngine
from aspenfs.features.secrets.core.pki.hierarchy import Hierarchy
from aspenfs.features.secrets.core.pki.mount import retry_on_conflict
from aspenfs.features.secrets.core.pki.owned import SIGNED, ExportOwner, OwnedCertificate, OwnedName
from aspenfs.features.secrets.core.pki.renewal import Renewal, owned_by
from aspenfs.features.secrets.tree.engine_view import (
    EngineView,
    NamePager,
    ViewContext,
    ViewStat,
    directory,
    fixed_names,
    public_file,
)
from aspenfs.features.secrets.tree.request_files import SubmissionFile
from aspenfs.state_machine import slots
from aspenfs.state_machine.clocks.cluster_time import agreed_clock
from aspenfs.vfs.bytes_file import FrozenFile
from aspenfs.vfs.tree import OpenFile

ISSUED: Final = owned.ROWS
# The public files, each with the path of the request that reads it and stands in its audit record.
PUBLIC: Final = {
    "ca.pem": "ca/pem",
    "chain.pem": "ca_chain",
    "crl.der": "crl",
    "crl.pem": "crl/pem",
    "crls.pem": "crls.pem",
    "roots.pem": "roots.pem",
}
_BUNDLES: Final = {"crls.pem": Hierarchy.crls, "roots.pem": Hierarchy.roots}  # these have no request
REQUESTS: Final = "csr"
_WITHOUT_KEY: Final = ("cert.pem", "chain.pem", "expires", "full.pem")
_FILES: Final = (*_WITHOUT_KEY, "combined.pem", "key.pem", "key.pkcs8.pem")


class PkiView(EngineView):
    """Shows one PKI mount as files and directories that issue, sign and revoke certificates."""

    _policy = ""  # of the export that owns the certificates, for a client

    def __init__(self, place: ViewContext) -> None:
        self._mount = place.mount
        self._engine = place.engine
        self._storage = place.storage
        self._clock = agreed_clock(place.clock)
        assert isinstance(place.engine, PkiEngine)
        self._pki = place.engine.mount
        self._core = place.core

    async def _ask(
        self, authorizer: Authorizer, operation: SecretsOperation, path: str, data: Mapping[str, Any]
    ) -> SecretsResponse:
        response = await authorizer.request(operation, f"{self._mount}/{path}", data)
        assert not response.errors  # only the paths of single issuers and keys return errors; others raise
        return response

    def _row(self, authorizer: Authorizer, role: str, name: str = "") -> str:
        """Returns the row of the caller's certificate `name` of a role; without a name, the prefix of all."""
        return f"{ISSUED}{authorizer.identity.uid}/{role}/{name}"

    # --- looking ---

    @override
    async def find(self, authorizer: Authorizer, path: str) -> ViewStat:
        match path.split("/"):
            case [""]:
                return directory(listed=True)
            case [name] if name in PUBLIC:
                return public_file(await self._public_content(name))
            case ["roles"]:
                return directory(listed=authorizer.may(SecretsOperation.LIST, f"{self._mount}/roles/"))
            case ["roles", role] if self._may_use(authorizer, role) and self._is_shown(authorizer, role):
                return directory(listed=True)
            case ["roles", role, "csr"] if self._may_use(authorizer, role):
                return directory(listed=True)
            case ["roles", role, "csr", file] if file.endswith(".csr") and self._may_use(authorizer, role):
                return ViewStat(stat.S_IFREG | 0o200)  # it takes a request, and keeps none
            case ["roles", role, "csr", file] if file.endswith(".pem"):
                issued = await self._issued(authorizer, role, file.removesuffix(".pem"), SIGNED)
                return ViewStat(stat.S_IFREG | 0o400, len(_file(issued, "full.pem")), issued.time_ns)
            case ["roles", role, name]:
                await self._issued(authorizer, role, name)
                return directory(listed=True)
            case ["roles", role, name, file] if file in _FILES:
                issued = await self._issued(authorizer, role, name)
                return ViewStat(stat.S_IFREG | 0o400, len(_file(issued, file)), issued.time_ns)
            case ["files", *below] if self._may_see_all(authorizer):
                if not below or self._storage.stat(path) or self._storage.names(f"{path}/", limit=1):
                    return directory(listed=True)
                content, time_ns = await self._file_of_any_owner(path)
                return ViewStat(stat.S_IFREG | 0o400, len(content), time_ns)
        raise errors.NotFound(path)

    async def _public_content(self, name: str) -> bytes:
        if name in _BUNDLES:
            assert self._core is not None
            return await _BUNDLES[name](await Hierarchy.of(self._core, self._pki))
        return _public(name, await self._engine.handle(SecretsRequest(SecretsOperation.READ, PUBLIC[name])))

    def _may_see_all(self, authorizer: Authorizer) -> bool:
        operations = SecretsOperation.READ, SecretsOperation.LIST
        return all(authorizer.may_all(operation, f"{self._mount}/{ISSUED}") for operation in operations)

    async def _file_of_any_owner(self, path: str) -> tuple[bytes, int]:
        """Returns the content and the mtime of a file below files/."""
        row, _, file = path.rpartition("/")
        if file not in _WITHOUT_KEY:
            raise errors.NotFound(path)
        issued, _ = await owned.load(self._pki, row)
        return _file(issued, file), issued.time_ns

    def _may_use(self, authorizer: Authorizer, role: str) -> bool:
        return any(
            authorizer.may(SecretsOperation.UPDATE, f"{self._mount}/{kind}/{role}")
            for kind in ("issue", "sign")
        )

    def _is_shown(self, authorizer: Authorizer, role: str) -> bool:
        """Whether a role exists, or the user still has certificates of a deleted one."""
        return bool(
            self._storage.stat(f"role/{role}") or self._storage.names(self._row(authorizer, role), limit=1)
        )

    async def _issued(self, authorizer: Authorizer, role: str, name: str, kind: str = "") -> OwnedCertificate:
        """Loads one of the caller's certificates. `kind` is SIGNED for one from a CSR."""
        return (await owned.load(self._pki, self._row(authorizer, role, kind + name)))[0]

    @override
    async def names(self, authorizer: Authorizer, path: str) -> NamePager:
        match path.split("/"):
            case [""]:
                return fixed_names([*PUBLIC, "roles", *(["files"] if self._may_see_all(authorizer) else [])])
            case ["files", *_]:
                await self.find(authorizer, path)
                below = {name.rstrip("/") for name in self._storage.names(f"{path}/")}
                if self._storage.stat(path):  # it is the directory of one certificate
                    below.update(_WITHOUT_KEY)
                return fixed_names(sorted(below))
            case ["roles"]:
                try:
                    listing = await self._ask(authorizer, SecretsOperation.LIST, "roles", {})
                except errors.NotFound:
                    return fixed_names(())
                return fixed_names((listing.data or {})["keys"])
            case ["roles", role]:
                return partial(self._listed, self._row(authorizer, role), [REQUESTS], "")
            case ["roles", role, "csr"]:
                return partial(self._listed, self._row(authorizer, role, SIGNED), [], ".pem")
        return fixed_names(_FILES)

    def _listed(
        self, prefix: str, first: Sequence[str], end: str, after: str, limit: int
    ) -> tuple[Sequence[str], str | None]:
        """Returns a page of the names below `prefix`, with `end` added. `first` precedes them all."""
        names = self._storage.names(prefix, after=after, limit=limit)
        page = [name + end for name in names if not name.endswith("/")]
        if not after:
            page = [*first, *page]
        resume_after = names[-1] if len(names) == limit else None
        return page, resume_after

    # --- issuing ---

    @override
    async def make_directory(self, authorizer: Authorizer, path: str) -> None:
        match path.split("/"):
            case ["roles", role, name]:
                row = self._row(authorizer, role, name)
                if self._storage.stat(row) is not None or name == REQUESTS:
                    raise errors.AlreadyExists(path)
                names = await self._further_names(authorizer, role, name)
                request = names or directory_names.plain_request(name)
                issued = await self._ask(authorizer, SecretsOperation.UPDATE, f"issue/{role}", request)
                try:
                    with slots.completing():
                        await self._storage.commit(
                            {row: self._packed(authorizer, issued, names=names)}, {row: 0}
                        )
                except errors.Conflict:  # a program may have read the key of the other mkdir(1) already
                    raise errors.AlreadyExists(path) from None
            case _:
                raise errors.AccessDenied(path)

    async def _further_names(self, authorizer: Authorizer, role: str, name: str) -> NameFields | None:
        """Returns the request for a directory's name, or None if that is only a common name."""
        if self._core is None or not authorizer.may(SecretsOperation.UPDATE, f"{self._mount}/issue/{role}"):
            return None
        names = await directory_names.request_for(self._pki, role, name, authorizer.identity)
        return None if names == directory_names.plain_request(name) else names

    def _packed(
        self,
        authorizer: Authorizer,
        response: SecretsResponse,
        csr: str = "",
        names: NameFields | None = None,
    ) -> bytes:
        data = response.data or {}
        issued = OwnedCertificate(
            certificate=data["certificate"],
            chain=data["ca_chain"],
            key=data.get("private_key", ""),
            expiration=data["expiration"],
            time_ns=self._clock.time_ns(),
            csr=csr,
            policy=self._policy,
            names=names,
        )
        return (owned_by(self._core, authorizer.identity, issued) if self._core else issued).packed()

    @override
    async def touch(self, authorizer: Authorizer, path: str, mtime_ns: int) -> None:
        match path.split("/"):
            case ["roles", role, name] if name != REQUESTS:
                await retry_on_conflict(
                    partial(self._renew, authorizer, OwnedName.of_row(self._row(authorizer, role, name)))
                )

    async def _renew(self, authorizer: Authorizer, name: OwnedName) -> None:
        assert self._core is not None
        renewal = await Renewal.of(self._core, self._mount, self._pki, name)
        await renewal.run_for(authorizer)

    @override
    async def remove_directory(self, authorizer: Authorizer, path: str) -> None:
        """Revokes one of the caller's certificates. The right to issue with its role, or to revoke, is
        needed.
        """
        match path.split("/"):
            case ["roles", role, name]:
                revoke = f"{self._mount}/revoke"
                if not authorizer.may(SecretsOperation.UPDATE, f"{self._mount}/issue/{role}"):
                    authorizer.require(SecretsOperation.UPDATE, revoke)
                with authorizer.record(SecretsOperation.UPDATE, revoke):
                    await owned.give_up(self._pki, self._row(authorizer, role, name))
            case _:
                raise errors.AccessDenied(path)

    @override
    async def remove(self, authorizer: Authorizer, path: str) -> None:
        match path.split("/"):
            case ["roles", role, "csr", file] if file.endswith(".pem"):
                await self._storage.commit(
                    {self._row(authorizer, role, SIGNED + file.removesuffix(".pem")): None}
                )
            case _:
                raise errors.AccessDenied(
                    f"{path}: cannot be removed on its own; rmdir(1) on its directory revokes the certificate"
                )

    @override
    async def truncate(self, authorizer: Authorizer, path: str, size: int) -> None:
        """Does nothing, so that a shell's `>`, which truncates first, works."""

    # --- open files ---

    @override
    async def open(self, authorizer: Authorizer, path: str, flags: int) -> OpenFile:
        if flags & os.O_ACCMODE != os.O_RDONLY:
            return await self.create(authorizer, path, flags)
        match path.split("/"):
            case [name] if name in _BUNDLES:
                with authorizer.record(SecretsOperation.READ, f"{self._mount}/{name}"):
                    return FrozenFile(await self._public_content(name))
            case [name] if name in PUBLIC:
                response = await self._ask(authorizer, SecretsOperation.READ, PUBLIC[name], {})
                return FrozenFile(_public(name, response))
            case ["roles", role, "csr", file]:
                signed = await self._issued(authorizer, role, file.removesuffix(".pem"), SIGNED)
                return FrozenFile(_file(signed, "full.pem"))
            case ["roles", role, name, file]:
                with authorizer.record(
                    SecretsOperation.READ, f"{self._mount}/{path}"
                ):  # its owner needs no policy
                    return FrozenFile(_file(await self._issued(authorizer, role, name), file))
            case ["files", *_] if self._may_see_all(authorizer):
                await authorizer.check(SecretsOperation.READ, f"{self._mount}/{path}")
                return FrozenFile((await self._file_of_any_owner(path))[0])
        raise errors.AccessDenied(path)

    @override
    async def create(self, authorizer: Authorizer, path: str, flags: int) -> OpenFile:
        match path.split("/"):
            case ["roles", role, "csr", file] if file.endswith(".csr"):
                return SubmissionFile(partial(self.sign, authorizer, role, file.removesuffix(".csr")))
        raise errors.AccessDenied(f"{path}: only csr/NAME.csr can be written")

    async def sign(self, authorizer: Authorizer, role: str, name: str, request: bytes) -> None:
        data = {"csr": request.decode(errors="replace")}
        signed = await self._ask(authorizer, SecretsOperation.UPDATE, f"sign/{role}", data)
        await self._storage.commit(
            {self._row(authorizer, role, SIGNED + name): self._packed(authorizer, signed, data["csr"])}
        )


class ClientPkiView(PkiView):
    """Shows a client the public files, and the certificates of its export, which all its clients share."""

    def __init__(self, owner: ExportOwner, place: ViewContext) -> None:
        super().__init__(place)
        self._owner = owner
        self._policy = owner.policy

    @override
    def _row(self, authorizer: Authorizer, role: str, name: str = "") -> str:
        if not self._may_use(authorizer, role):
            raise authorizer.hide(f"{self._mount}/issue/{role}")
        return f"{ISSUED}{self._owner.number}/{role}/{name}"

    @override
    def _may_use(self, authorizer: Authorizer, role: str) -> bool:
        is_holder = authorizer.may(SecretsOperation.READ, self._owner.proof_path(self._mount, role))
        return is_holder and super()._may_use(authorizer, role)

    @override
    async def find(self, authorizer: Authorizer, path: str) -> ViewStat:
        is_of_requests = path.split("/")[2:3] == [REQUESTS]
        is_of_certificates = path.startswith("roles/") and not is_of_requests
        if path not in PUBLIC and not is_of_certificates:
            raise errors.NotFound(path)
        return await super().find(authorizer, path)

    @override
    async def names(self, authorizer: Authorizer, path: str) -> NamePager:
        match path.split("/"):
            case ["roles", role]:
                return partial(self._listed, self._row(authorizer, role), [], "")
        return fixed_names(_FILES)


def _public(name: str, response: SecretsResponse) -> bytes:
    body = response.body or b""
    return body + b"\n" if name.endswith(".pem") and body and not body.endswith(b"\n") else body


def _file(issued: OwnedCertificate, name: str) -> bytes:
    if name == "key.pkcs8.pem":
        return _pkcs8(issued.key)
    chain = "".join(f"{part.strip()}\n" for part in issued.chain if part.strip())
    certificate = issued.certificate.strip() + "\n"
    key = issued.key.strip() + "\n"
    texts = {
        "cert.pem": certificate,
        "chain.pem": chain,
        "combined.pem": certificate + chain + key,
        "expires": fields.show_time(issued.expiration * 1_000_000_000) + "\n",
        "full.pem": certificate + chain,
        "key.pem": key,
    }
    return texts[name].encode()


def _pkcs8(stored: str) -> bytes:
    """Converts a private key in PEM to PKCS #8, the only form that Java reads."""
    key = load_pem_private_key(stored.encode(), None, unsafe_skip_rsa_key_validation=True)  # we have made it
    assert isinstance(key, keys.PrivateKey)
    return f"{pem.pem('PRIVATE KEY', keys.to_pkcs8(key))}\n".encode()
