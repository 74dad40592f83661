"""A table of slots keeps what a client may still ask about, over any number of connections."""

import trio

from aspenfs.features.client_mounts.core.protocol import WireCall
from aspenfs.features.client_mounts.service.member.slot_table import SlotTable, take_over
from aspenfs.state_machine import slots
from aspenfs.state_machine.memory_store import MemoryStore
from tests.support.state_machine.subject import FakeClock, FakeEntropy


def test_the_last_write_of_an_open_file_stays_known_when_a_later_connection_writes_to_another() -> None:
    async def main() -> None:
        store = MemoryStore(FakeClock(), FakeEntropy(), trio.Event)

        async def connect(*handles: int) -> SlotTable:
            return SlotTable(await take_over(store, b"table", "ci"), (), (), handles)

        async def write(table: SlotTable, handle: int, number: int) -> None:
            with slots.using(table.for_write(WireCall(number, "write", (), ()), handle, 0)):
                await store.txn(slots.fence(), slots.outcome())

        await write(await connect(1), 1, 10)
        await write(await connect(1, 2), 2, 20)
        table = await connect(2, 3)
        assert sorted(table.report().written) == [(1, 10, 0), (2, 20, 0)]
        await write(table, 3, 30)  # into the slot of the closed file
        assert sorted((await connect()).report().written) == [(2, 20, 0), (3, 30, 0)]

    trio.run(main)
