"""Failed logins slow down the client that causes them, and not the others at its address."""

from collections import Counter
from contextlib import ExitStack, suppress
from itertools import count

import pytest
import trio
from trio.testing import MockClock

from aspenfs import errors
from aspenfs.features.access.core.logins.failed_logins import BURST, SOURCE_FACTOR, WAITING_MAX, FailedLogins
from aspenfs.features.access.core.request import CallerIdentity
from aspenfs.features.access.core.system.status import ALONE
from tests.support.secrets.cores import Secrets
from tests.support.secrets.people import STRANGER


async def start():
    """Returns a function that logs in at the role a or b, whose secret is "right". Time is trio's."""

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

    secrets = await Secrets(node=ALONE._replace(sleep=trio.sleep)).init()
    secrets.clock.monotonic_ns = lambda: round(trio.current_time() * 1e9)
    await secrets("update", "sys/auth/approle", {"type": "approle"})
    for role in "ab":
        await secrets("update", f"auth/approle/role/{role}", {"role_id": role, "token_type": ""})  # as hvac
        await secrets("update", f"auth/approle/role/{role}/custom-secret-id", {"secret_id": "right"})
    return login


def test_a_stale_secret_blocks_only_itself():
    async def main():
        login = await start()
        assert Counter([await login("a", "stale") for _ in range(2 * BURST)]) == {
            "wrong": BURST,
            "blocked": BURST,
        }
        assert (await login("a", "right"), trio.current_time()) == ("ok", 0)

    trio.run(main, clock=MockClock(autojump_threshold=0))


@pytest.mark.parametrize(
    ("role", "connections", "rate"),
    [("role {}", 1, SOURCE_FACTOR), ("role {}", 40, SOURCE_FACTOR), ("a", 3, 1)],
)
def test_valid_logins_pass_beside_a_client_that_guesses_at_a_bounded_rate(role, connections, rate):
    answers, numbers = Counter(), count()

    async def guess(login):
        for number in numbers:
            answer = await login(role.format(number), f"guess {number}")
            answers[answer] += 1
            await trio.sleep(0.1 if answer == "blocked" else 0)

    async def main():
        login = await start()
        async with trio.open_nursery() as nursery:
            for _ in range(connections):
                nursery.start_soon(guess, login)
            await trio.sleep(1.05)
            assert [await login(name, "right") for name in "abab"] == ["ok"] * 4
            nursery.cancel_scope.cancel()
        assert BURST * rate < answers["wrong"] <= (BURST + trio.current_time()) * rate + 1

    trio.run(main, clock=MockClock(autojump_threshold=0))


def test_the_logins_that_wait_are_bounded_for_a_name_and_for_the_node():
    failures, waits = FailedLogins(Secrets().clock), []

    def attempt(uid, guess):
        return failures.attempt("mount", CallerIdentity(name="", uid=uid), "", {"secret": guess})

    with ExitStack() as waiting:
        for uid in range(WAITING_MAX // 4):
            for guess in range(BURST):
                with suppress(errors.InvalidArgument), attempt(uid, guess):
                    raise errors.InvalidArgument
            with suppress(errors.Overloaded):
                for guess in "abcdefg":
                    waits += [waiting.enter_context(attempt(uid, guess))]
        assert (waits[:6], len(waits)) == ([1, 2, 3, 4, 5, 1], WAITING_MAX)
        assert waiting.enter_context(attempt(1000, "of another source")) == 0
    with attempt(0, "after all have succeeded") as wait_s:
        assert wait_s == 1


@pytest.mark.parametrize(
    ("path", "data"),
    [("auth/userpass/login/ann", {"password": "p"}), ("auth/approle/login", {"role_id": "a"})],
)
def test_fields_and_certificates_that_a_login_ignores_allow_no_more_guesses(path, data):
    failures = FailedLogins(Secrets().clock)
    for number in range(BURST + 1):
        caller = CallerIdentity(name="", remote="127.0.0.1", certificates=(b"%d" % number,))
        with (
            pytest.raises(errors.InvalidArgument),
            failures.attempt("mount", caller, path, data | {"role": str(number)}) as wait_s,
        ):
            raise errors.InvalidArgument
        assert wait_s == (number == BURST)
