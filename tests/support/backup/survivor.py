"""The state directory of a member whose cluster has lost its majority."""

from pathlib import Path

import trio

from aspenfs.cluster.consensus.driver import encode_configuration
from aspenfs.cluster.peers import credentials
from aspenfs.cluster.raft.types import Configuration, EntryKind
from aspenfs.cluster.state.database import StateDb
from aspenfs.cluster.state.read_view import CONFIGURATION, TERM
from aspenfs.cluster.wal.log import Wal
from aspenfs.host.disk import RealDisk
from aspenfs.host.state_directory import identity
from aspenfs.host.system import SystemEntropy
from aspenfs.state_machine import commands
from aspenfs.state_machine.commands import TXN, Command
from aspenfs.state_machine.types import Operation, put
from tests.support.backup.backed_up import OTHER_NODE, fill
from tests.support.cluster.node_on_disk import Node
from tests.support.state_machine.subject import FakeClock

HARD_STATE = (9, OTHER_NODE.to_bytes(8, "little"))
LOGGED = {b"k/app": b"proposed there", b"k/app2": b"proposed here", b"k/last": b"of the log"}
VOTERS = Configuration((1, OTHER_NODE, 4713))


def command(*operations: Operation) -> bytes:
    return commands.encode(Command(TXN, FakeClock().time_ns(), None, ([], operations, [])))


def a_survivor(directory: Path) -> int:
    """One of three members, with entries above its state of which nobody knows whether they were
    committed; the last index of its log."""

    async def make() -> None:
        node = Node(directory)
        try:
            await fill(node)
        finally:
            node.close()

    directory.mkdir(exist_ok=True)
    trio.run(make)
    credentials.establish(directory, FakeClock(), SystemEntropy())
    (directory / "peer.json").write_text("{}")
    here = identity.read(directory)
    assert here is not None
    state = StateDb(directory / "state")
    state.apply(
        [], state.applied_index, {TERM: (2).to_bytes(8, "big"), CONFIGURATION: encode_configuration(VOTERS)}
    )
    state.sync()
    state.close()
    wal = Wal.open(RealDisk(directory), "wal", here.cluster_id, background=False)
    wal.save_hard_state(*HARD_STATE)
    header = OTHER_NODE.to_bytes(8, "little") + (1).to_bytes(8, "little")
    for kind, payload in (
        (EntryKind.NORMAL, b""),
        (EntryKind.PROPOSAL, header + command(put(b"k/app", LOGGED[b"k/app"]))),
        (EntryKind.CONFIGURATION, command(put(b"k/app", b"no command: the kind says so"))),
        (EntryKind.NORMAL, command(put(b"k/app2", LOGGED[b"k/app2"]))),
        (EntryKind.PROPOSAL, header + b"not a command"),
        (EntryKind.PROPOSAL, header + command(put(b"k/last", LOGGED[b"k/last"]))),
    ):
        wal.append(int(kind), 8, wal.last_index + 1, payload)
    last = wal.last_index
    wal.close()
    return last
