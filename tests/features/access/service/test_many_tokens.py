"""A scan of all tokens asks the key process once a page, and lets other tasks run in between."""

import trio

from aspenfs.features.access.core.tokens import token_rows
from aspenfs.features.access.service.holders import stored_tokens
from tests.support.secrets.cores import Secrets
from tests.support.secrets.engines import run


def test_a_scan_finds_exactly_the_valid_tokens_in_pages(monkeypatch):
    monkeypatch.setattr(token_rows, "_PAGE", 10)

    async def main():
        first = await Secrets().init()

        async def create(by="", **data):
            return (await first("update", "auth/token/create", data, token=by)).auth

        valid = {*first.core.opened().tokens.rows.accessors()}
        valid |= {(await create(first.root_token))["accessor"] for _ in range(47)}
        expiring = await create(ttl=5)
        await create(expiring["client_token"], ttl=999)  # ends with its parent

        other = Secrets(first.store)  # a member that has cached nothing
        await other("update", "sys/unseal", {"key": first.shares[0]})
        await other("read", "sys/mounts")
        other.clock.advance_ms(6_000)
        keys = other.core.seal.keys
        ask = keys.ask
        requests = []
        found = []
        counts_at_turns = set()

        async def counted(*arguments):
            requests.append(arguments)
            return await ask(*arguments)

        async def bystander():
            while True:
                counts_at_turns.add(len(found))
                await trio.lowlevel.checkpoint()

        keys.ask = counted
        async with trio.open_nursery() as nursery:
            nursery.start_soon(bystander)
            async for stored, _ in stored_tokens(other.core):
                found.append(stored.token.accessor)
            nursery.cancel_scope.cancel()
        assert sorted(found) == sorted(valid)
        assert 5 <= len(requests) <= 7, "five pages, and two parents that may come after their children"
        assert counts_at_turns - {0, len(found)}

    run(main)
