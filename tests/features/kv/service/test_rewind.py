"""`kv.rewind` and the bursts, with a clock and with other writers' steps under the test's control."""

import pytest
import trio

from aspenfs import errors
from aspenfs.control.command import Call
from aspenfs.features.changes.core.folding import folded
from aspenfs.features.kv.api import KeyHistories, KVTree, with_bursts
from aspenfs.features.kv.service.rewind import rewind
from aspenfs.host.system import SystemEntropy
from aspenfs.limits import VALUE_BYTES_MAX
from aspenfs.state_machine import levels
from aspenfs.state_machine.attribution import Writer, WritingAs
from aspenfs.state_machine.memory_store import MemoryStore
from aspenfs.state_machine.types import delete, put
from aspenfs.stored.changes import ChangeQuery, Findings
from tests.support.cluster.nodes import in_trio


class Keys:
    """A store that is its own clock."""

    def __init__(self):
        self.now_ns = 10**18
        self.store = MemoryStore(self, SystemEntropy(), trio.Event)
        self.tree = KVTree(self.store, self)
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
        items = []

        async def keep(item):
            items.append(item)

        with WritingAs(Writer(person="root")):
            await rewind(self.tree.space, Call({"key": key, "before": before, **params}, b"", 0, keep, list))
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


@pytest.fixture
def keys():
    keys = Keys()
    trio.run(keys.store.require_level, levels.FOLDER_HISTORY)
    return keys


def folder(name, mode):
    return put(b"d/" + name, b"", 0, {"mode": mode})


@pytest.mark.parametrize("interrupted", [2, 3, 4, 5])
@in_trio
async def test_an_interrupted_rollback_loses_no_value_and_can_be_repeated(keys, interrupted):
    await keys.write(folder(b"app/", 0o700), put(b"k/app/large", bytes(VALUE_BYTES_MAX)))
    for number in range(200):
        await keys.write(put(b"k/app/old%d" % number, b"%d" % number))
    wanted = keys.values()
    first = last = await keys.write(folder(b"app/", 0o755), delete(b"k/app/large"))
    for number in range(200):
        last = await keys.write(delete(b"k/app/old%d" % number), put(b"k/app/new%d" % number, b"%d" % number))
    broken = set(keys.values().values())

    async def lose_quorum():
        raise errors.NoQuorum

    keys.before_transaction(interrupted, lose_quorum)
    with pytest.raises(errors.NoQuorum):
        await keys.rewind(first, through=last)
    assert broken <= set(keys.values().values())
    assert keys.store.get(b"d/app/").attributes["mode"] == 0o700
    assert not await keys.rewind(first, through=last)
    assert keys.values() == wanted


@in_trio
async def test_a_second_writers_change_is_discarded_only_by_force(keys):
    await keys.write(put(b"k/app/a", b"good"))
    first = await keys.write(put(b"k/app/a", b"bad"))
    last = await keys.write(put(b"k/app/b", b"his"), by="bob")
    assert await keys.rewind(first) == {b"app/b": f"bob has changed it in revision {last}"}
    assert keys.store.revision == last
    await keys.rewind(first, through=last)
    assert keys.values() == {b"k/app/a": b"good", b"k/app/b": b"his"}
    await keys.rewind(first, force=True)
    assert keys.values() == {b"k/app/a": b"good"}


@in_trio
async def test_a_write_between_the_plan_and_its_transaction_stays(keys):
    first = await keys.write(put(b"k/app/a", b"bad"))
    keys.before_transaction(1, lambda: keys.write(put(b"k/app/a", b"his"), by="bob"))
    assert b"app/a" in await keys.rewind(first, through=first)
    assert keys.values() == {b"k/app/a": b"his"}


@in_trio
async def test_a_leased_key_stays_with_its_folder(keys):
    lease = await keys.store.lease_grant(60_000)
    first = await keys.write(folder(b"app/", 0o700), put(b"k/app/up", b"1", lease), put(b"k/app/a", b"1"))
    await keys.rewind(first, force=True)
    assert keys.values() == {b"k/app/up": b"1"}
    assert keys.store.get(b"d/app/")


