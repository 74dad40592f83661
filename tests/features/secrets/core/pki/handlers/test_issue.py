"""Issuing and signing: what is answered, how long it is valid, what is stored, and whose text is whose."""

import base64
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, load_der_private_key, load_pem_private_key
from cryptography.x509.oid import NameOID

from aspenfs import errors
from aspenfs.features.secrets.core.pki import der
from aspenfs.features.secrets.core.pki.lifetime import moment_s
from tests.features.secrets.core.pki.place import Place, certificate, csr
from tests.support.secrets.engines import run
from tests.support.trio_loop import in_trio


def test_an_issued_certificate_comes_with_key_chain_serial_and_expiration() -> None:
    async def main() -> None:
        place = Place()
        root = await place.with_root()
        made = await place.write("issue/web", common_name="www.example.com")
        shown = certificate(made["certificate"])
        key = load_pem_private_key(made["private_key"].encode(), None)
        assert key.public_key() == shown.public_key()
        assert made["private_key"].startswith("-----BEGIN EC PRIVATE KEY-----")
        assert made["private_key_type"] == "ec"
        assert made["issuing_ca"] == root["certificate"]
        assert made["ca_chain"] == [root["certificate"]]
        named_issuer = shown.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value
        assert made["authority_key_id"] == named_issuer.key_identifier.hex(":")
        assert made["expiration"] == shown.not_valid_after_utc.timestamp()
        assert made["serial_number"].replace(":", "") == f"{shown.serial_number:x}".rjust(
            len(made["serial_number"].replace(":", "")), "0"
        )
        without = await place.write(
            "issue/web",
            common_name="www.example.com",
            remove_roots_from_chain=True,
            private_key_format="pkcs8",
        )
        assert without["ca_chain"] == []
        assert without["private_key"].startswith("-----BEGIN PRIVATE KEY-----")

    run(main)


def test_formats_are_those_of_vault() -> None:
    async def main() -> None:
        place = Place()
        root = await place.with_root()
        made = await place.write("issue/web", common_name="www.example.com", format="der")
        shown = x509.load_der_x509_certificate(base64.b64decode(made["certificate"]))
        key = load_der_private_key(base64.b64decode(made["private_key"]), None)
        assert key.public_key() == shown.public_key()
        bundle = await place.write("issue/web", common_name="www.example.com", format="pem_bundle")
        assert bundle["certificate"].startswith(bundle["private_key"] + "\n-----BEGIN CERTIFICATE")
        assert bundle["certificate"].endswith(root["certificate"])
        with pytest.raises(errors.InvalidArgument, match="format"):
            await place.write("issue/web", common_name="www.example.com", format="p12")

    run(main)


@pytest.mark.parametrize(
    ("role", "asked", "expected_s", "message"),
    [
        ({"ttl": "1h"}, {}, 3600, ""),
        ({"ttl": "1h", "max_ttl": "2h"}, {"ttl": "90m"}, 5400, ""),
        ({"ttl": "1h", "max_ttl": "2h"}, {"ttl": "3h"}, 7200, "maxTTL"),
        ({"ttl": "1h", "max_ttl": "2h"}, {"ttl": 0, "not_after": "2999-01-01T00:00:00Z"}, 7200, "maxTTL"),
        ({"ttl": 0}, {}, 2_764_800, ""),
        ({"ttl": 0, "max_ttl": "24h"}, {}, 86_400, ""),
    ],
)
def test_the_role_limits_how_long_a_certificate_is_valid(
    role: dict[str, Any], asked: dict[str, Any], expected_s: int, message: str
) -> None:
    async def main() -> None:
        place = Place()
        await place.with_root()
        await place.role("web", **role)
        response = await place.ask("update", "issue/web", common_name="www.example.com", **asked)
        assert response.data is not None
        assert response.data["expiration"] - place.bench.clock.time_ns() // 10**9 == expected_s
        assert [message in warning for warning in response.warnings] == [True] * bool(message)

    run(main)


