"""roots.pem, crls.pem and the renewals follow chains across PKI engines, as CAs come and go."""

import re
from functools import partial

import pytest
from cryptography import x509

from aspenfs.features.secrets.service.renewer import CertificateRenewer
from tests.features.secrets.tree.user import as_root

PLACE = "issuing/roles/web/a.example"


class Authorities:
    """The engines pki/ with the root R1, issuing/ with its intermediate I1, and an empty other/."""

    def __init__(self, root):
        self.root = root
        self.renewer = CertificateRenewer(root.api.core, tuple)

    async def write(self, path, **data):
        return (await self.root.api("update", path, data)).data

    async def start(self, imports_root=False):
        for engine in ("issuing", "other"):
            await self.write(f"sys/mounts/{engine}", type="pki")
        self.first_root = await self.new_root("R1")
        self.first = await self.new_intermediate("I1", imports_root=imports_root)
        await self.write("issuing/roles/web", allow_any_name=True, key_type="ec", ttl="72h")
        await self.root.mkdir(PLACE)
        return self

    async def new_root(self, name, engine="pki", ttl="1000h"):
        ca = {"common_name": name, "issuer_name": name, "key_type": "ec", "ttl": ttl}
        return await self.write(f"{engine}/root/generate/internal", **ca)

    async def new_intermediate(self, name, parent="R1", imports_root=False):
        request = await self.write("issuing/intermediate/generate/internal", common_name=name, key_type="ec")
        signed = await self.write(f"pki/issuer/{parent}/sign-intermediate", csr=request["csr"], ttl="900h")
        text = "\n".join(signed["ca_chain"]) if imports_root else signed["certificate"]
        imported = await self.write("issuing/intermediate/set-signed", certificate=text)
        return {**signed, "id": imported["imported_issuers"][0]}

    async def listed(self, path):
        """Returns the names of the roots in a file, or of the CAs whose CRLs it has."""
        load = x509.load_pem_x509_crl if path.endswith("crls.pem") else x509.load_pem_x509_certificate
        blocks = re.findall(rb"(?s)-----BEGIN.*?-----END.*?\n", await self.root.read(path))
        return " ".join(sorted(load(block).issuer.rfc4514_string()[3:] for block in blocks))

    async def files(self, engine):
        return await self.listed(f"{engine}/roots.pem"), await self.listed(f"{engine}/crls.pem")

    async def signer(self):
        """Lets the renewer work, and returns the name of the CA that has signed the service's certificate."""
        await self.renewer.renew_due()
        return await self.listed(f"{PLACE}/cert.pem")

    def warning(self):
        return "".join(problem.cause for problem in self.renewer.warnings())


@pytest.mark.parametrize("imports_root", [False, True])
@pytest.mark.parametrize("ending", ["revoke", "delete", "delete with its key"])
def test_the_files_have_both_generations_until_the_first_root_is_withdrawn(ending, imports_root):
    @as_root
    async def _(root):
        cas = await Authorities(root).start(imports_root)
        await cas.new_root("R2")
        assert await cas.files("pki") == ("R1 R2", "I1 R1 R2")
        assert await cas.files("issuing") == ("R1", "I1 R1")
        await cas.new_intermediate("I2", "R2", imports_root)
        assert await cas.files("pki") == await cas.files("issuing") == ("R1 R2", "I1 I2 R1 R2")
        if ending == "revoke":
            await cas.write("pki/issuer/R1/revoke")
            assert await cas.files("pki") == await cas.files("issuing") == ("R2", "I2 R2")
            return
        await root.api("delete", "pki/issuer/R1")
        if ending == "delete with its key":
            await root.api("delete", f"pki/key/{cas.first_root['key_id']}")
        assert await cas.files("pki") == ("R2", "I2 R2")
        assert await cas.listed("issuing/roots.pem") == "R2"


def test_a_root_from_outside_is_listed_and_an_expired_one_is_not():
    @as_root
    async def _(root):
        cas = await Authorities(root).start(imports_root=True)
        await root.api("delete", "sys/mounts/pki")
        await cas.new_root("Brief", "issuing", "1h")
        assert await cas.files("issuing") == ("Brief R1", "Brief I1")
        root.api.clock.advance_ms(3_601_000)
        assert await cas.files("issuing") == ("R1", "I1")


def test_an_engine_without_their_keys_neither_adds_a_root_nor_revokes_a_chain():
    @as_root
    async def _(root):
        cas = await Authorities(root).start()
        await cas.new_root("Other", "other")
        crossed = await cas.write("other/root/sign-self-issued", certificate=cas.first_root["certificate"])
        bundle = "\n".join(made["certificate"] for made in (crossed, cas.first_root, cas.first))
        imported = await cas.write("other/issuers/import/cert", pem_bundle=bundle)
        assert await cas.files("issuing") == ("R1", "I1 R1")
        for issuer in imported["imported_issuers"]:
            await cas.write(f"other/issuer/{issuer}/revoke")
        assert await cas.files("issuing") == ("R1", "I1 R1")
        assert (await cas.signer(), cas.warning()) == ("I1", "")


@pytest.mark.parametrize(
    ("place", "crls"), [("own engine", "I1 I2 R1 R2"), ("parent", "I2 R1 R2"), ("root", "I2 R2")]
)
def test_a_certificate_with_a_revoked_chain_is_renewed_at_once_or_the_status_says_why_not(place, crls):
    @as_root
    async def _(root):
        cas = await Authorities(root).start()
        await cas.new_root("R2")
        second = await cas.new_intermediate("I2", "R2")
        assert (await cas.signer(), cas.warning()) == ("I1", "")
        before = await root.read(f"{PLACE}/cert.pem")
        await {
            "own engine": partial(cas.write, f"issuing/issuer/{cas.first['id']}/revoke"),
            "parent": partial(cas.write, "pki/revoke", serial_number=cas.first["serial_number"]),
            "root": partial(cas.write, "pki/issuer/R1/revoke"),
        }[place]()
        assert await cas.listed("issuing/crls.pem") == crls
        await cas.signer()
        assert await root.read(f"{PLACE}/cert.pem") == before
        assert "a CA of its chain is revoked, and " in cas.warning()
        await cas.write("issuing/config/issuers", default=second["id"])
        assert (await cas.signer(), cas.warning()) == ("I2", "")
        assert await cas.renewer.renew_due() > root.api.clock.time_ns() / 1e9 + 35 * 3600


def test_each_certificate_names_the_crl_of_its_own_issuer():
    @as_root
    async def _(root):
        cas = Authorities(root)
        url = "http://ca.example/v1/pki/issuer/{{issuer_id}}/crl/der"
        await cas.write("pki/config/urls", enable_templating=True, crl_distribution_points=url)
        await cas.start()
        for made in (cas.first_root, cas.first):
            extensions = x509.load_pem_x509_certificate(made["certificate"].encode()).extensions
            [point] = extensions.get_extension_for_class(x509.CRLDistributionPoints).value
            assert point.full_name[0].value == url.replace("{{issuer_id}}", cas.first_root["issuer_id"])
