"""A node's view of a shared store, in which the commits of that node fail as they do in a cluster."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from aspenfs import errors
from aspenfs.features.access.core.router import CallerCredentials
from aspenfs.host.system import SystemEntropy
from aspenfs.state_machine.memory_store import MemoryStore
from aspenfs.state_machine.types import EQUAL, compare_mod_revision
from tests.support.secrets.cores import Secrets

# dropped, applied, late: NoQuorum, and the commit happens never, at once, or in `deliver`.
# killed: the commit happens, and the request ends without an answer.
FAULTS = ("dropped", "applied", "late", "killed")
NOBODY = CallerCredentials()


class Killed(BaseException):
    pass


class FaultyStore:
    """`fault()` names what happens to the next commit; "" for nothing."""

    def __init__(self, store: MemoryStore, fault: Callable[[], str]) -> None:
        self.shared, self.fault = store, fault
        self.late: list[Callable[[], Awaitable[Any]]] = []

    def __getattr__(self, name: str) -> Any:
        return getattr(self.shared, name)

    async def txn(self, *arguments: Any) -> Any:
        fault, commit = self.fault(), partial(self.shared.txn, *arguments)
        if not fault:
            return await commit()
        if fault == "late":
            self.late.append(commit)
        elif fault != "dropped":
            await commit()
        raise Killed if fault == "killed" else errors.NoQuorum("no majority has agreed in time")

    async def deliver(self) -> None:
        while self.late:
            await self.late.pop(0)()


def node_of(store: Any) -> Any:
    """A node that has just started. Its entropy is not that of any other node."""
    return Secrets(store, SystemEntropy())


async def opened_by(store: Any, shares: list[str]) -> Any:
    """A new node that these shares have unsealed; None if they do not."""
    node = node_of(store)
    try:
        for share in shares:
            await node("update", "sys/unseal", {"key": share})
    except errors.AccessDenied:
        return None
    return node if node.core.seal.is_open else None


async def give(node: Secrets, path: str, nonce: str, shares: list[str]) -> Any:
    """The data of the answer that completes a ceremony, or of the last one."""
    for share in shares:
        answer: Any = (await node("update", path, {"key": share, "nonce": nonce}, caller=NOBODY)).data
        if answer.get("complete"):
            break
    return answer


async def rekey(node: Secrets, shares: list[str], count: int, **more: Any) -> Any:
    """To `count` shares, all of which are needed."""
    await node("delete", "sys/rekey/init")
    wanted = {"secret_shares": count, "secret_threshold": count, **more}
    begun: Any = (await node("update", "sys/rekey/init", wanted, caller=NOBODY)).data
    return await give(node, "sys/rekey/update", begun["nonce"], shares)


class Contested(MemoryStore):
    """While `is_contested`, each transaction with a condition fails, as if another writer were faster."""

    is_contested = False

    async def txn(self, compares: Any, *arguments: Any, **options: Any) -> Any:
        if self.is_contested and compares:
            compares = [*compares, compare_mod_revision(b"absent", EQUAL, 1)]
        return await super().txn(compares, *arguments, **options)
