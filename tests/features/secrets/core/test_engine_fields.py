"""Transit and PKI accept no field and ignore it: walks over their tables, and single fields."""

import re
from collections.abc import Mapping
from typing import Any

import pytest
from cryptography import x509

from aspenfs import errors
from aspenfs.features.access.core.request import SecretsEngine, SecretsOperation
from aspenfs.features.access.core.schema import RouteTable
from aspenfs.features.secrets.core.pki import engine as pki
from aspenfs.features.secrets.core.transit import keystore
from aspenfs.features.secrets.core.transit import routes as transit
from tests.features.secrets.core.pki.place import Place, certificate, csr
from tests.features.secrets.core.transit.api import Api, b64
from tests.support.secrets.engines import ask
from tests.support.trio_loop import in_trio

UNREADABLE = {"no": "field takes this"}


async def said(engine: SecretsEngine, operation: SecretsOperation, path: str, data: Mapping[str, Any]) -> str:
    """The error or the warnings."""
    try:
        response = await ask(engine, operation, path, dict(data))
    except (errors.InvalidArgument, errors.NotFound) as error:
        return str(error)
    if response.data == {"valid": False}:
        return "the signature is wrong"
    return " ".join([*response.errors, *response.warnings])


async def ignored(
    engine: SecretsEngine,
    table: RouteTable,
    parameters: Mapping[str, str],
    valid: Mapping[str, Mapping[str, Any]],
) -> list[str]:
    """The fields that can have a value which none can take, without an error or a warning that names them.

    `valid`: for the first expression that a route matches, a request that reaches all of its fields; it may
    also replace `parameters` of the path."""
    found = []
    for route in table:
        base = {**next((data for pattern, data in valid.items() if re.search(pattern, route.path)), {})}
        path = route.path.replace("*", "").format(**{**parameters, **base.pop("PATH", {})})
        for operation, fields in route.verbs.items():
            for name in sorted({*fields.taken, *fields.unsupported, *fields.nested}):
                text = await said(engine, operation, path, {**base, name: UNREADABLE})
                found += [] if name in text else [f"{operation} {route.path}: {name} ({text})"]
    return found


@in_trio
async def test_transit_reads_or_refuses_every_field_of_its_table() -> None:
    api = Api()
    await api("keys/a", exportable=True, allow_plaintext_backup=True)
    await api("keys/signer", type="ecdsa-p256")
    signed = {"PATH": {"name": "signer"}, "input": b64("a")}
    valid = {
        "^encrypt": {"plaintext": b64("a")},
        "^(decrypt|rewrap)": {"ciphertext": await api.encrypt("a", "a")},
        "^(sign|hmac|hash)": signed,
        "^verify": {**signed, "signature": (await api("sign/signer", input=b64("a")))["signature"]},
        "^restore": {"backup": (await api.read("backup/a"))["backup"]},
    }
    parameters = {
        "name": "a",
        "type": "hmac-key",
        "version": "1",
        "plaintext": "wrapped",
        "urlalgorithm": "sha2-256",
        "source": "platform",
        "urlbytes": "8",
    }
    # transit/test_key_import.py has these, for their wrapping key takes seconds to make.
    routes = RouteTable(*(route for route in transit.ROUTES if "/import" not in route.path))
    assert not (found := await ignored(api.engine, routes, parameters, valid)), "\n".join(found)


@in_trio
async def test_pki_reads_or_refuses_every_field_of_its_table() -> None:
    place = Place()
    root = await place.with_root()
    leaf = await place.write("issue/web", common_name="a.example.com")
    valid = {
        "import": {"pem_bundle": leaf["private_key"]},
        "generate|rotate|cross-sign": {"common_name": "New", "key_type": "ec"},
        "sign-self-issued": {"certificate": root["certificate"]},
        "issue/": {"common_name": "a.example.com"},
        "/sign|^sign": {"csr": csr("a.example.com")},
        "^revoke": {"private_key": leaf["private_key"], "serial_number": leaf["serial_number"]},
        "replace|config/issuers": {"default": root["issuer_id"]},
    }
    parameters = {
        "name": "other",
        "role": "web",
        "issuer_ref": "default",
        "key_ref": "default",
        "exported": "internal",
        "serial": leaf["serial_number"],
        "req": "MEMw",
    }
    routes = RouteTable(*(route for route in pki.ROUTES if route.path != "ocsp"))  # its body is no JSON
    assert not (found := await ignored(place.engine, routes, parameters, valid)), "\n".join(found)


