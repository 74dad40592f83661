"""A node that lost its cluster becomes a new one with all that it has, and old members are shut out."""

import subprocess
from collections.abc import Awaitable, Callable
from contextlib import closing
from pathlib import Path

import pytest
import trio

from aspenfs import errors
from aspenfs.backup.new_cluster import OfflineApplier, convert_to_new_cluster
from aspenfs.backup.quorum_recovery import NodeInspection, QuorumRecoveryResult, force_new_cluster, inspect
from aspenfs.cluster.members import manager
from aspenfs.cluster.peers import credentials
from aspenfs.cluster.raft.types import EntryKind
from aspenfs.cluster.state import quarantine
from aspenfs.cluster.state.database import StateDb
from aspenfs.cluster.wal.log import Wal
from aspenfs.features.files.core.check import FilesystemCheck
from aspenfs.host.disk import RealDisk
from aspenfs.host.state_directory import identity, state_swap
from aspenfs.host.system import SystemEntropy
from aspenfs.state_machine import commands, levels
from aspenfs.state_machine.commands import Command
from aspenfs.state_machine.types import put
from tests.support.backup.backed_up import FILES, OTHER_NODE, read_file
from tests.support.backup.survivor import HARD_STATE, LOGGED, a_survivor
from tests.support.cluster.killed import killed_at
from tests.support.cluster.node_on_disk import Node
from tests.support.sizes import long_only
from tests.support.state_machine.subject import FakeClock

SEGMENT_BYTES = 1 << 16


def recovered(directory: Path) -> QuorumRecoveryResult:
    return force_new_cluster(directory, FakeClock(), SystemEntropy(), segment_bytes=SEGMENT_BYTES)


def on(directory: Path, test: Callable[[Node], Awaitable[None]]) -> None:
    async def main() -> None:
        node = Node(directory)
        try:
            await test(node)
        finally:
            node.close()

    trio.run(main)


def test_a_survivor_tells_what_it_has(tmp_path: Path) -> None:
    last = a_survivor(tmp_path)
    here = identity.read(tmp_path)
    assert here is not None
    assert inspect(tmp_path) == NodeInspection(here, last - 6, last, 8, (f"node{OTHER_NODE} ({OTHER_NODE})",))
    assert inspect(tmp_path) == inspect(tmp_path)


def test_the_feature_level_that_its_log_has_raised_stays_in_force(tmp_path: Path) -> None:
    a_survivor(tmp_path)
    here = identity.read(tmp_path)
    assert here is not None
    wal = Wal.open(RealDisk(tmp_path), "wal", here.cluster_id, background=False)
    raised = commands.encode(Command(commands.LEVEL, 1, None, (levels.KNOWN,)))
    wal.append(int(EntryKind.NORMAL), 8, wal.last_index + 1, raised)
    wal.close()
    recovered(tmp_path)

    async def test(node: Node) -> None:
        assert node.store.level == levels.KNOWN

    on(tmp_path, test)
    state = StateDb(tmp_path / "state")
    assert state.level == levels.KNOWN
    state.close()


def test_a_recovered_node_continues_as_a_new_cluster_with_all_of_its_log(tmp_path: Path) -> None:
    last = a_survivor(tmp_path)
    old = identity.read(tmp_path)
    assert old is not None
    made = recovered(tmp_path)
    assert made.node == identity.read(tmp_path)
    assert (made.node.name, made.node.node_id) == (old.name, old.node_id)
    assert made.node.cluster_id != old.cluster_id
    assert (made.index > last, made.missing_chunks) == (True, 0)

    async def test(node: Node) -> None:
        store = node.store
        assert store.alone
        assert store.revision >= made.index
        for key, value in LOGGED.items():
            record = store.get(key)
            assert record is not None
            assert record.value == value
        for name, data in FILES.items():
            assert await read_file(node, name) == data
        assert (await store.txn([], [put(b"k/app", b"goes on")])).revision > made.index
        await store.committed()
        other = store.get(manager.key_of(OTHER_NODE))
        assert other is not None
        assert manager.unpack(other.value).state == "removed"
        assert store.get(manager.key_of(1)) is None
        while await node.tree.reap():
            pass
        assert list(FilesystemCheck(store, node.chunk_store.has).problems()) == []

    on(tmp_path, test)


def test_keys_and_certificates_of_the_old_cluster_are_gone_and_its_log_too(tmp_path: Path) -> None:
    a_survivor(tmp_path)
    old = identity.read(tmp_path)
    assert old is not None
    mark = identity.read_log_id(tmp_path)
    assert mark is not None
    recovered(tmp_path)
    assert sorted(path.name for path in tmp_path.iterdir()) == [
        "blobs",
        "cluster.json",
        "peer.json",
        "state",
        "wal",
    ]
    assert identity.read_log_id(tmp_path) != mark
    with pytest.raises(errors.StorageError, match="belongs to cluster"):
        Wal.open(RealDisk(tmp_path), "wal", old.cluster_id, background=False)
    made = credentials.establish(tmp_path, FakeClock(), SystemEntropy())
    assert made.name.cluster_id != old.cluster_id
    here = identity.read(tmp_path)
    assert here is not None
    wal = Wal.open(RealDisk(tmp_path), "wal", here.cluster_id, background=False)
    assert wal.hard_state == (HARD_STATE[0], bytes(8))  # terms never fall
    wal.close()


