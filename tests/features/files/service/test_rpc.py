"""A long method of files/ keeps its client from timing out."""

from typing import Any
from unittest.mock import AsyncMock

import pytest
import trio

from aspenfs.control.command import Call
from aspenfs.features.files.service.rpc import files_commands
from tests.support.coherence.hosts import Hosts, run
from tests.support.files.administration import admins


def test_a_slow_walk_sends_a_sign_of_life_each_second(monkeypatch: pytest.MonkeyPatch) -> None:
    async def walk(progress: Any) -> None:
        for _ in range(10):
            await trio.sleep(0.35)
            await progress(1)

    async def main(hosts: Hosts) -> None:
        admin, _ = await admins(hosts, "alone")
        await admin.limit(b"d", inodes=5)
        call = Call({"path": b"files/d", "inodes": 6}, b"", 0, item, lambda: None)
        with monkeypatch.context() as patch:
            patch.setattr(admin.files.quotas, "walk", walk)
            await files_commands(admin.files)["quota.set"].handler(call)

    item = AsyncMock()
    run(main)
    assert [call.args for call in item.await_args_list] == [({},)] * 3
