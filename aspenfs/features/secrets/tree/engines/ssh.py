"""An SSH mount as files. NAME is the certificate's principal, or several with commas.

    <mount>/ca.pub                          readable by everybody
    <mount>/roles/<role>/NAME/              mkdir(1) issues a key with a certificate, rmdir(1) forgets them:
        id id.pub id-cert.pub expires
    <mount>/roles/<role>/sign/NAME.pub      a public key written to this file is signed into NAME-cert.pub

As in a PKI mount, these files are stored, encrypted, and visible only to the uid that requested them.
"""

import json
import os
import stat
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final, override

from cryptography.hazmat.primitives import serialization

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.request import JSON, SecretsOperation
from aspenfs.features.access.core.router import Authorizer
from aspenfs.features.secrets.core.pki.keys import KeyKind
from aspenfs.features.secrets.core.ssh import keys
from aspenfs.features.secrets.core.ssh.engine import AUTHORITY, ROLES, SshEngine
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
from aspenfs.vfs.bytes_file import FrozenFile
from aspenfs.vfs.tree import OpenFile

_ISSUED: Final = "files/"  # rows: files/<uid>/<role>/NAME and files/<uid>/<role>/sign/NAME-cert.pub
_CERTIFICATE: Final = "-cert.pub"
_FILES: Final = ("expires", "id", "id-cert.pub", "id.pub")
# mkdir(1) makes the first of these that the role allows.
_KINDS: Final = (
    KeyKind("ed25519", 0),
    *(KeyKind("ec", bits) for bits in (256, 384, 521)),
    *(KeyKind("rsa", bits) for bits in (3072, 4096, 2048, 8192)),
)


