"""sys/: making and opening the secrets, mounts, policies and keys, as Vault's clients ask for them."""

import base64
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from aspenfs import errors
from aspenfs.features.access.core.router import CallerCredentials
from aspenfs.features.access.core.seal.keyring import read_share
from aspenfs.features.access.core.storage import ENTRIES
from aspenfs.state_machine.types import prefix_end
from tests.support.secrets.cores import Secrets
from tests.support.secrets.engines import run


async def data(secrets: Secrets, operation: str, path: str, body: Any = None, token: str = "") -> Any:
    return (await secrets(operation, path, body, token=token)).data


def test_init_gives_the_shares_once_in_both_writings() -> None:
    async def main() -> None:
        secrets = Secrets()
        assert await data(secrets, "read", "sys/init") == {"initialized": False}
        assert (await secrets("read", "sys/health")).status == 501
        made = await data(secrets, "update", "sys/init", {"secret_shares": "4", "secret_threshold": 2})
        assert [base64.b64decode(share).hex() for share in made["keys_base64"]] == made["keys"]
        assert len(set(made["keys"])) == 4
        status = await data(secrets, "read", "sys/seal-status")
        assert (status["initialized"], status["sealed"], status["t"], status["n"]) == (True, False, 2, 4)
        assert (await secrets("read", "sys/health")).status == 200
        with pytest.raises(errors.InvalidArgument, match="already initialized"):
            await secrets("update", "sys/init", {})
        assert await data(secrets, "read", "auth/token/lookup-self", token=made["root_token"])

    run(main)


@pytest.mark.parametrize(
    ("body", "field"),
    [({"secret_shares": 0}, "secret_shares"), ({"secret_shares": 256}, "secret_shares"),
     ({"secret_shares": "five"}, "secret_shares"), ({"secret_shares": [5]}, "secret_shares"),
     ({"secret_shares": 3, "secret_threshold": 4}, "secret_threshold"),
     ({"secret_shares": 3, "secret_threshold": True}, "secret_threshold")],
)  # fmt: skip
def test_init_names_a_field_that_cannot_be_and_makes_nothing(body: dict[str, Any], field: str) -> None:
    async def main() -> None:
        secrets = Secrets()
        with pytest.raises(errors.InvalidArgument, match=field):
            await secrets("update", "sys/init", body)
        assert await data(secrets, "read", "sys/init") == {"initialized": False}
        assert not secrets.core.seal.is_open

    run(main)


def test_health_answers_with_the_status_that_a_load_balancer_wants() -> None:
    async def main() -> None:
        secrets = await Secrets().init()
        await secrets("update", "sys/seal")
        assert (await secrets("read", "sys/health")).status == 503
        assert (await secrets("read", "sys/health", {"sealedcode": "204"})).status == 204

    run(main)


def test_reset_forgets_the_shares_that_wait() -> None:
    async def main() -> None:
        secrets = await Secrets().init(3, 3)
        await secrets("update", "sys/seal")
        assert (await data(secrets, "update", "sys/unseal", {"key": secrets.shares[0]}))["progress"] == 1
        assert (await data(secrets, "update", "sys/unseal", {"reset": True}))["progress"] == 0

    run(main)


DECORATIONS = ["{}", "  {}\r\n", "\ufeff{}", '"{}"', "“{}”", "\t'{}'\n"]


@given(st.binary(min_size=2, max_size=64), st.booleans(), st.sampled_from(DECORATIONS), st.integers(1, 20))
def test_a_share_is_read_as_people_paste_it(share: bytes, is_hex: bool, decoration: str, line: int) -> None:
    text = share.hex() if is_hex else base64.b64encode(share + b"\xff" * (-len(share) % 3)).decode()
    expected = share if is_hex else base64.b64decode(text)
    if not is_hex and all(letter in "0123456789abcdefABCDEF" for letter in text):
        return  # it could be either; a real share is far too long for that
    folded = "\n".join(text[at : at + line] for at in range(0, len(text), line))
    assert read_share(decoration.format(folded)) == expected


@pytest.mark.parametrize("text", ["not a share", "ä", "QQ=", "0x1", "\0", "=" * 1000])
def test_what_is_no_share_is_refused_without_being_repeated(text: str) -> None:
    with pytest.raises(errors.InvalidArgument) as refused:
        read_share(text)
    assert str(refused.value) == "'key' must be a valid hex or base64 string"


def test_mounts_are_listed_tuned_and_removed() -> None:
    async def main() -> None:
        secrets = await Secrets().init()
        await secrets("update", "sys/mounts/team", {"type": "kv-v2", "description": "of the team"})
        await secrets("update", "sys/mounts/team/tune", {"max_lease_ttl": "1h"})
        listed = await data(secrets, "read", "sys/mounts")
        assert listed["team/"]["type"] == "kv"
        assert listed["team/"]["options"]["version"] == "2"
        assert listed["team/"]["config"]["max_lease_ttl"] == 3600
        assert (await data(secrets, "read", "sys/mounts/team/tune"))["max_lease_ttl"] == 3600
        assert "token/" in await data(secrets, "read", "sys/auth")
        await secrets("update", "team/data/a", {"data": {"x": 1}})
        start = ENTRIES + bytes.fromhex(listed["team/"]["uuid"])
        assert secrets.store.range(start, prefix_end(start))
        await secrets("delete", "sys/mounts/team")
        assert not secrets.store.range(start, prefix_end(start))
        assert "team/" not in await data(secrets, "read", "sys/mounts")
        for body in ({"type": "totp"}, {"type": "kv", "options": {"version": "3"}}, {}):
            with pytest.raises(errors.InvalidArgument):
                await secrets("update", "sys/mounts/x", body)
        for path in ("absent/tune", "absent"):
            with pytest.raises(errors.InvalidArgument, match="absent"):
                await secrets("read", f"sys/mounts/{path}")

    run(main)


