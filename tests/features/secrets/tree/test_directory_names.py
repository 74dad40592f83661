"""The name of a certificate's directory chooses its names, and its key is there in both forms."""

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from aspenfs import errors
from aspenfs.vfs.tree import SetAttr
from tests.features.secrets.core.pki.place import certificate
from tests.features.secrets.tree.user import as_root

WEB = {"allowed_domains": "example.com,app,other.org", "allow_subdomains": True, "allow_bare_domains": True}
ANY_TEXT = {"cn_validations": "disabled"}


async def prepare(root, role, **constraints):
    ca = {"common_name": "Example CA", "key_type": "ec", **constraints}
    await root.api("update", "pki/root/generate/internal", ca)
    await root.api("update", "pki/roles/web", {"key_type": "ec", "ttl": "1h", **role})


async def names_in(root, name):
    issued = certificate((await root.read(f"pki/roles/web/{name}/cert.pem")).decode())
    lists = [added.value for added in issued.extensions if added.oid == x509.SubjectAlternativeName.oid]
    alternatives = [f"{type(one).__name__[:2]}:{one.value}" for found in lists for one in found]
    return " ".join([issued.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)[0].value, *alternatives])


@pytest.mark.parametrize(
    ("role", "name", "expected"),
    [
        (WEB, "a.example.com", "a.example.com DN:a.example.com"),
        (WEB, "a.example.com,*.example.com", "a.example.com DN:a.example.com DN:*.example.com"),
        (WEB, "10.0.0.5,example.com,::1", "example.com DN:example.com IP:10.0.0.5 IP:::1"),
        (WEB, "app", "app"),
        ({"allow_any_name": True}, "10.0.0.5", "10.0.0.5 IP:10.0.0.5"),
        (ANY_TEXT, "Doe, John", "Doe, John"),
        (ANY_TEXT, "Doe,John", "Doe,John"),
    ],
)
def test_a_directory_gets_its_names_and_keeps_them_at_a_renewal(role, name, expected):
    @as_root
    async def _(root):
        await prepare(root, role, permitted_dns_domains="example.com")
        await root.mkdir(f"pki/roles/web/{name}")
        assert await names_in(root, name) == expected
        await root.change(f"pki/roles/web/{name}", SetAttr(mtime_ns=1))
        assert await names_in(root, name) == expected


@pytest.mark.parametrize(
    ("role", "name", "cause"),
    [
        (WEB, "a.example.com,b.example.net", "b.example.net not allowed by this role"),
        (WEB, "a.example.com,other.org", "name constraints"),
        (WEB, "other.org", "name constraints"),
        (WEB, "localhost", "name constraints"),
        (WEB, "postgres", "not allowed by this role"),
        (WEB, "a.example.com,", "not allowed by this role"),
        (WEB | {"client_flag": False}, "app", "name constraints"),
        (WEB | {"allow_ip_sans": False}, "a.example.com,10.0.0.5", "IP Subject"),
    ],
)
def test_role_and_issuer_limit_each_name(role, name, cause):
    @as_root
    async def _(root):
        await prepare(root, role, permitted_dns_domains="example.com")
        with pytest.raises(errors.InvalidArgument, match=cause):
            await root.mkdir(f"pki/roles/web/{name}")


@pytest.mark.parametrize("key_type", ["ec", "rsa", "ed25519"])
def test_the_key_is_also_in_pkcs8_for_its_owner_alone(key_type):
    @as_root
    async def _(root):
        await prepare(root, WEB | {"key_type": key_type})
        await root.mkdir(place := "pki/roles/web/example.com")
        usual, pkcs8 = await root.read(f"{place}/key.pem"), await root.read(f"{place}/key.pkcs8.pem")
        assert pkcs8.startswith(b"-----BEGIN PRIVATE KEY-----\n")
        assert (usual == pkcs8) == (key_type == "ed25519")
        assert (
            load_pem_private_key(pkcs8, None).public_key() == load_pem_private_key(usual, None).public_key()
        )
        assert (await root.stat(f"{place}/key.pkcs8.pem")).mode == (await root.stat(f"{place}/key.pem")).mode
        with pytest.raises(errors.NotFound):
            await root.read("pki/files/0/web/example.com/key.pkcs8.pem")
        with pytest.raises(errors.NotFound):
            await (await root.other({"pki/issue/web": "update"})).read(f"{place}/key.pkcs8.pem")
