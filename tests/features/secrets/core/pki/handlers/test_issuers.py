"""Issuers: roots, intermediates, what is imported, which is the default, and what may use them."""

from base64 import b64decode
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from aspenfs import errors
from tests.features.secrets.core.pki.place import Openssl, Place, certificate, csr
from tests.support.secrets.engines import run


def test_an_exported_root_shows_its_key_once_and_an_internal_one_never() -> None:
    async def main() -> None:
        place = Place()
        made = await place.write(
            "root/generate/exported", common_name="Root", key_type="ec", key_name="k", issuer_name="r"
        )
        key = load_pem_private_key(made["private_key"].encode(), None)
        assert key.public_key() == certificate(made["certificate"]).public_key()
        assert "private_key" not in await place.write(
            "root/generate/internal", common_name="B", key_type="ec"
        )
        assert (made["issuer_name"], made["key_name"]) == ("r", "k")
        assert await place.read("key/k") == {
            "key_id": made["key_id"],
            "key_name": "k",
            "key_type": "ec",
            "subject_key_id": (await place.read("cert/ca"))["authority_key_id"],
        }
        assert "private_key" not in await place.read("issuer/r")

    run(main)


def test_private_keys_are_in_the_store_only_sealed() -> None:
    async def main() -> None:
        place = Place()
        made = await place.write("root/generate/exported", common_name="Root", key_type="ec", format="der")
        secret = b64decode(made["private_key"])[7:39]
        issued = await place.write("roles/any", allow_any_name=True, key_type="ec")
        assert issued
        leaf = await place.write("issue/any", common_name="a.test", format="der")
        for _, record in place.bench.store.range(b"", b"\xff"):
            assert secret not in record.value
            assert b64decode(leaf["private_key"])[7:39] not in record.value
        for value in [await place.bench.storage.get(path) for path in place.bench.storage.walk("cert/")]:
            assert value is not None
            assert b64decode(leaf["private_key"])[7:39] not in value.value

    run(main)


def test_an_intermediate_is_certified_only_for_a_key_that_is_here() -> None:
    async def main() -> None:
        place = Place()
        await place.with_root()
        foreign = (await place.write("root/sign-intermediate", csr=csr("Foreign")))["certificate"]
        below = Place(mount=b"mount--2")
        request = await below.write("intermediate/generate/internal", common_name="Own", key_type="ec")
        with pytest.raises(errors.InvalidArgument, match="none of this mount's keys"):
            await below.write("intermediate/set-signed", certificate=foreign)
        with pytest.raises(errors.NotFound):
            await below.ask("list", "issuers")
        own = (await place.write("root/sign-intermediate", csr=request["csr"]))["certificate"]
        answer = await below.write("intermediate/set-signed", certificate=f"{own}\n{foreign}")
        assert sorted(answer["mapping"].values()) == ["", request["key_id"]]
        assert (await below.read("issuer/default"))["certificate"] == own

    run(main)


def test_an_intermediate_ends_with_its_issuer_and_has_what_is_asked_for() -> None:
    async def main() -> None:
        place = Place()
        root = await place.with_root(ttl="100h")
        response = await place.ask(
            "update",
            "root/sign-intermediate",
            csr=csr("From CSR", dns=("a.test",)),
            ttl="200h",
            ou="Ops",
            permitted_ip_ranges="10.0.0.0/8",
            excluded_email_addresses=".example.com",
            max_path_length=3,
        )
        assert response.data is not None
        assert response.data["expiration"] == root["expiration"]
        assert any("expires with that of its issuer" in warning for warning in response.warnings)
        made = certificate(response.data["certificate"])
        assert made.subject.rfc4514_string() == "CN=From CSR,OU=Ops"
        found = made.extensions.get_extension_for_class(x509.NameConstraints)
        assert found.critical
        assert [str(name.value) for name in found.value.permitted_subtrees or ()] == ["10.0.0.0/8"]
        assert [name.value for name in found.value.excluded_subtrees or ()] == [".example.com"]
        verbatim = await place.write(
            "root/sign-intermediate", csr=csr("X", x509.BasicConstraints(False, None)), use_csr_values=True
        )
        constraints = certificate(verbatim["certificate"]).extensions.get_extension_for_class(
            x509.BasicConstraints
        )
        assert constraints.value.ca

    run(main)


