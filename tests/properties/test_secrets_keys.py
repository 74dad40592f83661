"""Init, rekeys, openers, root tokens, rotations and writes in random order, on two nodes whose commits fail
and that are killed. After each step a new node opens with what the administrator has, and reads every secret.
"""

import base64
import random
from contextlib import suppress
from typing import Any

import pytest

from aspenfs import errors
from aspenfs.crypto.age.keys import read_identities, secret_text
from aspenfs.crypto.age.x25519 import X25519Identity
from aspenfs.features.access.core.check import check_rows
from aspenfs.features.access.core.maintenance import SecretsMaintenance
from aspenfs.features.access.core.seal.keyholder import KeyHolder
from aspenfs.features.access.core.seal.state import KEYRING
from aspenfs.host.system import SystemEntropy
from tests.support.secrets.cores import Secrets
from tests.support.secrets.faults import FAULTS, FaultyStore, Killed, give, node_of, opened_by, rekey
from tests.support.sizes import sized
from tests.support.trio_loop import in_trio

STEPS = 40
FAILURES = (errors.NoQuorum, errors.Conflict, errors.Sealed)


class World:
    """`held`: the sets of shares that the administrator keeps. `values`: what each secret may be."""

    def __init__(self, seed: int) -> None:
        self.random, self.shared = random.Random(seed), Secrets().store
        self.store = FaultyStore(self.shared, self._fault)
        self.nodes = [self._started(), self._started()]
        self.held: list[list[str]] = []
        self.shares: list[str] = []  # the one of them that opened last
        self.values: dict[str, set[int | None]] = {}
        self.tokens: list[str] = []
        self.openers: dict[str, bytes] = {}
        self._depth = 0
        self._fault_rate = (0.02, 0.15)[seed % 2]  # at the higher one, few passes come to their end

    def _fault(self) -> str:
        return self.random.choice(FAULTS) if self.random.random() < self._fault_rate else ""

    def _started(self) -> Any:
        """Other requests run while this node waits for its key process."""
        node = node_of(self.store)
        keys: Any = node.core.seal.keys
        ask = keys.ask

        async def slowly(*arguments: Any) -> Any:
            if self.shares and self._depth == 1 and self.random.random() < 0.1:
                for action in (self.rotate, self.write, self.maintenance, self.deliver):
                    if self.random.random() < 0.6:
                        await self.step(action)
            return await ask(*arguments)

        keys.ask = slowly
        return node

    async def step(self, *actions: Any) -> None:
        index = self.random.randrange(len(self.nodes))
        self._depth += 1
        try:
            await self.random.choice(actions)(self.nodes[index])
        except FAILURES:
            pass
        except Killed:
            self.nodes[index] = self._started()
        finally:
            self._depth -= 1

    def _is_lost(self) -> bool:
        return self.random.random() < 0.25

    async def init(self, node: Secrets) -> None:
        if self.random.random() < 0.5:
            await self.store.deliver()
        wanted = {"secret_shares": 2, "secret_threshold": 2, "again": node.core.seal.config is not None}
        made: Any = (await node("update", "sys/init", wanted)).data
        if not self._is_lost():
            self.held, self.tokens = [made["keys"]], [made["root_token"]]

    async def rekey(self, node: Secrets) -> None:
        former, is_verified = self.shares, self.random.random() < 0.5
        made = await rekey(node, former, self.random.randint(1, 3), require_verification=is_verified)
        if self._is_lost():
            return
        new = made["keys"]
        self.held.append(new)
        if is_verified:
            made = await give(node, "sys/rekey/verify", made["verification_nonce"], new)
        self.held = [new]
        assert "warnings" in made or not await opened_by(self.shared, former)

    async def root_token(self, node: Secrets) -> None:
        await node("delete", "sys/generate-root/attempt")
        begun: Any = (await node("update", "sys/generate-root/attempt")).data
        made = await give(node, "sys/generate-root/update", begun["nonce"], self.shares)
        mixed = base64.b64decode(made["encoded_token"] + "==")
        self.tokens.append(bytes(a ^ b for a, b in zip(mixed, begun["otp"].encode(), strict=True)).decode())

    async def opener(self, node: Secrets) -> None:
        name, identity = (
            self.random.choice("ab"),
            secret_text(X25519Identity, self.random.randbytes(32)).encode(),
        )
        self.openers.pop(name, None)
        if self.random.random() < 0.3:
            await node("delete", f"sys/openers/{name}")
        else:
            recipient = str(read_identities(identity)[0].recipient)
            await node("update", f"sys/openers/{name}", {"recipient": recipient})
            self.openers[name] = identity

    async def write(self, node: Secrets) -> None:
        name, value = self.random.choice("abcd"), self.random.getrandbits(32)
        possible = self.values.setdefault(name, {None})
        possible.add(value)
        await node("update", f"secret/data/{name}", {"data": {"value": value}})
        possible.discard(None)

    async def rotate(self, node: Secrets) -> None:
        await node("update", "sys/rotate")

    async def maintenance(self, node: Secrets) -> None:
        await node.core.seal.sets.catch_up()
        await SecretsMaintenance(node.core).reseal()

    async def deliver(self, node: Secrets) -> None:
        await self.store.deliver()

    async def restart(self, node: Secrets) -> None:
        self.nodes[self.nodes.index(node)] = self._started()

    async def _new_node(self) -> Any:
        for shares in self.held:
            if node := await opened_by(self.shared, shares):
                self.shares = shares
                return node
        await node_of(self.shared)("update", "sys/rekey/undo", {"keys": self.shares})  # an answer was lost
        assert self.shares in self.held
        return await self._new_node()

    async def verify(self) -> None:
        async def fail(where: str, text: str) -> None:
            pytest.fail(f"{where}: {text}")

        node = await self._new_node()
        await check_rows(node.core, fail)
        for name, possible in self.values.items():
            found = None
            with suppress(errors.NotFound):
                found = (await node("read", f"secret/data/{name}")).data["data"]["value"]
            assert found in possible
        for token in self.tokens:
            await node("read", "sys/mounts", token=token)
        wraps, ring = list(node.core.seal.needed().wraps.values()), node.store.get(KEYRING).value
        for identity in self.openers.values():
            KeyHolder(SystemEntropy()).unwrap_root(identity, wraps, ring)
        for each in self.nodes:
            with suppress(errors.Sealed):  # it had the keys of an init whose answer was lost
                await each.core.seal.refresh()
            for share in self.shares:
                await each("update", "sys/unseal", {"key": share})


@pytest.mark.parametrize("seed", range(sized(4, long=10)))
@in_trio
async def test_no_order_of_changes_and_faults_loses_a_key(seed: int) -> None:
    world = World(seed)
    while not world.held:
        await world.step(world.init)
    for _ in range(STEPS):
        await world.verify()
        await world.step(
            world.rekey,
            world.rekey,
            world.root_token,
            world.opener,
            world.write,
            world.write,
            world.rotate,
            world.maintenance,
            world.maintenance,
            world.deliver,
            world.restart,
        )
    await world.store.deliver()
    await world.verify()
