"""Keys by Vault's rules: made, shown, listed, configured, rotated, trimmed, deleted, exported."""

import pytest

from aspenfs import errors
from aspenfs.features.access.core.request import DONE
from tests.features.secrets.core.transit.api import ALL, ENCRYPTING, SIGNING, Api, b64
from tests.support.secrets.engines import ask, run
from tests.support.trio_loop import in_trio


def test_a_new_key_is_shown_with_all_fields_of_vault() -> None:
    async def main() -> None:
        api = Api()
        expected = {
            "name": "app",
            "type": "aes256-gcm96",
            "keys": {"1": 1_700_000_000},
            "latest_version": 1,
            "min_available_version": 0,
            "min_decryption_version": 1,
            "min_encryption_version": 0,
            "derived": False,
            "exportable": False,
            "allow_plaintext_backup": False,
            "deletion_allowed": False,
            "auto_rotate_period": 0,
            "imported_key": False,
            "soft_deleted": False,
            "supports_encryption": True,
            "supports_decryption": True,
            "supports_signing": False,
            "supports_derivation": True,
        }
        assert await api("keys/app") == expected
        assert await api.read("keys/app") == expected

    run(main)


@pytest.mark.parametrize("name", ALL)
def test_each_type_says_what_it_can_do(name: str) -> None:
    async def main() -> None:
        key = await Api()("keys/k", type=name)
        assert key["type"] == name
        assert (key["supports_encryption"], key["supports_signing"]) == (name in ENCRYPTING, name in SIGNING)
        is_secret = "gcm" in name or "poly" in name or name == "hmac"
        if is_secret:
            assert key["keys"] == {"1": 1_700_000_000}
        else:
            assert key["keys"]["1"].keys() == {
                "name",
                "creation_time",
                "public_key",
                "certificate_chain",
            }
            assert key["keys"]["1"]["creation_time"] == "2023-11-14T22:13:20Z"

    run(main)


def test_making_a_key_again_changes_nothing_and_says_so() -> None:
    async def main() -> None:
        api = Api()
        sealed = (await api("keys/a", type="chacha20-poly1305"), await api.encrypt("a", "x"))[1]
        rows = api.rows()
        again = await api.response("keys/a", type="rsa-2048")
        assert again.warnings == ("key a already existed",)
        assert again.data is not None
        assert again.data["type"] == "chacha20-poly1305"
        assert api.rows() == rows
        assert await api.decrypt("a", sealed) == b"x"

    run(main)


@pytest.mark.parametrize(
    ("data", "message"),
    [
        ({"type": "aes"}, "^unknown key type aes; must be one of aes128-gcm96, "),
        ({"convergent_encryption": True}, "convergent encryption requires derivation to be enabled"),
        ({"type": "rsa-2048", "derived": True}, "key derivation not supported for keys of type rsa-2048"),
        ({"type": "ed25519", "derived": True, "convergent_encryption": True}, "convergent .* not supported"),
        ({"auto_rotate_period": "59m"}, "auto rotate period must be 0 to disable or at least an hour"),
        ({"auto_rotate_period": "often"}, "auto_rotate_period: 'often' is not a duration"),
        ({"key_size": 64}, "key_size is not valid for algorithm aes256-gcm96"),
        ({"type": "hmac", "key_size": 16}, "invalid key_size 16"),
        ({"type": "hmac", "key_size": 513}, "invalid key_size 513"),
        ({"derived": "perhaps"}, "derived: 'perhaps' is not true or false"),
        ({"type": ["a"]}, "type: "),
    ],
)
def test_a_key_that_can_not_be_is_refused(data: dict[str, object], message: str) -> None:
    run(lambda: Api().refused("keys/a", message, **data))


@pytest.mark.parametrize("name", ["a b", "-a", "a-", ".", "..", "ä", "a\0b", "a" * 513, "a%2fb", "", " a"])
def test_names_that_vault_does_not_have_are_refused(name: str) -> None:
    async def main() -> None:
        api = Api()
        for path in ("keys", "encrypt"):
            await api.refused(f"{path}/{name}", "invalid key name|unsupported path", plaintext=b64("x"))

    if name:
        run(main)