@pytest.mark.parametrize("way", ["issue", "sign", "sign-verbatim"])
def test_a_certificate_never_outlives_its_issuer_unless_that_permits_it(way: str) -> None:
    async def main() -> None:
        place = Place()
        root = await place.with_root(ttl="48h")
        await place.role("web", max_ttl="100h")
        asked = {"csr": csr("www.example.com")} if way != "issue" else {"common_name": "www.example.com"}
        with pytest.raises(errors.InvalidArgument, match="beyond the expiration of the CA certificate"):
            await place.write(f"{way}/web", ttl="72h", **asked)
        await place.role("web", ttl="100h")
        shortened = await place.write(f"{way}/web", **asked)
        assert shortened["expiration"] == root["expiration"], "nobody has asked for longer"
        await place.ask("patch", "issuer/default", leaf_not_after_behavior="truncate")
        assert (await place.write(f"{way}/web", ttl="72h", **asked))["expiration"] == root["expiration"]
        await place.ask("patch", "issuer/default", leaf_not_after_behavior="permit")
        assert (await place.write(f"{way}/web", ttl="72h", **asked))["expiration"] > root["expiration"]
        place.pass_s(49 * 3600)
        await place.ask("patch", "issuer/default", leaf_not_after_behavior="err")
        with pytest.raises(errors.InvalidArgument, match=r"expire"):
            await place.write(f"{way}/web", **asked)

    run(main)


def _signed_by_another(request: str) -> str:
    """The CSR with its key, and a signature over it by somebody who does not have that key."""
    parsed = x509.load_pem_x509_csr(request.encode())
    parts = der.children(der.content_of(parsed.public_bytes(Encoding.DER)))
    other = ec.generate_private_key(ec.SECP256R1())
    signature = other.sign(parsed.tbs_certrequest_bytes, ec.ECDSA(hashes.SHA256()))
    content = parts[0][0] + parts[1][0] + der.element(der.BIT_STRING, b"\0" + signature)
    return base64.b64encode(der.element(der.SEQUENCE, content)).decode()


@pytest.mark.parametrize("path", ["sign/web", "sign-verbatim", "sign-verbatim/web", "root/sign-intermediate"])
def test_a_csr_that_the_owner_of_its_key_has_not_signed_is_refused(path: str) -> None:
    async def main() -> None:
        place = Place()
        await place.with_root()
        with pytest.raises(errors.InvalidArgument, match="request signature invalid"):
            await place.write(path, csr=_signed_by_another(csr("www.example.com")))
        assert len(place.bench.storage.names("cert/")) == 1, "only the root"

    run(main)


def test_sign_verbatim_takes_all_from_the_csr_but_being_an_issuer() -> None:
    async def main() -> None:
        place = Place()
        await place.with_root()
        await place.write("config/urls", ocsp_servers="http://ocsp.example.com")
        asked = csr(
            "Anything, at all",
            x509.BasicConstraints(ca=True, path_length=None),
            x509.NameConstraints([x509.DNSName("a")], None),
            x509.TLSFeature([x509.TLSFeatureType.status_request]),
            x509.ExtendedKeyUsage([x509.ObjectIdentifier("1.2.3")]),
            dns=("other.test",),
            subject=((NameOID.ORGANIZATION_NAME, "Somebody"),),
        )
        made = certificate((await place.write("sign-verbatim", csr=asked))["certificate"])
        assert made.subject.rfc4514_string() == r"CN=Anything\, at all,O=Somebody"
        found = {one.oid for one in made.extensions}
        assert x509.TLSFeature.oid in found
        assert x509.SubjectAlternativeName.oid in found
        assert x509.AuthorityInformationAccess.oid in found
        assert not {x509.BasicConstraints.oid, x509.NameConstraints.oid} & found
        purposes = made.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
        assert [one.dotted_string for one in purposes] == ["1.2.3"]

    run(main)


def test_with_no_store_nothing_is_kept_and_nothing_can_be_revoked_by_serial_number() -> None:
    async def main() -> None:
        place = Place()
        await place.with_root()
        await place.role("fast", no_store=True, generate_lease=True)
        before = place.bench.store.revision
        response = await place.ask("update", "issue/fast", common_name="www.example.com")
        assert response.data is not None
        assert place.bench.store.revision == before
        assert response.lease is None
        serial = response.data["serial_number"]
        with pytest.raises(errors.InvalidArgument, match=f"certificate with serial {serial} not found"):
            await place.write("revoke", serial_number=serial)
        await place.write("revoke", certificate=response.data["certificate"])
        assert (await place.read(f"cert/{serial}"))["revocation_time"] > 0

    run(main)


def test_a_lease_ends_with_the_certificate_and_revokes_it() -> None:
    async def main() -> None:
        place = Place()
        await place.with_root()
        await place.role("leased", generate_lease=True, ttl="1h")
        response = await place.ask("update", "issue/leased", common_name="www.example.com")
        assert response.lease is not None
        assert response.lease.duration_s == 3600
        revoked = await place.write(response.lease.revoke, **response.lease.data)
        assert revoked["state"] == "revoked"

    run(main)


