"""`kv.rewind` and the bursts, with a clock and with other writers' steps under the test's control."""

import random
import re

import pytest
import trio

from aspenfs import errors
from aspenfs.formats.times import parse_time_ns
from aspenfs.limits import VALUE_BYTES_MAX
from aspenfs.state_machine import levels
from aspenfs.state_machine.types import delete, put
from tests.features.kv.service.rewinding import Keys
from tests.support.cluster.nodes import in_trio_without_leaks


@pytest.fixture
def keys():
    keys = Keys()
    trio.run(keys.store.require_level, levels.FOLDER_HISTORY)
    return keys


def folder(name, mode):
    return put(b"d/" + name, b"", 0, {"mode": mode})


@pytest.mark.parametrize("interrupted", [2, 3, 4, 5])
@in_trio_without_leaks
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


@in_trio_without_leaks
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


@in_trio_without_leaks
async def test_a_write_between_the_plan_and_its_transaction_stays(keys):
    first = await keys.write(put(b"k/app/a", b"bad"))
    keys.before_transaction(1, lambda: keys.write(put(b"k/app/a", b"his"), by="bob"))
    assert b"app/a" in await keys.rewind(first, through=first)
    assert keys.values() == {b"k/app/a": b"his"}


@in_trio_without_leaks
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
@in_trio_without_leaks
async def test_no_value_is_exposed_or_hidden_unasked(keys, mode, act, later, reason):
    await keys.write(folder(b"app/", mode), put(b"k/app/a", b"v"))
    first = await keys.write(*act)
    last = await keys.write(later, by="bob")
    assert reason in str(await keys.rewind(first, through=first))
    assert keys.store.revision == last


@pytest.mark.parametrize("later", [put(b"k/app/a", b"edited"), put(b"k/app/a", b"his"), delete(b"k/app/a")])
@in_trio_without_leaks
async def test_a_new_folder_stays_around_another_writers_value_that_the_first_has_changed(keys, later):
    first = await keys.write(folder(b"app/", 0o700))
    await keys.write(put(b"k/app/a", b"his"), by="bob")
    last = await keys.write(later)
    assert await keys.rewind(first, through=last) == {}
    assert keys.values() == {b"k/app/a": b"his"}
    assert keys.store.get(b"d/app/").attributes["mode"] == 0o700


@pytest.mark.parametrize(
    ("former", "later"),
    [
        (put(b"k/app/old", b"1"), []),
        (folder(b"app/", 0o755), []),
        (folder(b"app/", 0o755), [folder(b"app/", 0o775)]),
        (put(b"k/other", b"1"), [folder(b"app/", 0o775)]),
    ],
)
@in_trio_without_leaks
async def test_a_value_from_a_closed_folder_does_not_return_to_an_open_one(keys, former, later):
    await keys.write(former)
    first = await keys.write(folder(b"app/", 0o700))
    await keys.write(put(b"k/app/a", b"his"), by="bob")
    last = await keys.write(delete(b"k/app/a"), *later)
    assert "closed" in (await keys.rewind(first, through=last))[b"app/"]
    assert keys.store.revision == last


@in_trio_without_leaks
async def test_a_folder_opens_again_if_the_other_writers_change_in_it_is_undone(keys):
    await keys.write(folder(b"app/", 0o755), put(b"k/app/a", b"1"))
    first = await keys.write(folder(b"app/", 0o700))
    await keys.rewind(await keys.write(put(b"k/app/a", b"his"), by="bob"))
    last = await keys.write(put(b"k/app/a", b"2"))
    assert await keys.rewind(first, through=last) == {}
    assert keys.values() == {b"k/app/a": b"1"}
    assert keys.store.get(b"d/app/").attributes["mode"] == 0o755


@in_trio_without_leaks
async def test_a_new_folder_stays_around_a_key_with_its_name(keys):
    first = await keys.write(folder(b"app/", 0o700))
    await keys.write(put(b"k/app", b"his"), by="bob")
    await keys.rewind(first, b"app/")
    assert keys.store.get(b"d/app/")