class SshView(EngineView):
    """Shows one SSH mount as files and directories that issue and sign certificates."""

    def __init__(self, place: ViewContext) -> None:
        assert isinstance(place.engine, SshEngine)
        self._mount = place.mount
        self._engine = place.engine
        self._storage = place.storage
        self._clock = place.clock

    def _row(self, authorizer: Authorizer, path: str) -> str:
        return f"{_ISSUED}{authorizer.identity.uid}/{path.removeprefix('roles/')}"

    # --- looking ---

    @override
    async def find(self, authorizer: Authorizer, path: str) -> ViewStat:
        match path.split("/"):
            case [""]:
                return directory(listed=True)
            case ["ca.pub"] if self._storage.stat(AUTHORITY):
                return public_file((await self._engine.public_key()).encode())
            case ["roles"]:
                return directory(listed=authorizer.may(SecretsOperation.LIST, f"{self._mount}/roles/"))
            case ["roles", role] | ["roles", role, "sign"] if self._may_use(authorizer, role):
                return directory(listed=True)
            case ["roles", role, "sign", file] if _is_request(file) and self._may_use(authorizer, role):
                return ViewStat(stat.S_IFREG | 0o200)  # it takes a key, and keeps none
            case ["roles", _, _] if self._storage.stat(self._row(authorizer, path)):
                return directory(listed=True)
            case ["roles", _, _, _]:
                content, time_ns = await self._file(authorizer, path)
                return ViewStat(stat.S_IFREG | 0o400, len(content), time_ns)
        raise errors.NotFound(path)

    def _may_use(self, authorizer: Authorizer, role: str) -> bool:
        return self._storage.stat(ROLES + role) is not None and any(
            authorizer.may(SecretsOperation.UPDATE, f"{self._mount}/{verb}/{role}")
            for verb in ("issue", "sign")
        )

    async def _file(self, authorizer: Authorizer, path: str) -> tuple[bytes, int]:
        """Returns the content and the time of one of the caller's files. Raises NotFound."""
        parent, _, name = path.rpartition("/")
        # A signed certificate has a row of its own. The files of an issued key share their directory's.
        entry = await self._storage.get(
            self._row(authorizer, path if path.split("/")[2] == "sign" else parent)
        )
        stored = json.loads(entry.value) if entry is not None else {"files": {}}
        if name not in stored["files"]:
            raise errors.NotFound(path)
        return stored["files"][name].encode(), stored["time_ns"]

    @override
    async def names(self, authorizer: Authorizer, path: str) -> NamePager:
        match path.split("/"):
            case [""]:
                return fixed_names(["ca.pub", "roles"] if self._storage.stat(AUTHORITY) else ["roles"])
            case ["roles"]:
                listed = await authorizer.request(SecretsOperation.LIST, f"{self._mount}/roles")
                return fixed_names((listed.data or {})["keys"])
            case ["roles", _]:
                return partial(self._listed, self._row(authorizer, f"{path}/"), ["sign"])
            case ["roles", _, "sign"]:
                return partial(self._listed, self._row(authorizer, f"{path}/"), [])
        return fixed_names(_FILES)

    def _listed(
        self, prefix: str, first: Sequence[str], after: str, limit: int
    ) -> tuple[Sequence[str], str | None]:
        names = self._storage.names(prefix, after=after, limit=limit)
        shown = [name for name in names if not name.endswith("/")]
        return [*(() if after else first), *shown], names[-1] if len(names) == limit else None

    @override
    async def open(self, authorizer: Authorizer, path: str, flags: int) -> OpenFile:
        if flags & os.O_ACCMODE != os.O_RDONLY:
            return await self.create(authorizer, path, flags)
        if path == "ca.pub":
            return FrozenFile(
                (await authorizer.request(SecretsOperation.READ, f"{self._mount}/public_key")).body or b""
            )
        with authorizer.record(SecretsOperation.READ, f"{self._mount}/{path}"):  # its owner needs no policy
            return FrozenFile((await self._file(authorizer, path))[0])

    # --- issuing and signing ---

    async def _certify(
        self, authorizer: Authorizer, verb: str, role: str, principals: str, data: JSON
    ) -> JSON:
        """Requests a user certificate, or a host certificate if the role has no others."""
        cert_type = "user" if (await self._engine.role(role)).allow_user_certificates else "host"
        data = {"cert_type": cert_type, "valid_principals": principals, **data}
        return (
            await authorizer.request(SecretsOperation.UPDATE, f"{self._mount}/{verb}/{role}", data)
        ).data or {}

    async def _keep(self, authorizer: Authorizer, path: str, files: Mapping[str, str]) -> None:
        stored = {"files": files, "time_ns": self._clock.time_ns()}
        await self._storage.commit({self._row(authorizer, path): json.dumps(stored).encode()})

    @override
    async def make_directory(self, authorizer: Authorizer, path: str) -> None:
        match path.split("/"):
            case ["roles", _, name] if name == "sign" or self._storage.stat(self._row(authorizer, path)):
                raise errors.AlreadyExists(path)
            case ["roles", role, name]:
                kind = next(filter((await self._engine.role(role)).allows, _KINDS), _KINDS[0])
                data = {"key_type": kind.type, "key_bits": kind.bits}
                issued = await self._certify(authorizer, "issue", role, name, data)
                certificate = serialization.load_ssh_public_identity(issued["signed_key"].encode())
                assert isinstance(certificate, serialization.SSHCertificate)
                files = {
                    "expires": fields.show_time(certificate.valid_before * 1_000_000_000) + "\n",
                    "id": issued["private_key"],
                    "id-cert.pub": issued["signed_key"],
                    "id.pub": keys.public_text(certificate.public_key()),
                }
                await self._keep(authorizer, path, files)
            case _:
                raise errors.AccessDenied(path)

    @override
    async def create(self, authorizer: Authorizer, path: str, flags: int) -> OpenFile:
        match path.split("/"):
            case ["roles", role, "sign", file] if _is_request(file):
                return SubmissionFile(partial(self._sign, authorizer, role, file.removesuffix(".pub")))
        raise errors.AccessDenied(f"{path}: only sign/NAME.pub can be written")

    async def _sign(self, authorizer: Authorizer, role: str, name: str, key: bytes) -> None:
        signed = await self._certify(
            authorizer, "sign", role, name, {"public_key": key.decode(errors="replace")}
        )
        file = name + _CERTIFICATE
        await self._keep(authorizer, f"roles/{role}/sign/{file}", {file: signed["signed_key"]})

    @override
    async def truncate(self, authorizer: Authorizer, path: str, size: int) -> None:
        """Does nothing, so that a shell's `>`, which truncates first, works."""

    @override
    async def remove_directory(self, authorizer: Authorizer, path: str) -> None:
        """Forgets a key or a certificate of the caller's. Copies of them stay valid until they expire."""
        if self._storage.stat(row := self._row(authorizer, path)) is None:
            raise errors.AccessDenied(f"{path}: only NAME/ and sign/NAME-cert.pub can be removed")
        with authorizer.record(SecretsOperation.DELETE, f"{self._mount}/{path}"):
            await self._storage.commit({row: None})

    remove = remove_directory


def _is_request(file: str) -> bool:
    return file.endswith(".pub") and not file.endswith(_CERTIFICATE)