def test_keys_are_listed_in_order_and_in_pages() -> None:
    async def main() -> None:
        api = Api()
        with pytest.raises(errors.NotFound):
            await ask(api.engine, "list", "keys")
        for name in ("b", "a", "c-1"):
            await api(f"keys/{name}", auto_rotate_period="24h")
        for path in ("keys", "keys/"):
            assert (await ask(api.engine, "list", path)).data == {"keys": ["a", "b", "c-1"]}
        assert (await ask(api.engine, "list", "keys", {"after": "a", "limit": 1})).data == {"keys": ["b"]}

    run(main)


def test_what_is_absent_is_not_found_where_vault_says_so() -> None:
    async def main() -> None:
        api = Api()
        for path in ("keys/a", "export/encryption-key/a", "nothing", "keys/a/b/c"):
            with pytest.raises(errors.NotFound):
                await api.read(path)
        for path, message in {
            "keys/a/config": "no existing key named a could be found",
            "keys/a/rotate": "key not found",
            "encrypt/a": "encryption key not found",
            "decrypt/a": "encryption key not found",
            "rewrap/a": "encryption key not found",
            "datakey/wrapped/a": "encryption key not found",
            "hmac/a": "encryption key not found",
            "sign/a": "signing key not found",
            "verify/a": "signature verification key not found",
        }.items():
            data = {"plaintext": "eA==", "ciphertext": "vault:v1:eA==", "input": "eA=="}
            more = {"signature": "vault:v1:eA=="} if path.startswith("verify") else {}
            with pytest.raises(errors.InvalidArgument, match=message):
                await ask(api.engine, "update", path, {**data, **more})

    run(main)


@pytest.mark.parametrize(
    ("operation", "path"),
    [("delete", "encrypt/a"), ("read", "sign/a"), ("delete", "keys"), ("read", "keys/a/rotate"),
     ("update", "export/hmac-key/a"), ("update", "backup/a"), ("delete", "config/keys"), ("patch", "keys/a")],
)  # fmt: skip
def test_an_operation_that_a_path_does_not_have_is_not_supported(operation: str, path: str) -> None:
    async def main() -> None:
        api = Api()
        await api("keys/a")
        with pytest.raises(errors.NotSupported):
            await ask(api.engine, operation, path)

    run(main)


def test_a_rotation_really_changes_the_key() -> None:
    async def main() -> None:
        api = Api()
        await api("keys/a", exportable=True)
        old = await api.encrypt("a", "x")
        api.place.clock.advance_ms(5_000)
        key = await api("keys/a/rotate")
        assert (key["latest_version"], key["keys"]) == (2, {"1": 1_700_000_000, "2": 1_700_000_005})
        new = await api.encrypt("a", "x")
        assert new.startswith("vault:v2:")
        keys = (await api.read("export/encryption-key/a"))["keys"]
        assert keys["1"] != keys["2"]
        assert [await api.decrypt("a", text) for text in (old, new)] == [b"x", b"x"]
        with pytest.raises(errors.InvalidArgument, match="message authentication failed"):
            await api.decrypt("a", new.replace("v2:", "v1:"))

    run(main)


def test_minimum_versions_are_enforced_and_can_be_taken_back() -> None:
    async def main() -> None:
        api = Api()
        await api("keys/a")
        texts = [await api.encrypt("a", "x")]
        for _ in range(2):
            await api("keys/a/rotate")
            texts.append(await api.encrypt("a", "x"))
        key = await api("keys/a/config", min_decryption_version=2)
        assert key["keys"].keys() == {"2", "3"}
        with pytest.raises(errors.InvalidArgument, match=r"disallowed by policy \(too old\)"):
            await api.decrypt("a", texts[0])
        assert await api.decrypt("a", texts[1]) == b"x"
        await api("keys/a/config", min_encryption_version=3)
        with pytest.raises(errors.InvalidArgument, match="less than the minimum encryption key version"):
            await api.encrypt("a", "x", key_version=2)
        assert (await api.encrypt("a", "x", key_version=3)).startswith("vault:v3:")
        await api("keys/a/config", min_decryption_version=1, min_encryption_version=0)
        assert await api.decrypt("a", texts[0]) == b"x"
        assert (await api.encrypt("a", "x", key_version=1)).startswith("vault:v1:")

    run(main)


