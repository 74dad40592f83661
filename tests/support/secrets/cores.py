"""A whole `SecretsCore` for tests, on a store in memory, with its keys in the same process."""

from contextlib import nullcontext
from typing import Any

import trio

from aspenfs.features.access.core.request import SecretsOperation, SecretsResponse
from aspenfs.features.access.core.router import CallerCredentials
from aspenfs.features.access.core.seal.keyholder import KeyHolder
from aspenfs.features.access.core.system.status import ALONE, NodeDescription
from aspenfs.features.secrets.core.engines import SecretsCore
from aspenfs.host.system import SystemEntropy
from aspenfs.state_machine.memory_store import MemoryStore
from tests.support.state_machine.subject import FakeClock, FakeEntropy

ROOT = CallerCredentials(uid=0, gid=0)


class KeysHere:
    """`Keys` without a process."""

    opening: Any = nullcontext()
    has_exited = False
    swap_warning = ""

    def __init__(self) -> None:
        self.holder = KeyHolder(SystemEntropy())

    @property
    def term(self) -> int:
        return self.holder.term

    @property
    def progress(self) -> int:
        return self.holder.progress

    async def ask(self, method: str, *arguments: Any) -> Any:
        return getattr(self.holder, method)(*arguments)

    async def end(self) -> None:
        self.holder = KeyHolder(SystemEntropy())


class Secrets:
    """`await secrets("update", "secret/data/a", {...}, token=...)`"""

    def __init__(
        self,
        store: MemoryStore | None = None,
        entropy: Any = None,
        node: NodeDescription = ALONE,
        **more: Any,
    ) -> None:
        self.clock = FakeClock()
        self.store = store or MemoryStore(self.clock, FakeEntropy(), trio.Event)
        self.core = SecretsCore(
            store=self.store,
            keys=KeysHere(),
            clock=self.clock,
            entropy=entropy or FakeEntropy(),
            host=lambda: "n1",
            node=node,
            **more,
        )
        self.shares: list[str] = []
        self.root_token = ""

    async def __call__(
        self,
        operation: str,
        path: str,
        data: dict[str, Any] | None = None,
        *,
        token: str = "",
        caller: CallerCredentials = ROOT,
        wrap_ttl_s: int = 0,
    ) -> SecretsResponse:
        caller = CallerCredentials(token=token) if token else caller
        return await self.core.request(
            caller, SecretsOperation(operation), path, data or {}, wrap_ttl_s=wrap_ttl_s
        )

    async def init(self, shares: int = 1, threshold: int = 1) -> Secrets:
        made = await self("update", "sys/init", {"secret_shares": shares, "secret_threshold": threshold})
        assert made.data is not None
        self.shares, self.root_token = made.data["keys_base64"], made.data["root_token"]
        return self

    async def token(self, policy: str) -> str:
        """A token with this one policy, which is made of the text."""
        name = f"p{self.store.revision}"
        await self("update", f"sys/policies/acl/{name}", {"policy": policy})
        made = await self(
            "update",
            "auth/token/create",
            {"policies": [name], "no_default_policy": True},
            token=self.root_token,
        )
        assert made.auth is not None
        return str(made.auth["client_token"])
