"""Each constraint of a role, on issuing and on signing a CSR: what it allows and what it refuses."""

import ipaddress
from collections.abc import Mapping
from functools import partial
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.x509.oid import NameOID, ObjectIdentifier

from aspenfs import errors
from aspenfs.features.access.core.request import ROOT, CallerIdentity
from aspenfs.features.secrets.core.pki import der
from tests.features.secrets.core.pki.place import Place, certificate, csr
from tests.support.secrets.cores import Secrets
from tests.support.secrets.engines import run

UPN = "1.3.6.1.4.1.311.20.2.3"
BELOW = {"allowed_domains": "example.com", "allow_subdomains": True}
BARE = {"allowed_domains": "example.com", "allow_bare_domains": True}
GLOB = {"allowed_domains": "db-*.example.com", "allow_glob_domains": True}
ANY = {"allow_any_name": True}

# role, what is asked for, whether it is allowed
CASES: list[tuple[dict[str, Any], dict[str, Any], bool]] = [
    (BELOW, {"common_name": "www.example.com"}, True),
    (BELOW, {"common_name": "a.b.EXAMPLE.com"}, True),
    (BELOW, {"common_name": "example.com"}, False),
    (BELOW, {"common_name": "www.example.org"}, False),
    (BELOW, {"common_name": "wwwexample.com"}, False),
    (BELOW, {"common_name": "www.example.com.evil.org"}, False),
    (BELOW, {"common_name": "www.example.com", "dns": ["www.example.org"]}, False),
    (BELOW, {"common_name": "*.example.com"}, True),
    (BELOW, {"common_name": "w*w.example.com"}, True),
    (BELOW, {"common_name": "www.*.example.com"}, False),
    (BELOW, {"common_name": "*.*.example.com"}, False),
    (BELOW, {"common_name": "*.com"}, False),
    ({**BELOW, "allow_wildcard_certificates": False}, {"common_name": "*.example.com"}, False),
    ({**ANY, "allow_wildcard_certificates": False}, {"common_name": "*.example.com"}, False),
    (BELOW, {"common_name": "me@www.example.com"}, True),
    (BELOW, {"common_name": "me@www.example.org"}, False),
    (BELOW, {"common_name": "me@you@www.example.com"}, False),
    (BARE, {"common_name": "example.com"}, True),
    (BARE, {"common_name": "me@example.com"}, True),
    (BARE, {"common_name": "www.example.com"}, False),
    (BARE, {"common_name": "*.example.com"}, False),
    (GLOB, {"common_name": "db-7.example.com"}, True),
    (GLOB, {"common_name": "web.example.com"}, False),
    ({**GLOB, "allow_glob_domains": False}, {"common_name": "db-7.example.com"}, False),
    ({}, {"common_name": "localhost"}, True),
    ({}, {"common_name": "a.localhost"}, False),
    ({"allow_subdomains": True}, {"common_name": "a.localhost"}, True),
    ({"allow_localhost": False}, {"common_name": "localhost"}, False),
    (ANY, {"common_name": "anything.test"}, True),
    (ANY, {"common_name": "no host"}, False),
    (ANY, {"common_name": "under_score.test"}, False),
    ({**ANY, "enforce_hostnames": False}, {"common_name": "No, host + name"}, True),
    ({**ANY, "enforce_hostnames": False}, {"common_name": "under_score.test"}, True),
    ({**BELOW, "cn_validations": "email"}, {"common_name": "www.example.com"}, False),
    ({**BELOW, "cn_validations": "hostname"}, {"common_name": "me@www.example.com"}, False),
    ({**BELOW, "cn_validations": "disabled"}, {"common_name": "Jürgen, DB 7"}, True),
    (BELOW, {"common_name": "", "dns": ["www.example.com"]}, False),
    ({**BELOW, "require_cn": False}, {"common_name": "", "dns": ["www.example.com"]}, True),
    (BELOW, {"common_name": "www.example.com", "ips": ["192.0.2.7", "2001:db8::7"]}, True),
    ({**BELOW, "allow_ip_sans": False}, {"common_name": "www.example.com", "ips": ["192.0.2.7"]}, False),
    ({**ANY, "allowed_ip_sans_cidr": "192.0.2.0/24"}, {"common_name": "a.test", "ips": ["192.0.2.7"]}, True),
    ({**ANY, "allowed_ip_sans_cidr": "192.0.2.0/24"}, {"common_name": "a.test", "ips": ["192.0.3.7"]}, False),
    (ANY, {"common_name": "a.test", "uris": ["spiffe://a/b"]}, False),
    ({**ANY, "allowed_uri_sans": "spiffe://a/*"}, {"common_name": "a.test", "uris": ["spiffe://a/b"]}, True),
    ({**ANY, "allowed_uri_sans": "spiffe://a/*"}, {"common_name": "a.test", "uris": ["spiffe://b/b"]}, False),
    (ANY, {"common_name": "a.test", "upns": ["me@a"]}, False),
    ({**ANY, "allowed_other_sans": "*"}, {"common_name": "a.test", "upns": ["me@a"]}, True),
    ({**ANY, "allowed_other_sans": f"{UPN};UTF8:*@a"}, {"common_name": "a.test", "upns": ["me@a"]}, True),
    ({**ANY, "allowed_other_sans": f"{UPN};UTF8:*@a"}, {"common_name": "a.test", "upns": ["me@b"]}, False),
    ({**ANY, "allowed_other_sans": "1.2.3;UTF8:*"}, {"common_name": "a.test", "upns": ["me@a"]}, False),
    (ANY, {"common_name": "a.test", "serial_number": "7"}, False),
    ({**ANY, "allowed_serial_numbers": "7*"}, {"common_name": "a.test", "serial_number": "712"}, True),
    ({**ANY, "allowed_serial_numbers": "7*"}, {"common_name": "a.test", "serial_number": "812"}, False),
    (ANY, {"common_name": "a.test", "user_ids": ["me"]}, False),
    ({**ANY, "allowed_user_ids": "m*"}, {"common_name": "a.test", "user_ids": ["me"]}, True),
    ({**ANY, "allowed_user_ids": "m*"}, {"common_name": "a.test", "user_ids": ["you"]}, False),
]