def test_names_constraints_of_an_issuer_hold_when_it_issues() -> None:
    async def main() -> None:
        place = Place()
        await place.with_root(
            permitted_dns_domains="example.com",
            permitted_ip_ranges="192.0.2.0/24",
            permitted_email_addresses="example.com",
            excluded_uri_domains=".evil.test",
        )
        await place.role("any", allow_any_name=True, allowed_uri_sans="*")
        good = {"ip_sans": "192.0.2.1", "alt_names": "me@example.com", "uri_sans": "https://good.test/x"}
        await place.write("issue/any", common_name="a.example.com", **good)
        for bad in (
            {"common_name": "a.example.org"},
            {"common_name": "a.example.com", "ip_sans": "192.0.3.1"},
            {"common_name": "a.example.com", "alt_names": "me@a.example.com"},
            {"common_name": "a.example.com", "uri_sans": "https://x.evil.test/x"},
        ):
            with pytest.raises(errors.InvalidArgument, match="outside of the name constraints"):
                await place.write("issue/any", **bad)
        with pytest.raises(errors.InvalidArgument, match="outside of the name constraints"):
            await place.write("sign-verbatim", csr=csr("x", dns=("a.example.org",)))

    run(main)


def test_several_issuers_have_names_one_default_and_roles_that_choose() -> None:
    async def main() -> None:
        place = Place()
        first = await place.with_root(issuer_name="first")
        second = await place.write("root/rotate/internal", common_name="Second", key_type="ec", ttl="1000h")
        assert second["issuer_name"] == "next"
        assert (await place.read("config/issuers"))["default"] == first["issuer_id"]
        await place.role("next", issuer_ref="next")
        for path, issuer in (("issue/web", first), ("issue/next", second), ("issuer/next/issue/web", second)):
            made = await place.write(path, common_name="www.example.com")
            assert made["issuing_ca"] == issuer["certificate"], path
        await place.write("issue/web", common_name="a.example.com", issuer_ref=first["issuer_id"])
        with pytest.raises(errors.InvalidArgument, match="the role uses another issuer"):
            await place.write("issue/web", common_name="a.example.com", issuer_ref="next")
        await place.write("root/replace")
        assert (await place.write("issue/web", common_name="a.example.com"))["issuing_ca"] == second[
            "certificate"
        ]
        with pytest.raises(errors.InvalidArgument, match="issuer name already in use"):
            await place.write("issuer/next", issuer_name="first")
        with pytest.raises(errors.InvalidArgument, match="reserved"):
            await place.write("issuer/next", issuer_name="default")
        listed = (await place.ask("list", "issuers")).data or {}
        assert listed["key_info"][second["issuer_id"]]["is_default"]
        await place.write("config/issuers", default="first", default_follows_latest_issuer=True)
        third = await place.write("root/generate/internal", common_name="Third", key_type="ec")
        assert (await place.read("config/issuers"))["default"] == third["issuer_id"]

    run(main)


def test_an_issuer_is_used_only_for_what_its_usage_says() -> None:
    async def main() -> None:
        place = Place()
        root = await place.with_root()
        await place.ask("patch", "issuer/default", usage="crl-signing")
        with pytest.raises(errors.InvalidArgument, match="usage issuing-certificates is not allowed"):
            await place.write("issue/web", common_name="www.example.com")
        assert await place.body("crl")
        await place.ask("patch", "issuer/default", usage=["issuing-certificates"])
        await place.write("issue/web", common_name="www.example.com")
        assert (await place.ask("read", "crl")).status == 204
        with pytest.raises(errors.InvalidArgument, match="usage"):
            await place.ask("patch", "issuer/default", usage="all")
        shown = await place.read(f"issuer/{root['issuer_id']}")
        assert shown["usage"] == "read-only,issuing-certificates"
        await place.write("issuer/default")
        assert "crl-signing" in (await place.read("issuer/default"))["usage"], (
            "POST goes back to the defaults"
        )

    run(main)


def test_reading_an_issuer_that_is_not_there_is_an_error_500_as_with_vault() -> None:
    async def main() -> None:
        place = Place()
        root = await place.with_root()
        for id in ("nobody", root["issuer_id"]):
            if id != "nobody":
                assert (await place.ask("delete", f"issuer/{id}")).warnings
            assert (await place.ask("delete", f"issuer/{id}")).status == 200
            for operation in ("read", "update", "patch"):
                response = await place.ask(operation, f"issuer/{id}")
                assert response.status == 500
                assert response.errors == [f"unable to find PKI issuer for reference: {id}"]
        with pytest.raises(errors.InvalidArgument, match="could not fetch the CA certificate"):
            await place.write("issue/web", common_name="www.example.com")

    run(main)


