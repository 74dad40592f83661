"""Names of stored keys, and keys that leave the engine."""

from unittest.mock import patch

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from aspenfs import errors
from tests.features.secrets.core.pki.place import Place
from tests.support.trio_loop import in_trio


@in_trio
async def test_a_renamed_key_is_found_by_its_new_name_only() -> None:
    place = Place()
    made = await place.write("keys/generate/internal", key_type="ec", key_name="old")
    await place.write("keys/generate/internal", key_type="ec", key_name="taken")
    with pytest.raises(errors.InvalidArgument):
        await place.write("key/old", key_name="taken")
    await place.ask("create", "key/old", key_name="new")
    assert (await place.read("key/new"))["key_id"] == made["key_id"]
    assert (await place.ask("update", "key/old", key_name="other")).errors
    assert not (await place.ask("delete", "key/old")).errors
    assert (await place.read("key/new"))["key_id"] == made["key_id"]


@in_trio
async def test_the_bundle_of_an_exported_request_has_its_key() -> None:
    made = await Place().write(
        "intermediate/generate/exported", common_name="A", key_type="ec", format="pem_bundle"
    )
    bundle = made["csr"].encode()
    assert load_pem_private_key(bundle, None).public_key() == x509.load_pem_x509_csr(bundle).public_key()


@in_trio
async def test_a_sealed_engine_drops_the_keys_that_it_has_parsed() -> None:
    place = Place()
    await place.with_root()
    await place.write("issue/web", common_name="a.example.com")
    with patch.object(place.bench.storage, "stat", side_effect=errors.Sealed), pytest.raises(errors.Sealed):
        await place.write("issue/web", common_name="a.example.com")
    assert not place.engine.mount._authority.state.keys