@pytest.mark.parametrize(
    ("mode", "act", "later", "reason"),
    [
        (0o755, [delete(b"k/app/a"), put(b"k/safe/a", b"v")], folder(b"safe/", 0o700), "fewer readers"),
        (0o700, [delete(b"k/app/a")], folder(b"app/", 0o755), "was closed"),
        (0o755, [folder(b"app/", 0o700)], put(b"k/app/private", b"p"), "closed now"),
        (0o755, [delete(b"k/app/a"), delete(b"d/app/")], put(b"k/app", b"p"), "would hide"),
    ],
)
@in_trio
async def test_no_value_is_exposed_or_hidden_unasked(keys, mode, act, later, reason):
    await keys.write(folder(b"app/", mode), put(b"k/app/a", b"v"))
    first = await keys.write(*act)
    last = await keys.write(later, by="bob")
    assert reason in str(await keys.rewind(first, through=first))
    assert keys.store.revision == last


@in_trio
async def test_a_compaction_drops_the_history_of_folders_and_the_refusal_names_what_is_left(keys):
    first = await keys.write(folder(b"app/", 0o700))
    await keys.write(delete(b"d/app/"))
    last = await keys.write(put(b"k/app/a", b"v"))
    assert list(keys.store.all_rows().items(b"\0hd/", b"\0hd0"))
    await keys.store.compact(last)
    assert not list(keys.store.all_rows().items(b"\0hd/", b"\0hd0"))
    with pytest.raises(errors.NotFound, match=f"from revision {last + 1} on"):
        await keys.rewind(first)


@in_trio
async def test_below_level_nine_the_history_has_the_rows_of_earlier_releases():
    keys = Keys()
    await keys.store.require_level(levels.WRITERS)
    first = await keys.write(folder(b"app/", 0o700), put(b"k/app/a", b"v"))
    ((_, row),) = keys.store.all_rows().items(b"\0r", b"\0s")
    assert (b"d/app/" in row.value, row.attributes) == (False, {})
    with pytest.raises(errors.UpgradeNeeded):
        await keys.rewind(first)
    await keys.store.require_level(levels.FOLDER_HISTORY)
    with pytest.raises(errors.NotFound):
        await keys.rewind(first)


@in_trio
async def test_a_heartbeat_neither_divides_a_deployment_nor_joins_it(keys):
    deployed = []
    for beat in range(20):
        await keys.write(put(b"k/app/beat", b"%d" % beat), after_s=1)
        if 5 <= beat < 9:
            deployed.append(await keys.write(put(b"k/app/etc/%d" % beat, b"v")))
    assert await keys.commands() == {f"--before {deployed[0]} --through {deployed[-1]} app/etc/"}


@in_trio
async def test_a_burst_ends_at_a_pause_at_a_lost_value_and_at_another_writers_change(keys):
    revisions = [
        await keys.write(put(b"k/app/a", b"1")),
        await keys.write(put(b"k/app/a", b"2")),
        await keys.write(put(b"k/app/a", b"2", 0, {"mode": 0o600}), after_s=2),
        await keys.write(put(b"k/app/a", b"3"), by="bob"),
        await keys.write(put(b"k/app/a", b"3", 0, {"mode": 0o640})),
    ]
    assert await keys.commands() == {f"--before {one} --through {one} app/a" for one in revisions}


@in_trio
async def test_a_command_covers_no_more_than_the_listed_path(keys):
    one = await keys.write(put(b"k/app/a", b"1"), put(b"k/app/b", b"1"), put(b"k/apple", b"1"))
    assert await keys.commands(b"app/a") == {f"--before {one} --through {one} app/a"}
    assert await keys.commands() == {f"--before {one} --through {one} app/"}
    await keys.rewind(one, through=one)
    assert keys.values() == {b"k/apple": b"1"}


@in_trio
async def test_the_undo_of_a_deployment_keeps_its_writers_heartbeat_in_the_same_folder(keys):
    deployed = []
    for beat in range(20):
        await keys.write(put(b"k/app/a beat", b"%d" % beat), after_s=1)
        if 5 <= beat < 9:
            deployed.append(await keys.write(put(b"k/app/%d" % beat, b"v")))
    first, *_, last = deployed
    assert await keys.commands() == {f"--before {first} --through {last} --keep 'app/a beat' app/"}
    with pytest.raises(errors.InvalidArgument, match="--keep"):
        await keys.rewind(first, keep=[b"app/typo"])
    assert not await keys.rewind(first, through=last, keep=[b"app/a beat"])
    assert keys.values() == {b"k/app/a beat": b"19"}


@in_trio
async def test_each_of_several_deployments_of_the_same_keys_has_its_command(keys):
    wanted = set()
    for version in range(7):
        first = await keys.write(put(b"k/app/a", b"%d" % version), after_s=600)
        last = await keys.write(put(b"k/app/b", b"%d" % version))
        wanted.add(f"--before {first} --through {last} app/")
    assert await keys.commands() == wanted
