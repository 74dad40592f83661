"""Wrapping: an answer can be fetched once, by whoever has its token, for as long as it was given."""

from collections.abc import Sequence
from typing import Any, NamedTuple

import pytest
import trio

from aspenfs import errors
from aspenfs.features.access.core.request import DONE, CallerIdentity, SecretLease, SecretsResponse
from aspenfs.features.access.core.tokens.tokens import Tokens
from aspenfs.features.access.core.tokens.wrapping import Wrapping
from tests.support.secrets.engines import Bench, ask, bench, run
from tests.support.secrets.storages import Slow

ANSWER = SecretsResponse(
    data={"password": "canary", "n": [1, None]},
    warnings=["w"],
    lease=SecretLease(duration_s=60, id="a/b"),
    body=b"\0\xff",
    auth={"accessor": "acc"},
)


class Subject(NamedTuple):
    wrapping: Wrapping
    tokens: Tokens
    place: Bench

    async def wrap(self, ttl_s: int = 60) -> Any:
        return (await self.wrapping.cover(ANSWER, ttl_s, "secret/data/db")).wrap_info

    async def ask(self, path: str, token: str = "", caller: CallerIdentity | None = None) -> SecretsResponse:
        data = {"token": token} if token else {}
        return await ask(self.wrapping, "update", path, data, caller or CallerIdentity(name="nobody"))


def subject() -> Subject:
    place, other = bench(), bench(b"mount--2")

    async def ended(accessors: Sequence[str]) -> None:
        await wrapping.forget(accessors)

    tokens = Tokens(other.storage, place.clock, place.entropy, ended=ended)
    wrapping = Wrapping(place.storage, place.clock, tokens)
    return Subject(wrapping, tokens, place)


def test_an_answer_comes_back_whole_and_only_once() -> None:
    async def main() -> None:
        at = subject()
        info = await at.wrap()
        assert (info["ttl"], info["creation_path"], info["wrapped_accessor"]) == (60, "secret/data/db", "acc")
        assert info["creation_time"] == "2023-11-14T22:13:20Z"
        assert await at.ask("unwrap", f" {info['token']}\n") == ANSWER
        for _ in range(2):
            with pytest.raises(errors.InvalidArgument, match="wrapping token is not valid or does not exist"):
                await at.ask("unwrap", info["token"])
        assert at.place.storage.names("answer/") == []

    run(main)


def test_of_two_who_unwrap_at_once_one_gets_it() -> None:
    async def main() -> None:
        at = subject()
        token = (await at.wrap())["token"]
        slow = at._replace(wrapping=Wrapping(Slow(at.place.storage), at.place.clock, at.tokens))
        got = list[SecretsResponse | None]()

        async def unwrap() -> None:
            try:
                got.append(await slow.ask("unwrap", token))
            except errors.InvalidArgument:
                got.append(None)

        async with trio.open_nursery() as nursery:
            for _ in range(5):
                nursery.start_soon(unwrap)
        assert sorted(answer is not None for answer in got) == [False] * 4 + [True]

    run(main)


def test_the_token_may_be_shown_in_place_of_the_callers_own() -> None:
    async def main() -> None:
        at = subject()
        token = (await at.wrap())["token"]
        assert (await at.ask("unwrap", caller=CallerIdentity(name="nobody", shown=token))).data == ANSWER.data

    run(main)


def test_a_wrapping_token_lets_nobody_in_and_is_not_spent_by_the_attempt() -> None:
    async def main() -> None:
        at = subject()
        token = (await at.wrap())["token"]
        with pytest.raises(errors.AccessDenied, match="unwrap it"):
            await at.tokens.authenticate(token)
        assert (await at.ask("unwrap", token)).data == ANSWER.data

    run(main)


def test_other_tokens_unwrap_nothing_and_are_not_spent() -> None:
    async def main() -> None:
        at = subject()
        made = (await ask(at.tokens, "update", "create", {"num_uses": 1})).auth
        assert made is not None
        with pytest.raises(errors.InvalidArgument):
            await at.ask("unwrap", made["client_token"])
        assert (await at.tokens.authenticate(made["client_token"])).policies == ("root",)

    run(main)


def test_an_answer_that_nobody_fetched_is_gone_after_its_time() -> None:
    async def main() -> None:
        at = subject()
        token = (await at.wrap(60))["token"]
        at.place.clock.advance_ms(60_000)
        with pytest.raises(errors.InvalidArgument):
            await at.ask("unwrap", token)
        at.place.clock.advance_ms(2_000)
        await at.tokens.tidy(at.place.clock.time_ns())
        assert at.place.storage.names() == []

    run(main)


def test_a_revoked_wrapping_token_takes_the_answer_along() -> None:
    async def main() -> None:
        at = subject()
        info = await at.wrap()
        await ask(at.tokens, "update", "revoke-accessor", {"accessor": info["accessor"]})
        assert at.place.storage.names() == []
        with pytest.raises(errors.InvalidArgument):
            await at.ask("unwrap", info["token"])

    run(main)


def test_lookup_spends_nothing_and_rewrap_gives_a_new_token_for_the_same_answer() -> None:
    async def main() -> None:
        at = subject()
        old = (await at.wrap(90))["token"]
        looked = (await at.ask("lookup", old)).data
        assert looked is not None
        assert (looked["creation_ttl"], looked["creation_path"]) == (90, "secret/data/db")
        info = (await at.ask("rewrap", old)).wrap_info
        assert info is not None
        assert (info["ttl"], info["creation_path"]) == (90, "secret/data/db")
        with pytest.raises(errors.InvalidArgument):
            await at.ask("lookup", old)
        assert await at.ask("unwrap", info["token"]) == ANSWER

    run(main)


def test_only_what_is_asked_for_is_wrapped() -> None:
    async def main() -> None:
        at = subject()
        assert await at.wrapping.cover(ANSWER, 0, "secret/data/db") is ANSWER
        refusal = SecretsResponse(errors=["no"], status=404)
        assert await at.wrapping.cover(refusal, 60, "secret/data/db") is refusal
        with pytest.raises(errors.InvalidArgument, match="requires response wrapping"):
            await at.wrapping.cover(DONE, 0, "sys/wrapping/wrap")
        own = await at.wrapping.cover(
            await ask(at.wrapping, "update", "wrap", {"a": "b"}), 60, "sys/wrapping/wrap"
        )
        assert own.wrap_info is not None
        assert (await at.ask("unwrap", own.wrap_info["token"])).data == {"a": "b"}
        with pytest.raises(errors.InvalidArgument, match="missing token"):
            await at.ask("unwrap")

    run(main)


def test_an_answer_that_is_too_large_leaves_nothing() -> None:
    async def main() -> None:
        at = subject()
        with pytest.raises(errors.TooLarge):
            await at.wrapping.cover(SecretsResponse(data={"a": "x" * 2_000_000}), 60, "secret/data/db")
        assert at.place.storage.names() == []

    run(main)