@in_trio_without_leaks
async def test_a_closed_folder_stays_around_a_key_that_arrives_after_the_plan(keys):
    first = await keys.write(folder(b"app/", 0o700), put(b"k/app/a", b"bad"))
    keys.before_transaction(1, lambda: keys.write(put(b"k/app/b", b"his"), by="bob"))
    assert await keys.rewind(first, through=first) == {}
    assert keys.values() == {b"k/app/b": b"his"}
    assert keys.store.get(b"d/app/")


@in_trio_without_leaks
async def test_a_compaction_drops_the_history_of_folders_and_the_refusal_names_what_is_left(keys):
    first = await keys.write(folder(b"app/", 0o700))
    await keys.write(delete(b"d/app/"))
    last = await keys.write(put(b"k/app/a", b"v"))
    assert list(keys.store.all_rows().items(b"\0hd/", b"\0hd0"))
    await keys.store.compact(last)
    assert not list(keys.store.all_rows().items(b"\0hd/", b"\0hd0"))
    with pytest.raises(errors.NotFound, match=f"from revision {last + 1} on"):
        await keys.rewind(first)


@in_trio_without_leaks
async def test_below_level_nine_the_history_has_the_rows_of_earlier_releases():
    keys = Keys()
    await keys.store.require_level(levels.WRITERS)
    first = await keys.write(folder(b"app/", 0o700), put(b"k/app/a", b"v"))
    ((_, row),) = keys.store.all_rows().items(b"\0r", b"\0s")
    assert (b"d/app/" in row.value, row.attributes) == (False, {})
    await keys.store.require_level(levels.FOLDER_HISTORY)
    with pytest.raises(errors.NotFound):
        await keys.rewind(first)


@in_trio_without_leaks
async def test_a_heartbeat_neither_divides_a_deployment_nor_joins_it(keys):
    deployed = []
    for beat in range(20):
        await keys.write(put(b"k/app/beat", b"%d" % beat), after_s=1)
        if 5 <= beat < 9:
            deployed.append(await keys.write(put(b"k/app/etc/%d" % beat, b"v")))
    assert await keys.commands() == {f"--before {deployed[0]} --through {deployed[-1]} app/etc/"}


@in_trio_without_leaks
async def test_a_burst_ends_at_a_pause_at_a_lost_value_and_at_another_writers_change(keys):
    revisions = [
        await keys.write(put(b"k/app/a", b"1")),
        await keys.write(put(b"k/app/a", b"2")),
        await keys.write(put(b"k/app/a", b"2", 0, {"mode": 0o600}), after_s=2),
        await keys.write(put(b"k/app/a", b"3"), by="bob"),
        await keys.write(put(b"k/app/a", b"3", 0, {"mode": 0o640})),
    ]
    assert await keys.commands() == {f"--before {one} --through {one} app/a" for one in revisions}


@in_trio_without_leaks
async def test_a_command_covers_no_more_than_the_listed_path(keys):
    one = await keys.write(put(b"k/app/a", b"1"), put(b"k/app/b", b"1"), put(b"k/apple", b"1"))
    assert await keys.commands(b"app/a") == {f"--before {one} --through {one} app/a"}
    assert await keys.commands() == {f"--before {one} --through {one} app/"}
    await keys.rewind(one, through=one)
    assert keys.values() == {b"k/apple": b"1"}


@in_trio_without_leaks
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


@in_trio_without_leaks
async def test_each_of_several_deployments_of_the_same_keys_has_its_command(keys):
    wanted = set()
    for version in range(7):
        first = await keys.write(put(b"k/app/a", b"%d" % version), after_s=600)
        last = await keys.write(put(b"k/app/b", b"%d" % version))
        wanted.add(f"--before {first} --through {last} app/")
    assert await keys.commands() == wanted


# --- a time in place of a revision ---


@in_trio_without_leaks
async def test_a_time_takes_back_what_is_later_and_names_its_revision(keys):
    await keys.write(put(b"k/app/a", b"good"), after_s=7200)
    time_ns = keys.now_ns
    first = await keys.write(put(b"k/app/a", b"bad"), after_s=86_400)
    assert not await keys.rewind(None, before_ns=time_ns)
    assert (keys.items[0], keys.values()) == ({"before": first}, {b"k/app/a": b"good"})


