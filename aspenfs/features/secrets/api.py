"""What secrets/ offers to other features: its files for a client, a KV mount's kind, and SSH authorities."""

from typing import Final, Protocol

from cryptography.hazmat.primitives.serialization import SSHCertificate

from aspenfs import errors
from aspenfs.access.core import fields
from aspenfs.access.core.router import AccessCore
from aspenfs.features.secrets.core.kv.mount_options import is_unversioned as is_unversioned
from aspenfs.features.secrets.core.pki.owned import ExportOwner as ExportOwner
from aspenfs.features.secrets.core.ssh.engine import SshEngine
from aspenfs.features.secrets.core.ssh.keys import PublicKey, wire_form
from aspenfs.features.secrets.core.ssh.keys import public_text as public_text
from aspenfs.features.secrets.tree.pki import PUBLIC
from aspenfs.features.secrets.tree.scope import SecretsScope as SecretsScope
from aspenfs.features.secrets.tree.tree import SecretsTree as SecretsTree
from aspenfs.features.secrets.tree.writers import DraftCopy as DraftCopy
from aspenfs.features.secrets.tree.writers import SecretWriter as SecretWriter

PUBLIC_PKI_FILES: Final = tuple(PUBLIC)


class SshAuthority(Protocol):
    async def public_key(self) -> str: ...


async def ssh_authority(core: AccessCore, path: str) -> SshAuthority:
    """Returns the authority of the SSH engine at `path`, for a caller that trusts its principals.

    Raises Sealed, and InvalidArgument if there is none, or if one of its roles signs for any principal.
    """
    await core.seal.prepare()
    mounts = core.opened().mounts
    mount = (await mounts.table()).get(path)
    if mount is None or not isinstance(engine := mounts.engine(mount), SshEngine):
        raise errors.InvalidArgument(f"{path}/ is no secrets engine of the type ssh")
    for name in engine.role_names():
        role = await engine.role(name)
        if role.allow_user_certificates and "*" in fields.texts({"": role.allowed_users}, ""):
            raise errors.InvalidArgument(
                f"{path}/roles/{name} has allowed_users=*, so its users could become anybody: "
                "give git an engine of its own"
            )
    return engine


def certified_key(certificate: SSHCertificate) -> bytes:
    """Returns the key of a certificate in SSH's wire form."""
    key = certificate.public_key()
    assert isinstance(key, PublicKey)
    return wire_form(key)