def test_a_bundle_is_imported_once_and_finds_its_keys() -> None:
    async def main() -> None:
        place = Place()
        made = await place.write("root/generate/exported", common_name="Root", key_type="ec")
        bundle = f"subject=CN = Root\r\n\r\n{made['certificate']}\n\ntext\n{made['private_key']}".replace(
            "\n", "\r\n"
        )
        other = Place(mount=b"mount--2")
        first = await other.write("config/ca", pem_bundle=bundle)
        assert len(first["imported_keys"]) == len(first["imported_issuers"]) == 1
        assert first["mapping"] == {first["imported_issuers"][0]: first["imported_keys"][0]}
        again = await other.write("issuers/import/bundle", pem_bundle=bundle)
        assert again["existing_issuers"] == first["imported_issuers"]
        assert again["imported_keys"] == again["imported_issuers"] == []
        await other.role("web")
        assert (await other.write("issue/web", common_name="a.example.com"))["issuing_ca"] == made[
            "certificate"
        ]
        with pytest.raises(errors.InvalidArgument, match="private keys found"):
            await other.write("issuers/import/cert", pem_bundle=bundle)

    run(main)


def test_a_key_that_comes_after_its_certificate_is_found() -> None:
    async def main() -> None:
        place, other = Place(), Place(mount=b"mount--2")
        made = await place.write("root/generate/exported", common_name="Root", key_type="ec")
        await other.write("issuers/import/cert", pem_bundle=made["certificate"])
        await other.role("web")
        with pytest.raises(errors.InvalidArgument, match="unable to fetch corresponding key"):
            await other.write("issue/web", common_name="a.example.com")
        key = await other.write("keys/import", pem_bundle=made["private_key"], key_name="late")
        assert (await other.read("issuer/default"))["key_id"] == key["key_id"]
        await other.write("issue/web", common_name="a.example.com")
        with pytest.raises(errors.InvalidArgument, match="in Use by Issuer"):
            await other.ask("delete", "key/late")

    run(main)


def test_der_without_a_label_is_a_certificate_or_a_key() -> None:
    async def main() -> None:
        place, other = Place(), Place(mount=b"mount--2")
        made = await place.write("root/generate/exported", common_name="Root", key_type="ec", format="der")
        await other.write("issuers/import/cert", pem_bundle=made["certificate"])
        key = await other.write("keys/import", pem_bundle=made["private_key"])
        assert (await other.read("issuer/default"))["key_id"] == key["key_id"]

    run(main)


def test_an_issuer_that_can_sign_takes_the_place_of_a_default_that_can_not() -> None:
    async def main() -> None:
        place, below = Place(), Place(mount=b"mount--2")
        root = await place.with_root()
        request = await below.write("intermediate/generate/internal", common_name="Below", key_type="ec")
        signed = await place.write("root/sign-intermediate", csr=request["csr"])
        bundle = f"{root['certificate']}\n{signed['certificate']}"
        await below.write("intermediate/set-signed", certificate=bundle)
        shown = await below.read("issuer/default")
        assert shown["certificate"] == signed["certificate"]
        assert shown["ca_chain"] == [signed["certificate"], root["certificate"]]

    run(main)


def test_only_certificates_of_issuers_are_imported() -> None:
    async def main() -> None:
        place = Place()
        root = await place.with_root()
        leaf = await place.write("issue/web", common_name="a.example.com")
        other = Place(mount=b"mount--2")
        with pytest.raises(errors.InvalidArgument, match="not a CA certificate"):
            await other.write(
                "issuers/import/cert", pem_bundle=f"{root['certificate']}\n{leaf['certificate']}"
            )
        assert other.bench.storage.names() == []

    run(main)


def test_a_root_of_somebody_else_is_cross_signed_under_its_own_name_and_key() -> None:
    async def main() -> None:
        place, other = Place(), Place(mount=b"mount--2")
        root = await place.with_root(ttl="1000h")
        foreign = await other.write(
            "root/generate/internal", common_name="Foreign", key_type="rsa", ttl="9000h"
        )
        signed = await place.write("root/sign-self-issued", certificate=foreign["certificate"])
        made, given, own = map(
            certificate, (signed["certificate"], foreign["certificate"], root["certificate"])
        )
        made.verify_directly_issued_by(own)
        assert (made.subject, made.public_key()) == (given.subject, given.public_key())
        assert made.not_valid_after_utc == own.not_valid_after_utc
        with pytest.raises(errors.InvalidArgument, match="require_matching"):
            await place.write(
                "root/sign-self-issued",
                certificate=foreign["certificate"],
                require_matching_certificate_algorithms=True,
            )
        leaf = await place.write("issue/web", common_name="a.example.com")
        with pytest.raises(errors.InvalidArgument, match="not a CA certificate"):
            await place.write("root/sign-self-issued", certificate=leaf["certificate"])

    run(main)


