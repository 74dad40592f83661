"""An attempt of `unseal=` and an init take turns at the key process, whichever begins first."""

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from aspenfs import errors
from aspenfs.features.access.service.keyholder.auto_unseal import AutoUnseal
from tests.support.secrets.cores import KeysHere, Secrets
from tests.support.trio_loop import in_trio


class HeldKeys(KeysHere):
    """Holds back the answer to one method. The file of `unseal=` is missing."""

    def __init__(self, held):
        super().__init__()
        self.opening = trio.Lock()
        self.held, self.is_holding, self.released = held, trio.Event(), trio.Event()

    async def ask(self, method, *arguments):
        answer = None if method == "found_by_file" else await super().ask(method, *arguments)
        if method == self.held:
            self.is_holding.set()
            await self.released.wait()
        if method == "found_by_file":
            raise errors.NotFound("no such file")
        return answer


@pytest.mark.parametrize("held", ["found_by_file", "found"])
@in_trio
async def test_an_init_succeeds_beside_an_attempt_that_fails(held):
    api = Secrets()
    api.core.seal.keys = keys = HeldKeys(held)
    attempt = AutoUnseal(api.core, api.store, "/missing")._try
    first, second = (api.init, attempt) if held == "found" else (attempt, api.init)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(first)
        await keys.is_holding.wait()
        nursery.start_soon(second)
        await wait_all_tasks_blocked()
        keys.released.set()
    await api("update", "secret/data/a", {"data": {"value": "one"}})
