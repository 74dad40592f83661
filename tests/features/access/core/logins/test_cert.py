"""Logins by a certificate whose key is already proven: chains, constraints, revocation and renewal."""

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import ExtendedKeyUsageOID

from aspenfs import errors
from aspenfs.features.access.core.logins.cert.method import METHOD
from aspenfs.features.access.core.router import CallerCredentials
from tests.support.secrets.client_certificates import CA, DAY, NOW, Made
from tests.support.secrets.cores import Secrets
from tests.support.secrets.engines import run

FOR_SERVERS = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH])


async def prepared(certificate, **role):
    secrets = await Secrets().init()
    await secrets("update", "sys/auth/cert", {"type": "cert"})
    await secrets("update", "auth/cert/certs/web", {"certificate": certificate, **role})
    return secrets


async def login(secrets, chain, **data):
    """The login's `auth`, or None for the one refusal."""
    try:
        caller = CallerCredentials(remote="192.0.2.1", certificates=chain)
        return (await secrets("update", "auth/cert/login", data, caller=caller)).auth
    except errors.InvalidArgument as error:
        if str(error) != METHOD.refusal:
            raise
        return None


async def renew(secrets, auth, chain):
    caller = CallerCredentials(auth["client_token"], certificates=chain)
    await secrets("update", "auth/token/renew-self", caller=caller)


def test_only_a_valid_chain_to_a_trusted_authority_logs_in():
    async def main():
        root = Made("CN=root", None, CA)
        secrets, ann = await prepared(root.pem, policies="web"), Made("CN=ann", Made("CN=sub", root, CA))
        auth = await login(secrets, ann.chain[:2], name="WEB")
        assert (auth["policies"], auth["metadata"]["common_name"]) == (["default", "web"], "ann")
        narrow = Made("CN=narrow", root, CA, x509.NameConstraints([x509.DNSName("example.org")], None))
        assert await login(secrets, Made("CN=a.example.org", narrow).chain)
        assert await login(secrets, Made("CN=ann", narrow).chain)
        excluding = Made("CN=excluding", root, CA, x509.NameConstraints(None, [x509.DNSName(".example.org")]))
        assert await login(secrets, Made("CN=example.org", excluding).chain)
        refused = {
            "foreign": Made("CN=ann", Made("CN=other", None, CA)),
            "forged": Made("CN=ann", Made("CN=root", None, CA)),
            "signed by a client": Made("CN=bob", ann),
            "expired": Made("CN=ann", root, begin=NOW - 3 * DAY),
            "early": Made("CN=ann", root, begin=NOW + DAY),
            "expired signer": Made("CN=ann", Made("CN=old", root, CA, begin=NOW - 3 * DAY)),
            "for servers": Made("CN=ann", root, FOR_SERVERS),
            "signer for servers": Made("CN=ann", Made("CN=servers", root, CA, FOR_SERVERS)),
            "no signatures": Made("CN=ann", root, x509.KeyUsage(False, False, True, *[False] * 6)),
            "outside the constraints": Made("CN=a.example.com", narrow),
            "only ending alike": Made("CN=notexample.org", narrow),
            "excluded": Made("CN=A.Example.org", Made("CN=below", excluding, CA)),
            "weak": Made("CN=ann", root, curve=ec.SECP192R1),
            "two names": Made("CN=ann,CN=bob", root),
        }
        assert [name for name, made in refused.items() if await login(secrets, made.chain)] == []
        for chain in ann.chain[:1], (b"junk",), ann.chain * 3:
            assert not await login(secrets, chain)
        assert not await login(secrets, ann.chain, name="other")

    run(main)


def test_single_certificate_trusts_neither_its_signer_nor_what_it_signs():
    async def main():
        root = Made("CN=root", None, CA)
        ann = Made("CN=ann", root)
        secrets = await prepared(ann.pem + root.pem, token_type="batch")
        assert await login(secrets, ann.chain[:1])
        assert not await login(secrets, Made("CN=ann", root).chain)
        assert not await login(secrets, Made("CN=bob", ann).chain)
        secrets.clock.advance_ms(86_401_000)
        assert not await login(secrets, ann.chain[:1])

    run(main)


