"""Optional fields of PKI requests, stored keys, and the values that are refused."""

import ipaddress
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ed25519
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)

from aspenfs import errors
from aspenfs.features.secrets.core.pki.handlers import tidy
from aspenfs.features.secrets.core.pki.sans import NAMES_MAX
from tests.features.secrets.core.pki.place import Place, certificate, csr
from tests.support.secrets.engines import run
from tests.support.secrets.storages import Stops

NAME, OID = "a.example.com", x509.ObjectIdentifier("1.2.3")
LEAF = {"common_name": NAME}
CA = {"common_name": "Other", "key_type": "ec"}


def asking_for(name: x509.GeneralName) -> dict[str, str]:
    return {"csr": csr(NAME, x509.SubjectAlternativeName([name]))}


def extension(pem: str, kind: Any) -> Any:
    return certificate(pem).extensions.get_extension_for_class(kind).value


@pytest.mark.parametrize(
    ("path", "data", "cause"),
    [
        ("config/cluster", {"path": "http://["}, "not a URL"),
        ("root/generate/internal", {**CA, "permitted_ip_ranges": ["", "x"]}, "ip_ranges: 'x'"),
        ("root/generate/internal", {**CA, "key_usage": "EncipherOnly"}, "key_usage"),
        ("root/sign-self-issued", {"certificate": csr(NAME)}, "contains no certificate"),
        ("issuer/default", {"leaf_not_after_behavior": "x"}, "leaf_not_after_behavior"),
        ("keys/generate/kms", {}, "unknown type kms"),
        ("keys/generate/internal", {"key_type": "any"}, "unknown key type"),
        ("config/keys", {"default": "none"}, "key reference"),
        ("roles/a", {"policy_identifiers": ["{"]}, "neither an OID nor JSON"),
        ("issue/web", {**LEAF, "private_key_format": "x"}, "private_key_format"),
        ("issue/web", {**LEAF, "ip_sans": "x"}, "not a valid IP"),
        ("issue/web", {**LEAF, "uri_sans": "a b"}, "cannot be a subject alternative name"),
        ("issue/web", {**LEAF, "alt_names": "ann@example.org"}, "email address"),
        ("issue/web", {**LEAF, "alt_names": [f"{n}.{NAME}" for n in range(NAMES_MAX)]}, "the limit is"),
        ("sign/web", {"csr": csr(NAME) + csr(NAME)}, "csr"),
        ("sign/web", asking_for(x509.RegisteredID(OID)), "csr"),
        ("sign/web", asking_for(x509.IPAddress(ipaddress.ip_network("192.0.2.0/24"))), "not a network"),
        ("sign/web", asking_for(x509.OtherName(OID, b"\x0c\x01\xff")), "no UTF-8 string"),
        ("tidy", {"tidy_revocation_list": True, "safety_buffer": 0}, "must be at least one second"),
    ],
)
def test_a_bad_value_is_named_and_changes_nothing(path: str, data: Any, cause: str) -> None:
    async def main() -> None:
        place = Place()
        await place.with_root()
        revision = place.bench.store.revision
        with pytest.raises(errors.InvalidArgument, match=cause):
            await place.write(path, **data)
        assert place.bench.store.revision == revision

    run(main)


@pytest.mark.parametrize(("own", "asked", "given"), [(2, -1, 1), (2, 5, 1), (2, 0, 0), (0, 0, None)])
def test_an_intermediate_has_a_shorter_path_length_than_its_issuer(
    own: int, asked: int, given: int | None
) -> None:
    async def main() -> None:
        place, wanted = Place(), {"csr": csr("Below"), "max_path_length": asked, "alt_names": NAME}
        await place.with_root(max_path_length=own)
        if given is None:
            with pytest.raises(errors.InvalidArgument, match="path length of zero"):
                await place.write("root/sign-intermediate", **wanted)
        else:
            signed = await place.write("root/sign-intermediate", **wanted)
            assert extension(signed["certificate"], x509.BasicConstraints).path_length == given

    run(main)