def test_a_chain_can_be_given_by_hand() -> None:
    async def main() -> None:
        place = Place()
        root = await place.with_root(issuer_name="a")
        await place.write("root/generate/internal", common_name="B", key_type="ec", issuer_name="b")
        await place.ask("patch", "issuer/a", manual_chain="self,b")
        chain = (await place.write("issue/web", common_name="a.example.com"))["ca_chain"]
        assert [certificate(one).subject.rfc4514_string() for one in chain] == ["CN=Example Root", "CN=B"]
        with pytest.raises(errors.InvalidArgument, match="self-reference"):
            await place.ask("patch", "issuer/a", manual_chain="b")
        await place.ask("patch", "issuer/a", manual_chain="")
        assert (await place.read("issuer/a"))["ca_chain"] == [root["certificate"]]

    run(main)


def test_a_chain_ends_at_a_root_also_if_its_key_was_certified_by_another_one() -> None:
    async def main() -> None:
        place = Place()
        old = await place.with_root(issuer_name="old")
        new = await place.write("root/generate/internal", common_name="New", key_type="ec", issuer_name="new")
        crossed = await place.write("root/sign-self-issued", certificate=new["certificate"])
        await place.write("issuers/import/cert", pem_bundle=crossed["certificate"])
        assert (await place.read("issuer/new"))["ca_chain"] == [new["certificate"]]
        crossed_id = next(
            id
            for id in ((await place.ask("list", "issuers")).data or {})["keys"]
            if id not in (old["issuer_id"], new["issuer_id"])
        )
        chain = [crossed["certificate"], old["certificate"]]
        assert (await place.read(f"issuer/{crossed_id}"))["ca_chain"] == chain
        made = await place.write(f"issuer/{crossed_id}/issue/web", common_name="a.example.com")
        assert made["ca_chain"] == chain

    run(main)


def test_deleting_the_root_removes_issuers_and_keys() -> None:
    async def main() -> None:
        place = Place()
        await place.with_root()
        await place.ask("delete", "root")
        for path in ("issuers", "keys"):
            with pytest.raises(errors.NotFound):
                await place.ask("list", path)
        assert (await place.ask("read", "ca/pem")).status == 204

    run(main)


@pytest.mark.parametrize(
    ("path", "data", "message"),
    [
        ("root/generate/kms", {}, "unknown type kms"),
        ("root/generate/internal", {"key_type": "any"}, "unknown key type any"),
        ("root/generate/internal", {"max_path_length": 999}, "max_path_length"),
        ("root/generate/internal", {"country": "Germany"}, "country: 'Germany'"),
        ("root/generate/internal", {"permitted_dns_domains": "ü ü"}, "not a host name"),
        ("root/generate/internal", {"permitted_ip_ranges": "10/x"}, "ip_ranges"),
        ("root/generate/internal", {"ttl": "1h", "not_after": "2030-01-01T00:00:00Z"}, "ttl or not_after"),
        ("root/generate/internal", {"not_after": "2001-01-01T00:00:00Z"}, "would have expired already"),
        ("root/generate/existing", {"key_ref": "nobody"}, "key_ref"),
        ("root/generate/internal", {"issuer_name": "a b"}, "issuer name contained invalid characters"),
        ("intermediate/generate/internal", {"format": "x"}, "format"),
        ("config/ca", {"pem_bundle": "/etc/ssl/ca.pem"}, "must be PEM, or DER"),
        ("config/ca", {}, "missing pem_bundle"),
    ],
)
def test_what_is_wrong_is_named_and_nothing_is_written(path: str, data: dict[str, Any], message: str) -> None:
    async def main() -> None:
        place = Place()
        with pytest.raises(errors.InvalidArgument) as caught:
            await place.write(path, **{"common_name": "Root", "key_type": "ec", **data})
        assert message in str(caught.value)
        assert place.bench.storage.names() == []

    run(main)


def test_an_issuer_cannot_be_made_to_sign_crls_against_its_certificate(openssl: Openssl) -> None:
    line = "req -x509 -newkey ed25519 -nodes -keyout - -subj /CN=Root -addext keyUsage=keyCertSign"
    bundle = openssl.run(*line.split()).stdout

    async def main() -> None:
        place = Place()
        await place.write("issuers/import/bundle", pem_bundle=bundle)
        with pytest.raises(errors.InvalidArgument, match="no key usage CRLSign"):
            await place.ask("patch", "issuer/default", usage="crl-signing")

    run(main)


def test_a_mailbox_that_no_certificate_can_hold_is_refused() -> None:
    async def main() -> None:
        with pytest.raises(errors.InvalidArgument, match="invalid subject alternative name"):
            await Place().with_root(alt_names="Ann<ann@example.com")

    run(main)