def test_each_constraint_counts():
    async def main():
        root = Made("CN=root", None, CA)
        sans = [
            x509.DNSName("a.example"),
            x509.RFC822Name("a@b.example"),
            x509.UniformResourceIdentifier("s://a"),
        ]
        own = x509.UnrecognizedExtension(x509.ObjectIdentifier("1.2.3"), b"\x0c\x04prod")
        ann = Made("CN=ann,OU=ops,O=firm", root, x509.SubjectAlternativeName(sans), own)
        secrets = await prepared(root.pem, allowed_metadata_extensions="1.2.3")
        for field, right, wrong in (
            ("allowed_names", "x,*.example", "ops"),
            ("allowed_common_names", "a*", "a?n"),
            ("allowed_dns_sans", "*.example", "ann"),
            ("allowed_email_sans", "*@b.example", "a.example"),
            ("allowed_uri_sans", "s://*", "s://b"),
            ("allowed_organizational_units", "ops", "firm"),
            ("allowed_organizations", "firm", "ops"),
            ("required_extensions", "1.2.3:pr*", "1.2.3:prod,1.2.4:*"),
            ("required_extensions", "hex:1.2.3:0C04*", "1.2.3:test"),
            ("token_bound_cidrs", "192.0.2.0/24", "10.0.0.0/8"),
        ):
            await secrets("update", "auth/cert/certs/web", {field: wrong})
            assert not await login(secrets, ann.chain), field
            await secrets("update", "auth/cert/certs/web", {field: right})
            assert (await login(secrets, ann.chain))["metadata"]["1-2-3"] == "prod"
        for data in {"required_extensions": "1.2.3"}, {"certificate": Made("CN=a", root, FOR_SERVERS).pem}:
            with pytest.raises(errors.InvalidArgument):
                await secrets("update", "auth/cert/certs/web", data)

    run(main)


def test_renewal_needs_the_same_certificate_and_no_crl_that_lists_it():
    async def main():
        root = Made("CN=root", None, CA)
        secrets, ann, bob = await prepared(root.pem), Made("CN=ann", root), Made("CN=bob", root)
        auth = await login(secrets, ann.chain)
        await renew(secrets, auth, ann.chain)
        for chain in (), bob.chain:
            with pytest.raises(errors.InvalidArgument, match="certificate that was used to log in"):
                await renew(secrets, auth, chain)
        await secrets("update", "auth/cert/config", {"disable_binding": True})
        await renew(secrets, auth, ())
        entry = x509.RevokedCertificateBuilder(ann.serial, NOW).build()
        crl = x509.CertificateRevocationListBuilder(root.name, NOW, NOW + DAY, [], [entry])
        text = crl.sign(root.key, hashes.SHA256()).public_bytes(Encoding.PEM).decode()
        await secrets("update", "auth/cert/crls/a", {"crl": text})
        assert (await secrets("read", "auth/cert/crls/a")).data["serials"] == {str(ann.serial): {}}
        assert not await login(secrets, ann.chain)
        assert await login(secrets, bob.chain)
        with pytest.raises(errors.InvalidArgument, match="revoked"):
            await renew(secrets, auth, ())
        await secrets("delete", "auth/cert/crls/a")
        assert await login(secrets, ann.chain)

    run(main)


@pytest.mark.parametrize("revoked", ["client", "intermediate", "root"])
def test_what_our_pki_has_revoked_is_refused_without_a_setting(revoked):
    async def main():
        secrets = await prepared(Made("CN=unused", None, CA).pem)

        async def write(path, **data):
            return (await secrets("update", path, data)).data

        root = await write("pki/root/generate/internal", common_name="root", key_type="ec", ttl="9h")
        await write("sys/mounts/sub", type="pki")
        asked = await write("sub/intermediate/generate/internal", common_name="sub", key_type="ed25519")
        sub = await write("pki/root/sign-intermediate", csr=asked["csr"], common_name="sub", ttl="8h")
        await write("sub/intermediate/set-signed", certificate=sub["certificate"])
        await write("sub/roles/any", allow_any_name=True, key_type="ed25519", ttl="1h")
        own = await write("sub/issue/any", common_name="ann")
        roles = {"root": root["certificate"], "sub": sub["certificate"], "own": own["certificate"]}
        shown = x509.load_pem_x509_certificates(f"{roles['own']}\n{roles['sub']}".encode())
        chain = tuple(one.public_bytes(Encoding.DER) for one in shown)
        for name, certificate in roles.items():
            await write(f"auth/cert/certs/{name}", certificate=certificate)
        auths = [await login(secrets, chain, name=name) for name in roles]
        if revoked == "root":
            await write("pki/issuer/default/revoke")
        else:
            mount, made = ("sub", own) if revoked == "client" else ("pki", sub)
            await write(f"{mount}/revoke", serial_number=made["serial_number"])
        assert not await login(secrets, chain)
        for auth in auths:
            with pytest.raises(errors.InvalidArgument, match="revoked"):
                await renew(secrets, auth, chain)

    run(main)


def test_a_revocation_of_the_identity_ends_its_older_certificates():
    async def main():
        root = Made("CN=root", None, CA)
        secrets, ann, bob = await prepared(root.pem), Made("CN=ann", root), Made("CN=bob", root)
        entity = (await login(secrets, ann.chain))["entity_id"]
        await secrets.core.opened().tokens.rows.void_unstored(f"entity:{entity}")
        secrets.clock.advance_ms(3_600_000)
        assert not await login(secrets, ann.chain)
        assert await login(secrets, bob.chain)
        assert await login(secrets, Made("CN=ann", root, begin=NOW + DAY / 48).chain)

    run(main)