@in_trio_without_leaks
async def test_a_time_out_of_reach_is_refused_with_one_that_is_accepted(keys):
    await keys.write(put(b"k/app/a", b"1"), after_s=60)
    time_ns = keys.now_ns
    await keys.store.compact(await keys.write(put(b"k/app/a", b"2"), after_s=60))
    await keys.write(put(b"k/app/a", b"3"), after_s=60)
    with pytest.raises(errors.NotFound, match="possible from") as refusal:
        await keys.rewind(None, before_ns=time_ns)
    since = re.search(r"possible from (\S+)", str(refusal.value))[1]
    await keys.rewind(None, before_ns=parse_time_ns(since, keys.now_ns))
    assert keys.values() == {b"k/app/a": b"2"}


@pytest.mark.parametrize("seed", range(20))
@in_trio_without_leaks
async def test_with_a_wrong_clock_a_time_is_exact_or_refused(keys, seed):
    chance = random.Random(seed)
    behind_s = chance.choice([5, 600, 86_400])
    keys.now_ns += 10**15
    stamped = []  # each value of the key, with its time
    for number in range(60):
        lag_s = behind_s if number and chance.random() < 0.3 else 0
        key = chance.choice([b"k/app/a", b"k/other", b"k/other"]) if number else b"k/app/a"
        await keys.write(put(key, b"%d" % number), after_s=2 - lag_s)
        if key == b"k/app/a":
            stamped.append((keys.now_ns, b"%d" % number))
        keys.now_ns += lag_s * 10**9
    time_ns = stamped[0][0] + chance.randrange(120) * 10**9 + 10**8
    is_later = [stamp_ns > time_ns for stamp_ns, _ in stamped]
    revision = keys.store.revision
    try:
        await keys.rewind(None, before_ns=time_ns)
    except errors.Conflict:
        assert is_later != sorted(is_later) or behind_s > 3600
        assert keys.store.revision == revision
    else:
        assert is_later == sorted(is_later)
        assert keys.values()[b"k/app/a"] == stamped[is_later.count(False) - 1][1]


@in_trio_without_leaks
async def test_a_kept_heartbeat_is_not_the_first_writer(keys):
    first = await keys.write(put(b"k/app/beat", b"1"), by="service")
    await keys.write(put(b"k/app/a", b"bad"))
    assert not await keys.rewind(first, keep=[b"app/beat"])
    assert keys.values() == {b"k/app/beat": b"1"}


@pytest.mark.parametrize("mistake", [put(b"k/app/a", b"bad"), put(b"k/app/new", b"bad"), delete(b"k/app/a")])
@in_trio_without_leaks
async def test_a_repeated_rollback_needs_force_for_what_another_writer_has_done_since(keys, mistake):
    await keys.write(put(b"k/app/a", b"good"), put(b"k/app/b", b"good"))
    first = await keys.write(mistake)
    assert not await keys.rewind(first)
    await keys.write(put(b"k/app/b", b"his"), by="bob")
    assert "bob" in (await keys.rewind(first)).get(b"app/b", "")
    assert keys.values() == {b"k/app/a": b"good", b"k/app/b": b"his"}


@in_trio_without_leaks
async def test_a_leased_key_that_has_ended_is_not_the_first_writer(keys):
    lease = await keys.store.lease_grant(60_000)
    first = await keys.write(put(b"k/app/lock", b"1", lease), by="service")
    await keys.write(delete(b"k/app/lock"), by="service")
    await keys.write(put(b"k/app/a", b"bad"))
    assert not await keys.rewind(first)
    assert keys.values() == {}


@in_trio_without_leaks
async def test_the_temporary_name_of_a_kept_heartbeat_is_not_the_first_writer(keys):
    first = await keys.write(put(b"k/app/beat.tmp", b"1"), by="service")
    await keys.write(delete(b"k/app/beat.tmp"), put(b"k/app/beat", b"1"), by="service")
    await keys.write(put(b"k/app/a", b"bad"))
    assert not await keys.rewind(first, keep=[b"app/beat"])
    assert keys.values() == {b"k/app/beat": b"1"}