def test_chunks_that_are_not_here_are_counted(tmp_path: Path) -> None:
    a_survivor(tmp_path)
    for path in (tmp_path / "blobs").iterdir():
        path.unlink()
    assert recovered(tmp_path).missing_chunks == 4


def test_no_node_no_recovery(tmp_path: Path) -> None:
    for act in (inspect, recovered):
        with pytest.raises(errors.NotFound):
            act(tmp_path)
    assert list(tmp_path.iterdir()) == []


def test_a_log_that_does_not_fit_its_state_is_not_built_upon(tmp_path: Path) -> None:
    a_survivor(tmp_path)
    state_swap.remove_tree(RealDisk(tmp_path), "state")
    wal = Wal.open(RealDisk(tmp_path), "wal", _cluster_id(tmp_path), background=False)
    wal.reset(1000)
    wal.close()
    for act in (inspect, recovered):
        with pytest.raises(errors.Corrupt, match="the state ends with entry 0"):
            act(tmp_path)
    assert not list(tmp_path.glob("*.new"))


def _cluster_id(directory: Path) -> bytes:
    here = identity.read(directory)
    assert here is not None
    return here.cluster_id


def everything(directory: Path) -> dict[str, bytes]:
    """All files but those of LMDB's lock and the log, whose tail an opening marks."""
    return {
        str(path.relative_to(directory)): path.read_bytes()
        for path in sorted(directory.rglob("*"))
        if path.is_file() and path.parent.name != "wal" and path.name != "lock.mdb"
    }


@long_only
def test_a_recovery_killed_anywhere_leaves_the_old_node_or_the_new_one(tmp_path: Path) -> None:
    last = a_survivor(tmp_path / "made")
    origin = tmp_path / "origin"
    _copy(tmp_path / "made", origin)
    old, outcomes, number = _cluster_id(origin), [], 1
    while True:
        place = tmp_path / "place"
        state_swap.remove_tree(RealDisk(tmp_path), "place")
        subprocess.run(["cp", "-a", origin, place], check=True)
        if not killed_at(number, lambda: recovered(place)):  # noqa: B023 – it is called at once
            break
        assert state_swap.recover(RealDisk(place)) is None
        names = {path.name for path in place.iterdir()}
        assert not any(name.endswith(".new") for name in names)
        new = _cluster_id(place) != old
        outcomes.append(new)
        if new:
            assert names == {"blobs", "cluster.json", "peer.json", "state", "wal"}
            state = StateDb(place / "state")
            wal = Wal.open(RealDisk(place), "wal", _cluster_id(place), background=False)
            assert wal.last_index == state.applied_index > last
            state.close()
            wal.close()
        else:
            assert {"node.crt", "node.key", "ca.crt", "ca.key"} <= names
            assert inspect(place, segment_bytes=SEGMENT_BYTES).last_index == last
            assert everything(place)["state/data.mdb"] == everything(origin)["state/data.mdb"]
        number += 9 if number < 30 else 1
        assert number < 200
    assert outcomes == sorted(outcomes)
    assert set(outcomes) == {False, True}
    assert outcomes.count(True) > 5, outcomes


def _copy(source: Path, target: Path) -> None:
    """With holes: a log is mostly zeros."""
    target.mkdir()
    for path in source.iterdir():
        if path.is_dir():
            _copy(path, target / path.name)
        else:
            content = path.read_bytes()
            with open(target / path.name, "wb") as file:
                file.write(content.rstrip(b"\0"))
                file.truncate(len(content))


def test_a_state_in_quarantine_founds_no_cluster(tmp_path: Path) -> None:
    a_survivor(tmp_path)
    quarantine.write(tmp_path, quarantine.StateQuarantine(7, b"theirs", b"ours", (OTHER_NODE,)))
    with pytest.raises(errors.Diverged, match="since entry 7"):
        recovered(tmp_path)


def test_an_interrupt_before_the_last_step_leaves_the_node_as_it_was(tmp_path: Path) -> None:
    def interrupt(step: str) -> None:
        if step == "installing the new state":
            raise KeyboardInterrupt

    a_survivor(tmp_path)
    before = inspect(tmp_path)
    with pytest.raises(KeyboardInterrupt):
        force_new_cluster(tmp_path, FakeClock(), SystemEntropy(), interrupt, segment_bytes=SEGMENT_BYTES)
    assert not list(tmp_path.glob("*" + state_swap.NEW))
    assert inspect(tmp_path) == before


def test_a_node_that_died_while_it_installed_a_state_transfer_is_recovered(tmp_path: Path) -> None:
    index = a_survivor(tmp_path) + 100
    with closing(StateDb(tmp_path / "state")) as state:
        state.apply([], index)
    (tmp_path / "state").rename(tmp_path / "state.new")
    state_swap.commit(RealDisk(tmp_path), state_swap.Swap(("state",), log_index=index))
    recovered(tmp_path)

    async def test(node: Node) -> None:
        assert node.store.revision > index
        assert await read_file(node, b"one") == FILES[b"one"]

    on(tmp_path, test)


def test_refounding_deletes_an_unreadable_member_and_ignores_no_refused_entry(tmp_path: Path) -> None:
    with closing(StateDb(tmp_path)) as state:
        entries = OfflineApplier(state, FakeClock(), SystemEntropy())
        entries.change([put(manager.key_of(2), b"no member")])
        convert_to_new_cluster(entries, 1)
        assert entries.engine.get(manager.key_of(2)) is None
        with pytest.raises(errors.AspenError, match="lease"):
            entries.change([put(b"k/a", b"", lease=7)])
