"""What may interrupt work on sealed storage: another call, or a restart."""

from collections.abc import Awaitable, Callable
from typing import Any

from tests.support.secrets.cores import Secrets

MOUNT = b"mount--1"


def after(secrets: Secrets, method: str, count: int, other: Callable[[], Awaitable[object]]) -> None:
    """`other` runs while the answer to the `count`th call of `method` is on its way from the key process."""
    keys: Any = secrets.core.seal.keys
    ask, calls = keys.ask, iter(range(1, 10**6))

    async def late(name: str, *arguments: Any) -> Any:
        answer = await ask(name, *arguments)
        if name == method and next(calls) == count:
            await other()
        return answer

    keys.ask = late


async def restarted(secrets: Secrets) -> Secrets:
    """A node without caches."""
    node = Secrets(secrets.store)
    await node("update", "sys/unseal", {"key": secrets.shares[0]})
    return node
