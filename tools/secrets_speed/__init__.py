"""Parts of `tools/bench_secrets`: a module each, with `async def measure(seconds) -> AsyncIterator[Figure]`.

`Place` is what an engine needs: sealed storage in memory, with the keyring in this process, and real
randomness. So a figure is what the engine itself costs, without mount, HTTP, disk or other nodes.
"""

import time
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

import trio

from aspenfs.features.secrets.core.request import SecretsEngine, SecretsOperation, SecretsRequest
from aspenfs.features.secrets.core.seal.keyring import Keyring
from aspenfs.features.secrets.core.storage import SealedStorage
from aspenfs.host.system import SystemClock, SystemEntropy
from aspenfs.kv.memory_store import MemoryStore


class Figure(NamedTuple):
    """`aim`: what it should be at least; 0: there is none."""

    name: str
    per_second: float
    aim: float = 0


class Place:
    def __init__(self) -> None:
        self.clock, self.entropy = SystemClock(), SystemEntropy()
        store = MemoryStore(self.clock, self.entropy, trio.Event)
        self.storage = SealedStorage(store, Keyring.new(self.entropy), self.entropy, bytes(16), b"measured")


async def ask(engine: SecretsEngine, operation: str, path: str, **data: Any) -> Any:
    return (await engine.handle(SecretsRequest(SecretsOperation(operation), path, data))).data


async def rate(seconds: float, one: Callable[[], Awaitable[object]], items: int = 1) -> float:
    """How often a second `one` is done, times `items`: the best of three stretches, as others may disturb."""
    await one()
    best = 0.0
    for _ in range(3):
        begun, count = time.perf_counter(), 0
        while (spent := time.perf_counter() - begun) < seconds / 3 or not count:
            await one()
            count += 1
        best = max(best, count * items / spent)
    return best
