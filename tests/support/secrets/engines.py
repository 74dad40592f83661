"""What tests of engines run on: real sealed storage over a store in memory, and a clock that a test sets."""

from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

import trio

from aspenfs.features.access.core.request import (
    ROOT,
    CallerIdentity,
    SecretsEngine,
    SecretsOperation,
    SecretsRequest,
    SecretsResponse,
)
from aspenfs.features.access.core.seal.keyring import Keyring
from aspenfs.features.access.core.storage import SealedStorage
from aspenfs.state_machine.memory_store import MemoryStore
from tests.support.state_machine.subject import FakeClock, FakeEntropy


class Bench(NamedTuple):
    """All that an engine is made of."""

    store: MemoryStore
    storage: SealedStorage
    clock: FakeClock
    entropy: FakeEntropy


def bench(mount: bytes = b"mount--1") -> Bench:
    clock, entropy = FakeClock(), FakeEntropy()
    store = MemoryStore(clock, entropy, trio.Event)
    storage = SealedStorage(store, Keyring.new(entropy), entropy, bytes(16), mount)
    return Bench(store, storage, clock, entropy)


def run(main: Callable[[], Awaitable[Any]]) -> Any:
    """Runs a test's async body."""

    async def body() -> Any:
        with trio.fail_after(30):
            return await main()

    return trio.run(body)


async def ask(
    engine: SecretsEngine,
    operation: str,
    path: str,
    data: dict[str, Any] | None = None,
    caller: CallerIdentity = ROOT,
) -> SecretsResponse:
    """`ask(engine, "update", "keys/a", {...})`"""
    return await engine.handle(SecretsRequest(SecretsOperation(operation), path, data or {}, caller))
