"""What the holders of the shares do together: new shares, and a new root token."""

import base64
from typing import Any

import pytest

from aspenfs import errors
from aspenfs.features.access.core.router import CallerCredentials
from tests.support.secrets.cores import Secrets
from tests.support.secrets.engines import run

NOBODY = CallerCredentials()


async def begun(secrets: Secrets, path: str, data: dict[str, Any]) -> Any:
    return (await secrets("update", path, data, caller=NOBODY)).data


async def offered(secrets: Secrets, path: str, nonce: str, shares: list[str]) -> Any:
    """The answer to the last one."""
    for share in shares:
        answer = await secrets("update", path, {"key": share, "nonce": nonce}, caller=NOBODY)
    return answer.data


def test_new_shares_take_the_place_of_the_former_ones() -> None:
    async def main() -> None:
        secrets = await Secrets().init(shares=5, threshold=3)
        await secrets("update", "secret/data/a", {"data": {"x": 1}})
        old = secrets.shares
        nonce = (await begun(secrets, "sys/rekey/init", {"secret_shares": 3, "secret_threshold": 2}))["nonce"]
        made = await offered(secrets, "sys/rekey/update", nonce, old[2:])
        assert made["complete"]
        await secrets("update", "sys/seal")
        with pytest.raises(errors.AccessDenied):
            await offered(secrets, "sys/unseal", "", old[:3])
        await offered(secrets, "sys/unseal", "", made["keys"][:2])
        assert (await secrets("read", "secret/data/a")).data is not None

    run(main)


def test_shares_that_are_wrong_change_nothing() -> None:
    async def main() -> None:
        secrets = await Secrets().init(shares=5, threshold=3)
        others = (await Secrets().init(shares=5, threshold=3)).shares
        nonce = (await begun(secrets, "sys/rekey/init", {}))["nonce"]
        with pytest.raises(errors.InvalidArgument, match="nonce"):
            await offered(secrets, "sys/rekey/update", "another", secrets.shares[:1])
        with pytest.raises(errors.AccessDenied):
            await offered(secrets, "sys/rekey/update", nonce, [*secrets.shares[:2], others[0]])
        await secrets("update", "sys/seal")
        await offered(secrets, "sys/unseal", "", secrets.shares[:3])
        assert secrets.core.seal.is_open

    run(main)


def test_a_root_token_is_made_with_the_shares_and_read_with_the_password() -> None:
    async def main() -> None:
        secrets = await Secrets().init(shares=5, threshold=3)
        attempt = await begun(secrets, "sys/generate-root/attempt", {})
        done = await offered(secrets, "sys/generate-root/update", attempt["nonce"], secrets.shares[:3])
        assert done["complete"]
        encoded = done["encoded_token"]
        mixed = base64.b64decode(encoded + "=" * (-len(encoded) % 4))
        token = bytes(one ^ other for one, other in zip(mixed, attempt["otp"].encode(), strict=True)).decode()
        assert token.startswith("hvs.")
        assert (await secrets("read", "sys/mounts", token=token)).data is not None
        with pytest.raises(errors.InvalidArgument, match="in progress"):
            await offered(secrets, "sys/generate-root/update", attempt["nonce"], secrets.shares[:1])

    run(main)


@pytest.mark.parametrize(("kind", "start"), [("rekey", "init"), ("generate-root", "attempt")])
def test_a_cancelled_attempt_forgets_its_shares(kind: str, start: str) -> None:
    async def main() -> None:
        secrets, wanted = await Secrets().init(3, 2), {"secret_shares": 1, "secret_threshold": 1}
        for share in secrets.shares[:2]:
            nonce = ((await secrets("update", f"sys/{kind}/{start}", wanted)).data or {})["nonce"]
            given = await secrets("update", f"sys/{kind}/update", {"key": share, "nonce": nonce})
            assert (given.data or {})["progress"] == 1
            with pytest.raises(errors.InvalidArgument, match="already in progress"):
                await secrets("update", f"sys/{kind}/{start}", wanted)
            await secrets("delete", f"sys/{kind}/{start}")

    run(main)


@pytest.mark.parametrize("path", ["sys/rekey/init", "sys/rekey/verify", "sys/generate-root/attempt"])
def test_only_a_token_or_the_hosts_root_cancels_an_attempt(path: str) -> None:
    async def main() -> None:
        secrets = await Secrets(owner=900).init()
        token = await secrets.token('path "secret/data/a" { capabilities = ["read"] }')

        async def nonce() -> str:
            return (await secrets("read", path, caller=NOBODY)).data["nonce"]

        async def begin() -> None:
            if path != "sys/rekey/verify":
                await begun(secrets, path, {})

        if path == "sys/rekey/verify":
            attempt = await begun(secrets, "sys/rekey/init", {"require_verification": True})
            await offered(secrets, "sys/rekey/update", attempt["nonce"], secrets.shares)
        strangers = NOBODY, CallerCredentials(token="hvs.unknown"), CallerCredentials(uid=1000, gid=1000)
        root, daemons_user = CallerCredentials(uid=0, gid=0), CallerCredentials(uid=900, gid=900)
        for allowed in (CallerCredentials(token=token), root, daemons_user):
            await begin()
            before = await nonce()
            for stranger in strangers:
                with pytest.raises(errors.AccessDenied):
                    await secrets("delete", path, caller=stranger)
            assert await nonce() == before
            await secrets("delete", path, caller=allowed)
            assert await nonce() != before

    run(main)
