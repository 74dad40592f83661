"""A store of keys for the tests of `kv.rewind`, with a clock and writers under their control."""

import trio

from aspenfs.control.command import Call
from aspenfs.features.changes.core.folding import folded
from aspenfs.features.kv.api import KeyHistories, KVTree, with_bursts
from aspenfs.features.kv.service.history.rewind import rewind
from aspenfs.host.system import SystemEntropy
from aspenfs.state_machine.history.attribution import Writer, WritingAs
from aspenfs.state_machine.memory_store import MemoryStore
from aspenfs.stored.changes import ChangeQuery, Findings


class Keys:
    """A store that is its own clock."""

    def __init__(self, **options):
        self.now_ns = 10**18
        self.store = MemoryStore(self, SystemEntropy(), trio.Event)
        self.tree = KVTree(store=self.store, clock=self, **options)
        self._txn = self.store.txn

    def time_ns(self):
        self.now_ns += 1
        return self.now_ns

    monotonic_ns = time_ns

    async def write(self, *operations, by="ann", after_s=0):
        self.now_ns += after_s * 10**9
        with WritingAs(Writer(person=by)):
            return (await self._txn([], operations)).revision

    async def rewind(self, before, key=b"app", **params):
        """Returns the note of each name that it has refused."""
        items = self.items = []

        async def keep(item):
            items.append(item)

        with WritingAs(Writer(person="root")):
            target = {} if before is None else {"before": before}
            await rewind(self.tree.space, Call({"key": key, **target, **params}, b"", 0, keep, list))
        return {item["name"]: item["note"] for item in items if item.get("action") == "failed"}

    def values(self):
        return {key: record.value for key, record in self.store.range(b"k/", b"k0")}

    def before_transaction(self, number, event):
        """Lets something happen just before that transaction of a rollback."""
        count = 0

        async def txn(*arguments):
            nonlocal count
            count += 1
            if count == number:
                await event()
            return await self._txn(*arguments)

        self.store.txn = txn

    async def commands(self, name=b"app"):
        found = Findings(ChangeQuery(name, 1, 2**62, "", 200))
        await KeyHistories(self.tree, lambda key, values: values).find(found)
        lines = await with_bursts(self.tree, found, folded(found.changes))
        return {line.burst.command.removeprefix("aspen kv rollback ") for line in lines if line.burst}