def test_a_key_is_exported_made_the_default_and_deleted() -> None:
    async def main() -> None:
        place = Place()
        await place.with_root()
        key = await place.write("keys/generate/exported", key_type="ec", key_name="spare")
        assert await place.write("config/keys", default="spare") == {"default": key["key_id"]}
        made = await place.write("intermediate/cross-sign", common_name="Other", add_basic_constraints=True)
        request = x509.load_pem_x509_csr(made["csr"].encode())
        assert request.public_key() == load_pem_private_key(key["private_key"].encode(), None).public_key()
        assert request.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
        await place.ask("delete", "key/spare")
        assert key["key_id"] not in ((await place.ask("list", "keys")).data or {})["keys"]
        assert "no default key" in (await place.ask("read", "key/default")).errors[0]

    run(main)


def test_the_open_paths_show_the_certificate_of_an_issuer_and_no_settings() -> None:
    async def main() -> None:
        place = Place()
        with pytest.raises(errors.InvalidArgument, match="no default issuer"):
            await place.read("cert/ca_chain")
        assert (await place.ask("read", "issuer/none/json")).errors
        root = certificate((await place.with_root())["certificate"])
        assert certificate((await place.read("cert/ca_chain"))["ca_chain"]) == root
        shown = await place.read("issuer/default/json")
        assert shown.keys() == {"certificate", "ca_chain", "issuer_id", "issuer_name"}

    run(main)


def test_a_role_for_any_key_type_issues_the_requested_one() -> None:
    async def main() -> None:
        place = Place()
        await place.with_root()
        await place.role("web", key_type="any")
        with pytest.raises(errors.InvalidArgument, match="give a key_type"):
            await place.write("issue/web", **LEAF)
        made = await place.write("issue/web", **LEAF, key_type="ed25519")
        assert isinstance(certificate(made["certificate"]).public_key(), ed25519.Ed25519PublicKey)

    run(main)


def test_an_issuer_with_only_a_delta_url_does_not_get_the_mounts() -> None:
    async def main() -> None:
        place = Place()
        await place.with_root()
        await place.write("config/urls", delta_crl_distribution_points="http://example.com/mount")
        await place.write("issuer/default", delta_crl_distribution_points="http://example.com/issuer")
        await place.role("web")
        pem = (await place.write("issue/web", **LEAF))["certificate"]
        assert extension(pem, x509.FreshestCRL)[0].full_name[0].value == "http://example.com/issuer"

    run(main)


def test_optional_extensions_reach_the_certificate() -> None:
    async def main() -> None:
        place, url = Place(), "http://example.com/delta"
        root = await place.with_root(ext_key_usage="ServerAuth")
        assert [*extension(root["certificate"], x509.ExtendedKeyUsage)] == [x509.OID_SERVER_AUTH]
        await place.write("config/urls", delta_crl_distribution_points=url)
        await place.role(
            "web", key_usage=[], policy_identifiers=["1.2.3", '{"oid": "1.2.4", "notice": "hi"}']
        )
        signed = await place.ask("update", "sign/web", csr=csr(NAME, x509.BasicConstraints(True, None)))
        assert "the Basic Constraints of the CSR were ignored" in signed.warnings
        pem = (signed.data or {})["certificate"]
        assert extension(pem, x509.FreshestCRL)[0].full_name[0].value == url
        plain, noted = extension(pem, x509.CertificatePolicies)
        assert (plain.policy_identifier, noted.policy_qualifiers[0].explicit_text) == (OID, "hi")
        with pytest.raises(x509.ExtensionNotFound):
            extension(pem, x509.KeyUsage)

    run(main)


def test_an_issuer_without_its_key_becomes_the_default_with_a_warning() -> None:
    async def main() -> None:
        place, foreign = Place(), (await Place().with_root(common_name="Foreign"))["certificate"]
        own = await place.with_root()
        with pytest.raises(errors.InvalidArgument, match="exactly one private key"):
            await place.write("keys/import", pem_bundle=foreign)
        (imported,) = (await place.write("issuers/import/cert", pem_bundle=foreign))["imported_issuers"]
        assert (
            "not in this mount" in (await place.ask("update", "config/issuers", default=imported)).warnings[0]
        )
        assert not (await place.ask("delete", f"issuer/{own['issuer_id']}")).warnings
        assert await place.issuer_ids() == {"Foreign": imported}

    run(main)