@pytest.mark.parametrize(
    ("path", "data", "name"),
    [
        ("encrypt/aes", {"plaintext": "", "context": "YQ=="}, "context"),
        ("encrypt/aes", {"batch_input": [{"plaintext": "", "context": "YQ=="}]}, "context"),
        ("encrypt/aes", {"batch_input": [{"plaintext": ""}], "associated_data": "YQ=="}, "associated_data"),
        ("encrypt/aes", {"batch_input": [{"plaintext": "", "keyversion": 1}]}, "batch_input.keyversion"),
        ("encrypt/aes", {"batch_input": [{"plaintext": "", "padding_scheme": "pkcs1v15"}]}, "padding_scheme"),
        ("encrypt/aes", {"plaintext": "", "type": "chacha20-poly1305"}, "type"),
        ("sign/ed", {"input": "", "prehashed": True}, "prehashed"),
        ("sign/ed", {"input": "", "signature_algorithm": "pkcs1v15"}, "signature_algorithm"),
        ("hmac/aes/sha2-512", {"input": "", "algorithm": "sha2-384"}, "algorithm"),
        ("keys/aes/config", {"exportable": False}, "exportable"),
        ("keys/new", {"parameter_set": "65"}, "parameter_set"),
        ("keys/aes/config", {"deletion_alowed": True}, "deletion_alowed"),
        ("encrypt/aes", {"plaintext": "", "type": "aes256-gcm96", "padding_scheme": "oaep", "iv": ""}, ""),
        ("sign/ed", {"input": "", "hash_algorithm": "sha2-256", "prehashed": False, "context": None}, ""),
        ("hmac/ed/sha2-512", {"input": "", "algorithm": "sha2-512"}, ""),
    ],
)
@in_trio
async def test_transit_names_a_field_without_effect_but_no_default(path: str, data: Any, name: str) -> None:
    api = Api()
    await api("keys/aes", exportable=True)
    await api("keys/ed", type="ed25519")
    text = await said(api.engine, SecretsOperation.UPDATE, path, data)
    assert name in text if name else not text


@in_trio
async def test_the_key_version_of_a_request_holds_for_its_items() -> None:
    api = Api()
    await api("keys/a")
    await api("keys/a/rotate")
    items = [{"plaintext": ""}, {"plaintext": "", "key_version": 2}]
    results = (await api("encrypt/a", batch_input=items, key_version=1))["batch_results"]
    assert [result["key_version"] for result in results] == [1, 2]
    again = await api("rewrap/a", batch_input=[{"ciphertext": results[1]["ciphertext"]}], key_version=1)
    assert again["batch_results"][0]["key_version"] == 1


@in_trio
async def test_a_full_cache_of_keys_keeps_the_one_in_use(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keystore, "VERSIONS_KEPT_MAX", 3)
    api = Api()
    await api.encrypt("busy", "a")
    kept = await api.engine._keys.find("busy")
    for number in range(6):
        await api.encrypt(f"other{number}", "a")
        assert await api.engine._keys.find("busy") is kept
    assert len(api.engine._keys._kept) == 3


@in_trio
async def test_an_intermediate_gets_the_usage_identifier_and_lifetime_that_are_asked_for() -> None:
    place = Place()
    await place.with_root()
    made = await place.write("intermediate/generate/internal", key_type="ec", key_usage="DigitalSignature")
    asked = x509.load_pem_x509_csr(made["csr"].encode()).extensions
    assert asked.get_extension_for_class(x509.KeyUsage).value.digital_signature
    request = {"csr": made["csr"], "common_name": "Sub", "ttl": "100000h"}
    signed = certificate(
        (await place.write("root/sign-intermediate", **request, skid="3f:0a"))["certificate"]
    )
    assert signed.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value.digest == b"\x3f\x0a"
    await place.write(
        "root/generate/internal", common_name="Brief", key_type="ec", ttl="1h", issuer_name="brief"
    )
    with pytest.raises(errors.InvalidArgument, match="beyond the expiration"):
        await place.write("issuer/brief/sign-intermediate", **request, enforce_leaf_not_after_behavior=True)
