"""Failed logins slow down the client that causes them, and not the others at its address."""

from collections import Counter

import pytest

from aspenfs import errors
from aspenfs.access.core.logins.failed_logins import BURST, SOURCE_FACTOR, FailedLogins
from aspenfs.access.core.request import CallerIdentity
from tests.support.forge.hosted import in_trio
from tests.support.secrets.cores import Secrets
from tests.support.secrets.people import STRANGER


@in_trio
async def test_a_stale_secret_blocks_itself_and_guesses_block_their_role_before_the_address():
    async def login(role, secret):
        try:
            await secrets(
                "update", "auth/approle/login", {"role_id": role, "secret_id": secret}, caller=STRANGER
            )
        except errors.Overloaded:
            return "blocked"
        except errors.InvalidArgument:
            return "wrong"
        return "ok"

    secrets = await Secrets().init()
    await secrets("update", "sys/auth/approle", {"type": "approle"})
    for role in "ab":
        await secrets("update", f"auth/approle/role/{role}", {"role_id": role, "token_type": ""})  # as hvac
        await secrets("update", f"auth/approle/role/{role}/custom-secret-id", {"secret_id": "right"})
    assert Counter([await login("a", "stale") for _ in range(2 * BURST)]) == {
        "wrong": BURST,
        "blocked": BURST,
    }
    assert await login("a", "right") == "ok"
    assert [await login("a", f"guess {n}") for n in range(2 * BURST)].count("wrong") == BURST - 1
    assert [await login(role, "right") for role in "ab"] == ["blocked", "ok"]
    assert [await login(f"role {n}", "x") for n in range(SOURCE_FACTOR * BURST)][-1] == "blocked"
    secrets.clock.advance_ms(1000)
    assert await login("a", "right") == "ok"


@pytest.mark.parametrize(
    ("path", "data"),
    [("auth/userpass/login/ann", {"password": "p"}), ("auth/approle/login", {"role_id": "a"})],
)
def test_fields_and_certificates_that_a_login_ignores_allow_no_more_guesses(path, data):
    failures = FailedLogins(Secrets().clock)
    for number in range(BURST + 1):
        caller = CallerIdentity(name="", remote="127.0.0.1", certificates=(b"%d" % number,))
        with (
            pytest.raises(errors.Overloaded if number == BURST else errors.InvalidArgument),
            failures.attempt("mount", caller, path, data | {"role": str(number)}),
        ):
            raise errors.InvalidArgument