def test_text_from_users_stays_text() -> None:
    async def main() -> None:
        place = Place()
        await place.with_root()
        await place.role("free", allow_any_name=True, enforce_hostnames=False, cn_validations="disabled")
        for text in ('a, b + c = "d" \\ #e;', "CN=x/O=y", "Jürgen 東京 🔑", " spaces inside "):
            made = certificate((await place.write("issue/free", common_name=text))["certificate"])
            (name,) = made.subject
            assert (name.oid, name.value) == (NameOID.COMMON_NAME, text.strip())
        with pytest.raises(errors.InvalidArgument, match="control characters"):
            await place.write("issue/free", common_name="good.test\0.example.com")
        with pytest.raises(errors.InvalidArgument, match="common_name"):
            await place.write("issue/free", common_name="x" * 65)

    run(main)


def test_international_names_become_a_labels() -> None:
    async def main() -> None:
        place = Place()
        await place.with_root()
        await place.role("idn", allowed_domains="bücher.example", allow_subdomains=True)
        names = "*.BÜCHER.example, me@b.bücher.example"
        answer = await place.write("issue/idn", common_name="www.bücher.example", alt_names=names)
        made = certificate(answer["certificate"])
        found = made.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        assert list(found) == [
            x509.DNSName("www.xn--bcher-kva.example"),
            x509.DNSName("*.xn--bcher-kva.example"),
            x509.RFC822Name("me@b.xn--bcher-kva.example"),
        ]

    run(main)


def test_a_csr_counts_unless_the_role_says_otherwise() -> None:
    async def main() -> None:
        place = Place()
        await place.with_root()
        asked = csr("csr.example.com", dns=("alt.example.com",))
        response = await place.ask(
            "update", "sign/web", csr=asked, common_name="field.example.com", alt_names="b.example.com"
        )
        assert response.data is not None
        assert _dns(response.data) == ["alt.example.com", "csr.example.com"]
        assert len(response.warnings) == 2
        await place.role("fields", use_csr_common_name=False, use_csr_sans=False)
        made = await place.write(
            "sign/fields", csr=asked, common_name="field.example.com", alt_names="b.example.com"
        )
        assert _dns(made) == ["field.example.com", "b.example.com"]
        assert "private_key" not in made

    run(main)


def _dns(made: Any) -> list[str]:
    found = certificate(made["certificate"]).extensions
    return found.get_extension_for_class(x509.SubjectAlternativeName).value.get_values_for_type(x509.DNSName)


def test_urls_stand_in_certificates_with_their_templates_filled() -> None:
    async def main() -> None:
        place = Place()
        root = await place.with_root()
        await place.write("config/cluster", path="https://vault.example.com/v1/pki")
        await place.write(
            "config/urls",
            enable_templating=True,
            issuing_certificates="{{cluster_path}}/issuer/{{issuer_id}}",
            crl_distribution_points=["http://a.example.com/crl", "{{cluster_aia_path}}/crl"],
        )
        found = certificate((await place.write("issue/web", common_name="www.example.com"))["certificate"])
        access = found.extensions.get_extension_for_class(x509.AuthorityInformationAccess).value
        url = f"https://vault.example.com/v1/pki/issuer/{root['issuer_id']}"
        assert [one.access_location.value for one in access] == [url]
        points = found.extensions.get_extension_for_class(x509.CRLDistributionPoints).value
        assert [name.value for point in points for name in point.full_name or ()] == [
            "http://a.example.com/crl"
        ]
        with pytest.raises(errors.InvalidArgument, match="ocsp_servers"):
            await place.write("config/urls", ocsp_servers="not a url")

    run(main)


@pytest.mark.parametrize("text", ["2030-01-31T12:00:00Z", "2030-01-31T13:00:00+01:00", " 2030-01-31T12:00 "])
def test_moments_are_read_as_rfc_3339(text: str) -> None:
    assert moment_s(text, "not_after") == 1_896_091_200


@in_trio
async def test_a_common_name_may_be_a_person_only_if_the_role_needs_no_host() -> None:
    place, data = Place(), {"common_name": "Jürgen Müller", "exclude_cn_from_sans": True}
    await place.with_root()
    await place.role("people", allow_any_name=True, enforce_hostnames=False)
    issued = await place.write("issue/people", **data)
    assert certificate(issued["certificate"]).subject.rfc4514_string() == "CN=Jürgen Müller"
    with pytest.raises(errors.InvalidArgument, match="not allowed"):
        await place.write("issue/web", **data)