def test_without_a_majority_the_crl_is_served_until_it_expires() -> None:
    async def main() -> None:
        place = Place()
        await place.with_root()
        await place.write("config/crl", expiry="72h", auto_rebuild=True)
        first = x509.load_der_x509_crl(await place.body("crl"))
        storage: Any = Stops(place.bench.storage, 0)
        alone = Place(place.bench._replace(storage=storage))
        place.pass_s(71 * 3600)
        assert x509.load_der_x509_crl(await alone.body("crl")).next_update_utc == first.next_update_utc
        place.pass_s(2 * 3600)
        with pytest.raises(errors.NoQuorum):
            await alone.body("crl")

    run(main)


def test_a_tidy_too_long_for_one_request_is_finished_later(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tidy, "_BATCH", 1)  # else it takes a thousand certificates
    monkeypatch.setattr(tidy, "_BATCHES", 1)

    async def main() -> None:
        place = Place()
        await place.with_root()
        for _ in range(2):
            await place.write("issue/web", **LEAF)
        place.pass_s(7200)
        await place.ask("update", "tidy", tidy_cert_store=True, safety_buffer=1)
        assert "already in progress" in (await place.ask("update", "tidy", tidy_cert_store=True)).warnings[0]
        await place.engine.tidy(place.bench.clock.time_ns())
        assert (await place.read("tidy-status"))["cert_store_deleted_count"] == 2

    run(main)


def test_a_certificate_of_an_imported_ca_without_key_identifiers_gets_on_its_crl() -> None:
    async def main() -> None:
        place, key = Place(), ed25519.Ed25519PrivateKey.generate()
        name, now = x509.Name.from_rfc4514_string, datetime.now(UTC)

        def signed(subject: str, serial: int) -> str:
            times = now - timedelta(days=1), now + timedelta(days=9)
            builder = x509.CertificateBuilder(name("CN=Old"), name(subject), key.public_key(), serial, *times)
            builder = builder.add_extension(x509.BasicConstraints(subject == "CN=Old", None), critical=True)
            return builder.sign(key, None).public_bytes(Encoding.PEM).decode()

        private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()
        await place.write("config/ca", pem_bundle=private + signed("CN=Old", 1))
        await place.write("issuer/default", usage="crl-signing")
        await place.write("revoke", certificate=signed("CN=leaf", 2))
        assert [entry.serial_number for entry in x509.load_der_x509_crl(await place.body("crl"))] == [2]
        with pytest.raises(errors.InvalidArgument, match="a different certificate with its serial number"):
            await place.write("revoke", certificate=signed("CN=twin", 2))

    run(main)


def test_an_intermediate_whose_parent_is_elsewhere_is_revoked_once_with_a_warning() -> None:
    async def main() -> None:
        place, parent = Place(), Place()
        await parent.with_root()
        request = (await place.write("intermediate/generate/internal", **CA))["csr"]
        pem = (await parent.write("root/sign-intermediate", csr=request))["certificate"]
        for text, cause in ((pem, "not self-issued"), (f"{pem}\n{pem}", "2 certificates")):
            with pytest.raises(errors.InvalidArgument, match=cause):
                await parent.write("root/sign-self-issued", certificate=text)
        await place.write("intermediate/set-signed", certificate=pem)
        first = await place.ask("update", "issuer/default/revoke")
        assert any("at the parent too" in warning for warning in first.warnings)
        place.pass_s(60)
        assert (await place.write("issuer/default/revoke"))["revocation_time"] == (first.data or {})[
            "revocation_time"
        ]
        assert (await place.ask("update", "issuer/none/revoke")).errors

    run(main)


def test_a_constraint_to_one_mailbox_permits_no_other_of_its_host() -> None:
    async def main() -> None:
        place = Place()
        await place.with_root(permitted_email_addresses="ann@example.com")
        await place.role("web", allow_any_name=True)
        await place.write("issue/web", **LEAF, alt_names="ann@example.com")
        with pytest.raises(errors.InvalidArgument, match="bob@example"):
            await place.write("issue/web", **LEAF, alt_names="bob@example.com")

    run(main)