def _fields(asked: Mapping[str, Any]) -> dict[str, Any]:
    others = [f"{UPN};UTF8:{text}" for text in asked.get("upns", [])]
    found = {
        "common_name": asked["common_name"],
        "alt_names": ",".join(asked.get("dns", [])),
        "ip_sans": asked.get("ips", []),
        "uri_sans": asked.get("uris", []),
        "other_sans": others,
        "serial_number": asked.get("serial_number", ""),
        "user_ids": asked.get("user_ids", []),
    }
    return {name: value for name, value in found.items() if value}


def _csr(asked: Mapping[str, Any]) -> str:
    names: list[x509.GeneralName] = [x509.DNSName(name) for name in asked.get("dns", [])]
    names += [x509.IPAddress(ipaddress.ip_address(text)) for text in asked.get("ips", [])]
    names += [x509.UniformResourceIdentifier(uri) for uri in asked.get("uris", [])]
    names += [x509.OtherName(ObjectIdentifier(UPN), der.utf8(text)) for text in asked.get("upns", [])]
    subject = [(NameOID.USER_ID, text) for text in asked.get("user_ids", [])]
    if "serial_number" in asked:
        subject.append((NameOID.SERIAL_NUMBER, asked["serial_number"]))
    extensions = [x509.SubjectAlternativeName(names)] if names else []
    return csr(asked["common_name"], *extensions, subject=tuple(subject))