@pytest.mark.parametrize(
    ("data", "message"),
    [
        ({"min_decryption_version": 4}, "cannot set min decryption version of 4, latest key version is 3"),
        ({"min_encryption_version": 4}, "cannot set min encryption version of 4, latest key version is 3"),
        ({"min_decryption_version": -1}, "min decryption version cannot be negative"),
        ({"min_encryption_version": -1}, "min encryption version cannot be negative"),
        ({"min_decryption_version": 3, "min_encryption_version": 2}, "must be greater than or equal"),
        ({"min_decryption_version": "two"}, "min_decryption_version: 'two' is not a whole number"),
        ({"auto_rotate_period": 60}, "at least an hour"),
    ],
)
def test_a_configuration_that_can_not_be_is_refused(data: dict[str, object], message: str) -> None:
    async def main() -> None:
        api = Api()
        await api("keys/a")
        for _ in range(2):
            await api("keys/a/rotate")
        await api.refused("keys/a/config", message, **data)

    run(main)


def test_exporting_and_backup_can_be_turned_on_but_not_off() -> None:
    async def main() -> None:
        api = Api()
        await api("keys/a")
        names = ("exportable", "allow_plaintext_backup")
        await api("keys/a/config", **dict.fromkeys(names, True), deletion_allowed=True)
        key = await api("keys/a/config", **dict.fromkeys(names, False), deletion_allowed=False)
        assert [key[name] for name in (*names, "deletion_allowed")] == [True, True, False]

    run(main)


def test_version_zero_means_the_first_one_with_a_warning() -> None:
    async def main() -> None:
        api = Api()
        await api("keys/a")
        response = await api.response("keys/a/config", min_decryption_version=0)
        assert len(response.warnings) == 1
        assert response.data is not None
        assert response.data["min_decryption_version"] == 1

    run(main)


def test_trimmed_versions_are_gone_for_good() -> None:
    async def main() -> None:
        api = Api()
        await api("keys/a")
        old = await api.encrypt("a", "x")
        for _ in range(3):
            await api("keys/a/rotate")
        assert versions(api) == 4
        trim = "keys/a/trim"
        await api.refused(trim, "missing min_available_version")
        await api.refused(trim, "when minimum encryption version is not set", min_available_version=2)
        await api("keys/a/config", min_encryption_version=4, min_decryption_version=3)
        for number, message in {
            4: "greater than minimum decryption version",
            5: "greater than minimum encryption version",
            0: "should be positive",
            -1: "should be positive",
        }.items():
            await api.refused(trim, message, min_available_version=number)
        assert (await api(trim, min_available_version=3))["min_available_version"] == 3
        assert versions(api) == 2
        assert not any(path.startswith("remains/") for path, _ in api.rows())
        await api.refused(trim, "cannot be decremented", min_available_version=2)
        await api.refused("keys/a/config", "less than min available version", min_decryption_version=1)
        await api.refused("keys/a/config", "less than min available version", min_encryption_version=0)
        with pytest.raises(errors.InvalidArgument, match="too old"):
            await api.decrypt("a", old)

    run(main)


def versions(api: Api) -> int:
    return sum(path.startswith("versions/") for path, _ in api.rows())


def test_a_key_is_deleted_only_if_allowed_and_leaves_nothing() -> None:
    async def main() -> None:
        api = Api()
        await api("keys/a", auto_rotate_period="1h")
        old = await api.encrypt("a", "x")
        await api("keys/a/rotate")
        with pytest.raises(errors.InvalidArgument, match="deletion is not allowed for this key"):
            await ask(api.engine, "delete", "keys/a")
        await api("keys/a/config", deletion_allowed=True)
        assert await ask(api.engine, "delete", "keys/a") == DONE
        assert api.rows() == []
        with pytest.raises(errors.InvalidArgument, match="not found"):
            await ask(api.engine, "delete", "keys/a")
        await api("keys/a")
        with pytest.raises(errors.InvalidArgument, match="message authentication failed"):
            await api.decrypt("a", old)

    run(main)


