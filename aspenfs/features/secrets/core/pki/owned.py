"""The rows of the certificates that local users have in the FUSE mount. `renewal.py` renews them.

    files/UID/ROLE/NAME           from mkdir(1), with its private key
    files/UID/ROLE/signed/NAME    from a CSR

For the certificates of an export, a number above all uids stands in place of UID.

A row is a JSON object. Release 0.3.0 writes its first five fields and ignores the others.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Final, NamedTuple

from cryptography import x509

from aspenfs import errors
from aspenfs.features.access.core.request import DONE, SecretsRequest, SecretsResponse
from aspenfs.features.secrets.core.pki.handlers import revocation
from aspenfs.features.secrets.core.pki.mount import PkiMount, retry_on_conflict
from aspenfs.features.secrets.core.pki.state import from_known_fields
from aspenfs.state_machine import slots

ROWS: Final = "files/"
SIGNED: Final = "signed/"


class OwnedName(NamedTuple):
    """Identifies a certificate in one PKI mount. `name` begins with `SIGNED` if it came from a CSR."""

    uid: int
    role: str
    name: str

    @classmethod
    def of_row(cls, row: str) -> OwnedName:
        uid, role, name = row.removeprefix(ROWS).split("/", 2)
        return cls(int(uid), role, name)

    @property
    def row(self) -> str:
        return f"{ROWS}{self.uid}/{self.role}/{self.name}"


class ExportOwner(NamedTuple):
    """An export as the owner of certificates. A later export of the same name has another `number`."""

    number: int
    policy: str

    def proof_path(self, mount: str, role: str) -> str:
        """Returns the path whose `read` shows that a policy is this export's, and includes the role."""
        return f"{mount}/{ROWS}{self.number}/{role}"


@dataclass(frozen=True, slots=True, kw_only=True)
class OwnedCertificate:
    """The content of a row. Certificates, key and CSR are PEM."""

    certificate: str
    chain: Sequence[str]
    key: str = field(repr=False)
    expiration: int  # in seconds
    time_ns: int  # of the last issuance, and the mtime of the files
    csr: str = ""
    former: Sequence[str] = ()  # replaced certificates that were still valid at the last renewal
    is_revoked: bool = False  # outlasts the row of the revocation, which tidy removes
    host: str = ""  # the node that has signed it
    user: str | None = None  # the name of the owner's account: "" without one, None from release 0.3.0
    gid: int | None = None  # of the owner's process
    is_member: bool = False  # whether the account was a member of that group
    policy: str = ""  # of the export that owns it, in place of a user
    names: Mapping[str, str] | None = None  # the request of mkdir(1), unless it had only the common name

    def packed(self) -> bytes:
        return json.dumps(asdict(self)).encode()

    def certificates(self) -> list[x509.Certificate]:
        """Returns the present certificate and then the former ones. All have the same key."""
        return [x509.load_pem_x509_certificate(text.encode()) for text in (self.certificate, *self.former)]


async def load(mount: PkiMount, row: str) -> tuple[OwnedCertificate, int]:
    """Returns the content of a row and its revision. Raises NotFound."""
    entry = await mount.storage.get(row)
    if entry is None:
        raise errors.NotFound(f"no user has the certificate {row}")
    return from_known_fields(OwnedCertificate, json.loads(entry.value)), entry.revision


async def give_up(mount: PkiMount, row: str) -> None:
    """Revokes the valid certificates of a row, also that of a simultaneous renewal, and deletes the row."""

    async def attempt() -> None:
        owned, revision = await load(mount, row)
        for certificate in owned.certificates():
            await revocation.revoke_issued(mount, certificate)
        with slots.completing():
            await mount.storage.commit({row: None}, {row: revision})

    await retry_on_conflict(attempt)


async def delete(mount: PkiMount, request: SecretsRequest, name: str) -> SecretsResponse:
    """Handles DELETE of `files/UID/ROLE/NAME`, by which an administrator removes a user's certificate."""
    await give_up(mount, ROWS + name)
    return DONE