@pytest.mark.parametrize("way", ["issue", "sign"])
@pytest.mark.parametrize(("role", "asked", "is_allowed"), CASES)
def test_a_role_allows_and_refuses(
    way: str, role: dict[str, Any], asked: dict[str, Any], is_allowed: bool
) -> None:
    async def main() -> None:
        place = Place()
        await place.with_root()
        await place.write("roles/r", key_type="ec", **role)
        data = _fields(asked) if way == "issue" else {"csr": _csr(asked)}
        if not is_allowed:
            with pytest.raises(errors.InvalidArgument, match=r"not allowed|not valid|required"):
                await place.write(f"{way}/r", **data)
            assert len(place.bench.storage.names("cert/")) == 1, "only the root"
            return
        made = certificate((await place.write(f"{way}/r", **data))["certificate"])
        common = made.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
        assert [name.value for name in common] == ([asked["common_name"]] if asked["common_name"] else [])
        for field, kind in (("dns", x509.DNSName), ("uris", x509.UniformResourceIdentifier)):
            for name in asked.get(field, []):
                assert kind(name) in _sans(made)
        for text in asked.get("ips", []):
            assert x509.IPAddress(ipaddress.ip_address(text)) in _sans(made)
        for text in asked.get("upns", []):
            assert x509.OtherName(ObjectIdentifier(UPN), der.utf8(text)) in _sans(made)

    run(main)


def _sans(made: x509.Certificate) -> list[x509.GeneralName]:
    return list(made.extensions.get_extension_for_class(x509.SubjectAlternativeName).value)


@pytest.mark.parametrize(
    ("caller", "is_allowed"),
    [
        (CallerIdentity(name="token x", entity="alice"), True),
        (CallerIdentity(name="token x", entity="bob"), False),
        (CallerIdentity(name="token x", entity="*"), False),
        (CallerIdentity(name="token x", entity="alice.example.com,*"), False),
        (ROOT, False),
    ],
)
def test_a_template_allows_the_name_of_the_caller_alone(caller: CallerIdentity, is_allowed: bool) -> None:
    async def main() -> None:
        place = Place()
        await place.with_root()
        domain = "{{identity.entity.name}}.example.com"
        await place.role(
            "own",
            allowed_domains=domain,
            allowed_domains_template=True,
            allow_bare_domains=True,
            allow_glob_domains=True,
        )
        if is_allowed:
            await place.ask("update", "issue/own", caller, common_name="alice.example.com")
        else:
            with pytest.raises(errors.InvalidArgument, match="not allowed by this role"):
                await place.ask("update", "issue/own", caller, common_name="alice.example.com")

    run(main)


def test_a_template_of_uris_reads_the_metadata_of_the_login() -> None:
    async def main() -> None:
        place = Place()
        await place.with_root()
        uri = "spiffe://x/{{identity.entity.metadata.team}}/*"
        await place.role("own", allow_any_name=True, allowed_uri_sans=uri, allowed_uri_sans_template=True)
        caller = CallerIdentity(name="token x", metadata={"team": "db"})
        await place.ask("update", "issue/own", caller, common_name="a.test", uri_sans="spiffe://x/db/1")
        for team in ("web", "db/1/../.."):
            with pytest.raises(errors.InvalidArgument, match="not valid for this role"):
                await place.ask(
                    "update",
                    "issue/own",
                    CallerIdentity(name="t", metadata={"team": team}),
                    common_name="a.test",
                    uri_sans="spiffe://x/db/1",
                )

    run(main)


@pytest.mark.parametrize(
    ("role", "key", "message"),
    [
        ({"key_type": "ec", "key_bits": 384}, ec.generate_private_key(ec.SECP256R1()), "384-bit"),
        ({"key_type": "ec", "key_bits": 384}, ec.generate_private_key(ec.SECP521R1()), ""),
        ({"key_type": "ec"}, ed25519.Ed25519PrivateKey.generate(), "role requires keys of type ec"),
        ({"key_type": "any"}, ec.generate_private_key(ec.SECP256K1()), "unknown key type"),
        ({"key_type": "any"}, rsa.generate_private_key(65537, 1024), "2048-bit"),
        ({"key_type": "rsa", "key_bits": 3072}, rsa.generate_private_key(65537, 2048), "3072-bit"),
        ({"key_type": "any"}, rsa.generate_private_key(65537, 2048), ""),
    ],
)
def test_a_role_wants_its_type_of_key_and_at_least_its_size(
    role: dict[str, Any], key: Any, message: str
) -> None:
    async def main() -> None:
        place = Place()
        await place.with_root()
        await place.role("k", **role)
        asked = csr("www.example.com", key=key)
        if message:
            with pytest.raises(errors.InvalidArgument, match=message):
                await place.write("sign/k", csr=asked)
        else:
            made = certificate((await place.write("sign/k", csr=asked))["certificate"])
            assert made.public_key() == key.public_key()

    run(main)


