"""Which paths there are, who may ask them, and that nothing that is sent does harm."""

import functools
import re
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from aspenfs import errors
from aspenfs.crypto.pem import certificate_pem
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.access.core.schema import ApiRoute
from aspenfs.features.secrets.core.pki.engine import ROUTES
from tests.features.secrets.core.pki.place import Place, csr
from tests.support.secrets.engines import run
from tests.support.sizes import sized

READ, UPDATE, LIST = SecretsOperation.READ, SecretsOperation.UPDATE, SecretsOperation.LIST


@pytest.mark.parametrize(
    ("path", "operation", "is_open"),
    [
        ("ca", READ, True),
        ("ca/pem", READ, True),
        ("ca_chain", READ, True),
        ("crl", READ, True),
        ("crl/delta/pem", READ, True),
        ("cert/3f:0a", READ, True),
        ("cert/ca", READ, True),
        ("issuer/a/crl/der", READ, True),
        ("issuer/a/pem", READ, True),
        ("issuers/", LIST, True),
        ("ocsp", UPDATE, True),
        ("ocsp/MEMwQTA/x/y", READ, True),
        ("crl/rotate", READ, False),
        ("certs", LIST, False),
        ("issuer/a", READ, False),
        ("issuer/a", UPDATE, False),
        ("key/a", READ, False),
        ("issue/web", UPDATE, False),
        ("revoke", UPDATE, False),
        ("revoke-with-key", UPDATE, False),
        ("nothing", READ, False),
        ("ca/pem/x", READ, False),
    ],
)
def test_only_what_verifies_certificates_needs_no_token(
    path: str, operation: SecretsOperation, is_open: bool
) -> None:
    assert Place().engine.is_open(path, operation) is is_open


def test_deleting_all_and_signing_foreign_roots_need_sudo() -> None:
    engine = Place().engine
    assert [route.path for route in ROUTES if engine.needs_sudo(route.path)] == [
        "root",
        "root/sign-self-issued",
        "issuer/{issuer_ref}/sign-self-issued",
    ]


def test_bodies_have_their_types_and_are_absent_without_an_issuer() -> None:
    async def main() -> None:
        place = Place()
        for path in ("ca", "ca/pem", "ca_chain", "crl", "crl/pem"):
            assert (await place.ask("read", path)).status == 204
        root = await place.with_root()
        types = {
            "ca": "application/pkix-cert",
            "ca/pem": "application/pem-certificate-chain",
            "ca_chain": "application/pkix-cert",
            "crl": "application/pkix-crl",
            "crl/pem": "application/x-pem-file",
            f"cert/{root['serial_number']}/raw": "application/pkix-cert",
            f"cert/{root['serial_number']}/raw/pem": "application/pem-certificate-chain",
            "issuer/default/der": "application/pkix-cert",
        }
        for path, content_type in types.items():
            response = await place.ask("read", path)
            assert (response.content_type, bool(response.body)) == (content_type, True), path
        assert await place.body("ca/pem") == root["certificate"].encode()
        assert certificate_pem(await place.body("ca")) == root["certificate"]
        assert (await place.read("cert/ca"))["certificate"] == root["certificate"]
        assert "X509 CRL" in (await place.read("cert/crl"))["certificate"]
        assert "X509 CRL" in (await place.read("issuer/default/crl"))["crl"]

    run(main)


def test_other_paths_and_operations_are_not_there() -> None:
    async def main() -> None:
        place = Place()
        for path in ("nothing", "issue", "issue/a/b", "cert/12/raw/der", "ca/pem/x"):
            with pytest.raises(errors.NotFound, match="unsupported path"):
                await place.ask("read", path)
        with pytest.raises(errors.NotSupported):
            await place.ask("read", "issue/a")
        with pytest.raises(errors.NotFound):
            await place.ask("read", "cert/12:34")

    run(main)


FIELDS = re.findall(
    r"\w+",
    """common_name alt_names ip_sans uri_sans other_sans serial_number user_ids ttl not_after csr
    certificate format pem_bundle private_key key_type key_bits private_key_format usage
    manual_chain default issuer_name key_name key_ref max_path_length signature_bits
    permitted_dns_domains permitted_ip_ranges excluded_uri_domains path organization country
    key_usage ext_key_usage ext_key_usage_oids policy_identifiers allowed_domains expiry after limit
    issuing_certificates safety_buffer use_csr_values not_before_duration body max_ttl""",
)
WORDS = ["", "default", "a.test", "*", "ec", "1h", "-1", "1e999", "0x", "\0", "a@b", "1.2;UTF8:x", "[{}]"]
TEXTS = st.one_of(st.text(max_size=20), st.sampled_from(WORDS))
VALUES: st.SearchStrategy[Any] = st.recursive(
    st.one_of(st.none(), st.booleans(), st.integers(), st.floats(), TEXTS, st.just(csr("a.test"))),
    lambda inner: st.one_of(st.lists(inner, max_size=3), st.dictionaries(TEXTS, inner, max_size=2)),
    max_leaves=4,
)


@functools.cache
def filled() -> Place:
    """One for all examples: what one of them does, the next ones find."""
    place = Place()
    run(place.with_root)
    return place


@settings(max_examples=sized(75, long=300), suppress_health_check=[HealthCheck.too_slow])
@given(
    route=st.sampled_from(list(ROUTES)),
    part=st.sampled_from(["default", "web", "internal", "12:34", "a b", "ü", "MEMw", "existing"]),
    data=st.dictionaries(st.sampled_from(FIELDS), VALUES, max_size=5),
)
def test_whatever_is_sent_is_answered_or_refused_and_a_refusal_changes_nothing(
    route: ApiRoute, part: str, data: dict[str, Any]
) -> None:
    place = filled()
    if data.get("key_type") in (None, "rsa"):
        data["key_type"] = "ec"  # RSA keys take too long

    async def main() -> None:
        if not (await place.read("config/issuers"))["default"]:
            await place.with_root()  # an example before has deleted it
        for operation in route.verbs:
            revision = place.bench.store.revision
            try:
                await place.ask(operation, re.sub(r"\{.*?\}", part, route.path), **data)
            except errors.AspenError:
                assert place.bench.store.revision == revision

    run(main)
