"""Roles as rows: defaults, what is refused, and what changes."""

from typing import Any

import pytest

from aspenfs import errors
from tests.features.secrets.core.pki.place import Place
from tests.support.secrets.engines import run

# What Vault's documentation says of roles/:name (API, "Create/Update role").
DEFAULTS = {
    "ttl": 0, "max_ttl": 0, "allow_localhost": True, "allowed_domains": [], "allow_bare_domains": False,
    "allow_subdomains": False, "allow_glob_domains": False, "allow_wildcard_certificates": True,
    "allow_any_name": False, "enforce_hostnames": True, "allow_ip_sans": True, "allowed_uri_sans": [],
    "allowed_other_sans": [], "server_flag": True, "client_flag": True, "code_signing_flag": False,
    "email_protection_flag": False, "key_type": "rsa", "key_bits": 2048, "use_pss": False,
    "key_usage": ["DigitalSignature", "KeyAgreement", "KeyEncipherment"], "ext_key_usage": [],
    "use_csr_common_name": True, "use_csr_sans": True, "generate_lease": False, "no_store": False,
    "require_cn": True, "not_before_duration": 30, "cn_validations": ["email", "hostname"],
    "issuer_ref": "default", "basic_constraints_valid_for_non_ca": False,
}  # fmt: skip


def test_a_role_has_the_defaults_of_vault_and_loses_what_is_not_said_again() -> None:
    async def main() -> None:
        place = Place()
        written = await place.write("roles/r", allow_any_name=True, ttl="30m")
        assert written == await place.read("roles/r")
        assert written["ttl"] == 1800
        assert {name: written[name] for name in DEFAULTS} == {**DEFAULTS, "ttl": 1800, "allow_any_name": True}
        assert (await place.write("roles/r"))["allow_any_name"] is False

    run(main)


def test_patch_changes_only_what_it_names() -> None:
    async def main() -> None:
        place = Place()
        await place.write("roles/r", allow_any_name=True, key_type="rsa", key_bits=4096)
        await place.ask("patch", "roles/r", key_type="ec", max_ttl=60)
        role = await place.read("roles/r")
        assert (role["allow_any_name"], role["key_type"], role["key_bits"], role["max_ttl"]) == (
            True,
            "ec",
            256,
            60,
        )
        with pytest.raises(errors.NotFound):
            await place.ask("patch", "roles/other", max_ttl=60)

    run(main)


def test_roles_are_listed_in_pages_and_deleted() -> None:
    async def main() -> None:
        place = Place()
        with pytest.raises(errors.NotFound):
            await place.ask("list", "roles")
        for name in "abc":
            await place.write(f"roles/{name}")
        assert (await place.ask("list", "roles/", after="a", limit=1)).data == {"keys": ["b"]}
        await place.ask("delete", "roles/b")
        assert (await place.ask("list", "roles")).data == {"keys": ["a", "c"]}
        with pytest.raises(errors.NotFound):
            await place.read("roles/b")

    run(main)


@pytest.mark.parametrize(
    ("data", "message"),
    [
        ({"ttl": "2h", "max_ttl": "1h"}, '"ttl" value must be less than "max_ttl"'),
        ({"key_type": "dsa"}, "unknown key type dsa"),
        ({"key_type": "rsa", "key_bits": 1024}, "unsupported bit length for RSA key: 1024"),
        ({"key_type": "ec", "key_bits": 255}, "unsupported bit length for EC key: 255"),
        ({"signature_bits": 1}, "unsupported hash"),
        ({"key_usage": "DigitalSigning"}, "key_usage: unknown usage 'DigitalSigning'"),
        ({"ext_key_usage": ["x"]}, "ext_key_usage"),
        ({"ext_key_usage_oids": "one.two"}, "valid oid"),
        ({"cn_validations": "email,disabled"}, "cn_validations"),
        ({"cn_validations": "phone"}, "unknown type: `phone`"),
        ({"allowed_other_sans": "1.2.3=x"}, "allowed_other_sans"),
        ({"allowed_ip_sans_cidr": "10.0.0.0/99"}, "allowed_ip_sans_cidr"),
        ({"policy_identifiers": "[{"}, "policy_identifiers"),
        ({"policy_identifiers": [{"cps": "x"}]}, "missing oid"),
        ({"not_after": "tomorrow"}, "not_after"),
        ({"ttl": "soon"}, "ttl"),
        ({"allow_any_name": "perhaps"}, "allow_any_name"),
        ({"allowed_domains": {"a": 1}}, "allowed_domains"),
    ],
)
def test_what_is_wrong_in_a_role_is_named_and_nothing_is_written(data: dict[str, Any], message: str) -> None:
    async def main() -> None:
        place = Place()
        with pytest.raises(errors.InvalidArgument) as caught:
            await place.write("roles/r", **data)
        assert message in str(caught.value)
        assert place.bench.storage.names() == []

    run(main)


def test_a_misspelt_field_and_a_missing_issuer_are_warned_about() -> None:
    async def main() -> None:
        response = await Place().ask(
            "update", "roles/r", allowed_domain="example.com", no_store=True, generate_lease=True
        )
        assert [
            word in warning
            for word, warning in zip(
                ("generate_lease", "default issuer", "allowed_domain"), response.warnings, strict=True
            )
        ] == [True] * 3

    run(main)


@pytest.mark.parametrize("name", ["a b", "-a", "a/../b", "+", "ä"])
def test_a_role_has_a_name_that_stays_one_part_of_a_path(name: str) -> None:
    async def main() -> None:
        with pytest.raises((errors.InvalidArgument, errors.NotFound)):
            await Place().write(f"roles/{name}")

    run(main)