def test_keys_rotate_by_themselves_when_their_time_has_come() -> None:
    async def main() -> None:
        api = Api()
        clock = api.place.clock
        await api("keys/often", auto_rotate_period="1h")
        await api("keys/never")
        clock.advance_ms(3_599_000)
        await api.engine.tidy(clock.time_ns())
        assert (await api.read("keys/often"))["latest_version"] == 1
        clock.advance_ms(1_000)
        for _ in range(2):  # the second finds that it is done
            await api.engine.tidy(clock.time_ns())
        assert (await api.read("keys/often"))["latest_version"] == 2
        await api("keys/often/config", auto_rotate_period=0)
        clock.advance_ms(100 * 3_600_000)
        await api.engine.tidy(clock.time_ns())
        assert [(await api.read(f"keys/{name}"))["latest_version"] for name in ("often", "never")] == [2, 1]

    run(main)


def test_only_what_may_leave_is_exported() -> None:
    async def main() -> None:
        api = Api()
        await api("keys/a")
        for kind in ("encryption-key", "hmac-key"):
            with pytest.raises(errors.InvalidArgument, match="private key material is not exportable"):
                await api.read(f"export/{kind}/a")
        await api("keys/a/config", exportable=True)
        await api("keys/a/rotate")
        exported = await api.read("export/encryption-key/a")
        assert (exported["name"], exported["type"], exported["keys"].keys()) == (
            "a",
            "aes256-gcm96",
            {"1", "2"},
        )
        for path in ("2", "v2", "latest"):
            one = await api.read(f"export/encryption-key/a/{path}")
            assert one["keys"] == {"2": exported["keys"]["2"]}
        assert (await api.read("export/hmac-key/a"))["keys"]["1"] != exported["keys"]["1"]
        await api("keys/a/config", min_decryption_version=2)
        assert (await api.read("export/encryption-key/a"))["keys"].keys() == {"2"}
        for path, message in {
            "encryption-key/a/1": "below minimum decryption version",
            "encryption-key/a/3": "does not exist",
            "encryption-key/a/x": "invalid key version",
            "signing-key/a": "signing not supported for the key",
            "public-key/a": "has no public key",
            "a/a": "invalid export type",
        }.items():
            with pytest.raises(errors.InvalidArgument, match=message):
                await api.read(f"export/{path}")

    run(main)


def test_a_key_that_was_rotated_a_thousand_times_costs_a_rotation_no_more() -> None:
    async def main() -> None:
        api = Api()
        await api("keys/a")
        first = await api.encrypt("a", "x")
        for _ in range(999):
            await api.engine._keys.rotate("a", "")
        key = await api.read("keys/a")
        assert (key["latest_version"], len(key["keys"])) == (1000, 1000)
        before = dict(api.rows())
        await api("keys/a/rotate")
        after = dict(api.rows())
        assert sum(before.get(path) != revision for path, revision in after.items()) == 2
        assert await api.decrypt("a", first) == b"x"
        await api("keys/a/config", min_encryption_version=1001, min_decryption_version=1001)
        await api("keys/a/trim", min_available_version=1001)
        assert versions(api) == 1

    run(main)


def test_no_key_is_shown_in_a_repr() -> None:
    async def main() -> None:
        api = Api()
        for name in ("aes256-gcm96", "ed25519", "hpke-x25519"):
            await api(f"keys/{name}", type=name, exportable=True)
            found = await api.engine._keys.find(name)
            assert found is not None
            version = await api.engine._keys.version(found, 1)
            shown = repr((version, version.material(found.key), found))
            assert repr(version.secret)[2:-1] not in shown
            assert repr(version.hmac_key)[2:-1] not in shown

    run(main)


@in_trio
async def test_ml_dsa_takes_its_size_as_a_parameter_set() -> None:
    api = Api()
    await api("keys/k", type="ml-dsa", parameter_set="65")
    assert (await api.read("keys/k"))["type"] == "ml-dsa-65"