def test_a_certificate_has_the_usages_and_names_of_its_role() -> None:
    async def main() -> None:
        place = Place()
        await place.with_root()
        await place.role(
            "full",
            key_usage="DigitalSignature",
            ext_key_usage=["TimeStamping"],
            ext_key_usage_oids="1.2.3",
            server_flag=False,
            organization=["Example, Inc. + Söhne"],
            ou="a,b",
            country="DE",
            policy_identifiers='[{"oid": "1.3.6.1.4.1.7.8", "cps": "https://example.com/cps"}]',
            basic_constraints_valid_for_non_ca=True,
            not_before_duration="10m",
        )
        made = certificate((await place.write("issue/full", common_name="www.example.com"))["certificate"])
        found = made.extensions
        usage = found.get_extension_for_class(x509.KeyUsage).value
        assert (usage.digital_signature, usage.key_encipherment, usage.key_agreement) == (True, False, False)
        purposes = found.get_extension_for_class(x509.ExtendedKeyUsage).value
        assert [one.dotted_string for one in purposes] == [
            "1.3.6.1.5.5.7.3.2",
            "1.3.6.1.5.5.7.3.8",
            "1.2.3",
        ]
        policies = found.get_extension_for_class(x509.CertificatePolicies).value
        assert policies[0].policy_qualifiers == ["https://example.com/cps"]
        assert not found.get_extension_for_class(x509.BasicConstraints).value.ca
        assert [(name.oid, name.value) for name in made.subject] == [
            (NameOID.COUNTRY_NAME, "DE"),
            (NameOID.ORGANIZATION_NAME, "Example, Inc. + Söhne"),
            (NameOID.ORGANIZATIONAL_UNIT_NAME, "a"),
            (NameOID.ORGANIZATIONAL_UNIT_NAME, "b"),
            (NameOID.COMMON_NAME, "www.example.com"),
        ]
        lasting = made.not_valid_after_utc - made.not_valid_before_utc
        assert lasting.total_seconds() == 3600 + 600

    run(main)


def test_a_template_takes_the_metadata_of_a_secret_id_and_never_that_of_a_created_token() -> None:
    async def main() -> None:
        secrets = await Secrets().init()
        write = partial(secrets, "update")
        await write("pki/root/generate/internal", {"common_name": "Root", "key_type": "ec"})
        own = {"allowed_domains": "{{identity.entity.metadata.host}}", "allowed_domains_template": True}
        await write("pki/roles/own", {**BARE, **own, "key_type": "ec"})
        rules = [f'path "{path}" {{ capabilities = ["update"] }}' for path in ("pki/issue/*", "auth/token/*")]
        await write("sys/policies/acl/ci", {"policy": "\n".join(rules)})
        await write("sys/auth/approle", {"type": "approle"})
        await write("auth/approle/role/ci", {"token_policies": "ci"})
        role_id = (await secrets("read", "auth/approle/role/ci/role-id")).data["role_id"]
        made = await write("auth/approle/role/ci/secret-id", {"metadata": '{"host": "ci.example.com"}'})
        login = await write("auth/approle/login", {"role_id": role_id, "secret_id": made.data["secret_id"]})
        token = login.auth["client_token"]
        assert (await write("pki/issue/own", {"common_name": "ci.example.com"}, token=token)).data

        for path, kind in (("create", "service"), ("create", "batch"), ("create-orphan", "service")):
            wanted = {"type": kind, "meta": {"host": "db.example.com"}}
            child = (await write(f"auth/token/{path}", wanted, token=token)).auth["client_token"]
            with pytest.raises(errors.InvalidArgument, match="not allowed by this role"):
                await write("pki/issue/own", {"common_name": "db.example.com"}, token=child)

    run(main)