def test_sealing_and_rotating_need_sudo_besides_the_right_to_write() -> None:
    async def main() -> None:
        secrets = await Secrets().init()
        for path, method in (("sys/rotate", "rotate"), ("sys/seal", "seal")):
            plain = await secrets.token(f'path "{path}" {{ capabilities = ["create", "update"] }}')
            with pytest.raises(errors.AccessDenied):
                await secrets("update", path, token=plain)
            assert secrets.core.seal.term == (1 if method == "rotate" else 2)
            mighty = await secrets.token(f'path "{path}" {{ capabilities = ["create", "update", "sudo"] }}')
            await secrets("update", path, token=mighty)
        assert not secrets.core.seal.is_open

    run(main)


def test_a_rotation_is_a_new_term() -> None:
    async def main() -> None:
        secrets = await Secrets().init()
        assert (await data(secrets, "read", "sys/key-status"))["term"] == 1
        await secrets("update", "sys/rotate")
        assert (await data(secrets, "read", "sys/key-status"))["term"] == 2

    run(main)


def test_a_policy_keeps_its_text_and_capabilities_say_what_it_allows() -> None:
    async def main() -> None:
        secrets = await Secrets().init()
        text = 'path "secret/data/a" {\n  capabilities = ["read"]\n}\n# a remark\n'
        await secrets("update", "sys/policies/acl/reader", {"policy": text})
        assert (await data(secrets, "read", "sys/policies/acl/reader"))["policy"] == text
        assert "reader" in (await data(secrets, "list", "sys/policies/acl"))["keys"]
        token = await secrets.token(text)
        found = await data(
            secrets,
            "update",
            "sys/capabilities-self",
            {"paths": ["secret/data/a", "secret/data/b"]},
            secrets.root_token,
        )
        assert found["secret/data/b"] == ["root"]
        with pytest.raises(errors.AccessDenied):
            await secrets("read", "sys/policies/acl/reader", token=token)
        await secrets("delete", "sys/policies/acl/reader")
        with pytest.raises(errors.NotFound):
            await secrets("read", "sys/policies/acl/reader")

    run(main)


@pytest.mark.parametrize("path", ["sys/nothing", "sys/mountsx", "sys"])
def test_what_is_not_there_is_not_found(path: str) -> None:
    async def main() -> None:
        with pytest.raises(errors.NotFound):
            await (await Secrets().init())("read", path)

    run(main)


def test_strangers_see_the_state_of_the_seal_and_no_more() -> None:
    async def main() -> None:
        secrets, stranger = await Secrets().init(), CallerCredentials(uid=1000, gid=1000)
        for path in ("sys/init", "sys/seal-status", "sys/health", "sys/leader"):
            assert (await secrets("read", path, caller=stranger)).data
        for path in ("sys/mounts", "sys/policies/acl", "sys/key-status", "sys/seal"):
            with pytest.raises(errors.AccessDenied):
                await secrets("read", path, caller=stranger)

    run(main)


def test_the_capabilities_of_another_token_are_shown() -> None:
    async def main() -> None:
        secrets = await Secrets().init()
        token = await secrets.token('name = "any"\npath "a/*" { capabilities = ["read", "list"] }')
        accessor = ((await secrets("update", "auth/token/lookup", {"token": token})).data or {})["accessor"]
        for path, data in (
            ("capabilities", {"token": token}),
            ("capabilities-accessor", {"accessor": accessor}),
        ):
            shown = (await secrets("update", f"sys/{path}", {**data, "paths": ["a/b", "c"]})).data or {}
            assert (shown["a/b"], shown["c"]) == (["list", "read"], ["deny"])

    run(main)


def test_moving_a_mount_needs_sudo() -> None:
    async def main() -> None:
        secrets, move = await Secrets().init(), {"from": "secret", "to": "moved"}
        token = await secrets.token('path "sys/remount" { capabilities = ["update"] }')
        with pytest.raises(errors.AccessDenied):
            await secrets("update", "sys/remount", move, token=token)
        token = await secrets.token('path "sys/remount" { capabilities = ["update", "sudo"] }')
        await secrets("update", "sys/remount", move, token=token)

    run(main)


def test_a_mount_is_not_moved_away_from_its_leases() -> None:
    async def main() -> None:
        secrets, move = await Secrets().init(), {"from": "pki", "to": "moved"}
        await secrets("update", "pki/root/generate/internal", {"common_name": "Root", "key_type": "ec"})
        role = {"allow_any_name": True, "key_type": "ec", "ttl": "1h", "generate_lease": True}
        await secrets("update", "pki/roles/web", role)
        await secrets("update", "pki/issue/web", {"common_name": "a.example"})
        with pytest.raises(errors.InvalidArgument, match="sys/leases/revoke-prefix/pki"):
            await secrets("update", "sys/remount", move)
        secrets.clock.advance_ms(7_200_000)
        await secrets("update", "sys/leases/tidy")
        await secrets("update", "sys/remount", move)
        assert ((await secrets("list", "moved/roles")).data or {})["keys"] == ["web"]

    run(main)


def test_the_built_in_policy_audit_device_and_openers_can_be_read() -> None:
    async def main() -> None:
        secrets = await Secrets().init()
        assert ((await secrets("read", "sys/policies/acl/root")).data or {})["policy"] == ""
        devices = (await secrets("read", "sys/audit")).data or {}
        assert (await secrets("read", "sys/audit/file")).data == devices["file/"]
        assert (await secrets("list", "sys/openers")).data == {"keys": []}

    run(main)
