"""The rules of channels, on a store in memory."""

import io
from random import Random
from unittest.mock import AsyncMock

import pytest
import trio

from aspenfs import errors
from aspenfs.features.forge.core import rows
from aspenfs.features.forge.pijul import change_file, channels
from aspenfs.features.forge.pijul.channels import PijulRepository
from aspenfs.features.forge.pijul.records import Channel, spell
from aspenfs.state_machine.types import absent, delete, prefix_end, put
from tests.support.forge.pijul import ADD, AGAIN, AMENDED, EDIT, OTHER, RECORDED, ROOT, SQUASHED, made_up
from tests.support.forge.teams import ADMIN, ANN, CONTRIBUTOR, READER, in_team


async def created(team, *samples):
    roles = {"writers": ["ann"], "contributors": ["contributor"]}
    pijul = PijulRepository(await team.forge.create("p", ADMIN, kind="pijul", **roles))
    for sample in samples:
        await push(pijul, sample)
    return pijul


async def push(pijul, sample, title="main", who=ANN):
    async def receive(size):
        return file.read(size)

    async def confirm():
        return who

    file = io.BytesIO(sample.data)
    await pijul.push(title, sample.name, receive, who, 1, confirm)


def has(pijul, *samples, title="main"):
    return list(pijul.channel(title).log) == [one.name for one in samples]


def all_rows(team):
    return team.store.range(rows.KEYSPACE, prefix_end(rows.KEYSPACE))


@in_team
async def test_each_state_is_that_of_the_stock_client(team):
    pijul = await created(team)
    for sample in RECORDED:
        await push(pijul, sample)
        assert pijul.channel("main").state == sample.state
    for sample in RECORDED:  # present or replaced
        await push(pijul, sample)
    assert dict(pijul.channel("main").log) == {ROOT.name: 0, ADD.name: 1, OTHER.name: 3, SQUASHED.name: 6}
    assert await pijul.faults() == []


@in_team
async def test_a_refused_push_changes_nothing(team, monkeypatch):
    pijul = await created(team, ROOT, ADD, EDIT, made_up(needs=[EDIT]))
    before = all_rows(team)
    monkeypatch.setattr(channels, "CHANGES_MAX", 4)
    monkeypatch.setattr(change_file, "FILE_BYTES_MAX", 10_000)
    for cause, *arguments in (
        (f"depends on {AMENDED.hash}", AGAIN),
        ("depends on a change that .* replaces", AMENDED),
        (f"depends on {EDIT.hash}", made_up(needs=[EDIT], replaces=[EDIT])),
        ("not a valid change", OTHER._replace(data=ADD.data)),
        ("no channel 'dev'", OTHER, "dev"),
        ("invalid channel name", OTHER, "a/b"),
        ("may not write", OTHER, "main", READER),
        ("may not write", OTHER, "main", CONTRIBUTOR),
        ("cannot have more than 4 changes", OTHER),
        ("record it in parts", made_up(contents=Random(1).randbytes(10_000))),
    ):
        with pytest.raises(errors.AspenError, match=cause):
            await push(pijul, *arguments)
    assert all_rows(team) == before


@in_team
async def test_simultaneous_pushes_all_arrive(team):
    pijul, samples = await created(team), [made_up(str(number)) for number in range(6)]
    await pijul.set_channel("dev", Channel(bytes(16)), ANN, is_new=True)
    async with trio.open_nursery() as nursery:
        for sample in samples:
            nursery.start_soon(push, pijul, sample)
            nursery.start_soon(push, pijul, sample, "dev")
    assert sorted(pijul.channel("main").log.values()) == list(range(6))
    assert pijul.channel("main").state == pijul.channel("dev").state
    assert list(team.forge.chunks.counts.values()) == [1] * 6


@in_team
async def test_a_push_is_judged_again_if_it_is_overtaken(team):
    pijul = await created(team, ROOT, ADD, EDIT)
    team.store.overtaking = lambda: push(pijul, AMENDED)
    with pytest.raises(errors.Conflict, match="lacks"):
        await push(pijul, made_up(needs=[EDIT]))
    team.store.overtaking = lambda: team.forge.change("p", ADMIN, writers=[])
    with pytest.raises(errors.NotPermitted):
        await push(pijul, OTHER)
    assert has(pijul, ROOT, ADD, AMENDED)


@in_team
async def test_an_amendment_with_the_most_dependencies_fits_a_long_channel(team):
    pijul = await created(team, ROOT)
    others = [ROOT._replace(hash=spell(number.to_bytes(32))) for number in range(channels.CHANGES_MAX - 3)]
    log = {one.name: position for position, one in enumerate([*others, ROOT])}
    await pijul.set_channel("main", Channel(bytes(16), len(log), log), ANN)
    await push(pijul, amendment := made_up(needs=others[:14_000], replaces=[ROOT]))
    assert has(pijul, *others, amendment)
    await pijul.set_channel("main", None, ANN)  # its other changes are not stored


@in_team
async def test_a_change_leaves_with_its_dependents_and_only_that_channel(team):
    pijul = await created(team, ROOT, ADD, EDIT, AMENDED, OTHER, AGAIN)
    await pijul.set_channel("fork", pijul.channel("main"), ANN, is_new=True)
    for cause, *arguments in (("may not write", ADD.hash, READER), ("5 changes", "", ANN), ("0 c", "0", ANN)):
        with pytest.raises(errors.AspenError, match=cause):
            await pijul.unrecord("main", *arguments)
    assert await pijul.unrecord("main", ADD.hash[:8], ANN) == [ADD.name, AMENDED.name, AGAIN.name]
    for sample in (ADD, EDIT):  # nothing replaces the second any more
        await push(pijul, sample)
        await push(pijul, sample, "fork")
    assert has(pijul, ROOT, OTHER, ADD, EDIT)
    assert pijul.channel("main").state == OTHER.state
    assert has(pijul, ROOT, ADD, AMENDED, OTHER, AGAIN, title="fork")


@in_team
async def test_a_file_is_replaced_only_while_no_channel_has_it(team):
    first, second = made_up(unhashed=b"broken"), made_up(unhashed=b"{}")
    pijul = await created(team, first)
    await pijul.set_channel("dev", Channel(bytes(16)), ANN)
    await push(pijul, second, "dev")
    assert pijul.change(first.name).size == len(first.data) != len(second.data)
    for title in ("main", "dev"):
        await pijul.unrecord(title, first.hash, ANN)
    await push(pijul, second)
    assert pijul.change(first.name).size == len(second.data)
    assert list(team.forge.chunks.counts.values()) == [0, 1]


@in_team
async def test_other_tasks_run_between_the_channels_that_are_searched_for_a_change(team, monkeypatch):
    async def delete_a_channel():
        await pijul.set_channel("b", None, ANN)

    pijul = await created(team, first := made_up(unhashed=b"broken"))
    await pijul.set_channel("a", Channel(bytes(16)), ANN)
    await pijul.set_channel("b", pijul.channel("main"), ANN)
    await pijul.unrecord("main", first.hash, ANN)
    monkeypatch.setattr(team.forge.chunks, "yield_to_loop", delete_a_channel)
    await pijul.adopt(first.name, pijul.change(first.name)._replace(digests=()), absent(b"none"))
    assert pijul.change(first.name).digests == ()


@in_team
async def test_deleting_the_repository_frees_its_rows_and_chunks(team):
    before = all_rows(team)
    await created(team, *RECORDED)
    await team.forge.delete("p", ADMIN)
    assert all_rows(team) == before
    assert not any(team.forge.chunks.counts.values())


@in_team
async def test_fsck_and_check_find_damage(team):
    pijul = await created(team, ROOT, ADD, EDIT)
    identity, chunks = pijul.repository.id, team.forge.chunks
    chunks.held[pijul.change(EDIT.name).digests[0]] = bytes(len(EDIT.data))
    channel = pijul.channel("main")._replace(log={ADD.name: 1})
    row = put(rows.CHANNEL + identity + b"dev", channel.pack())
    await team.store.txn([], [delete(rows.PIJUL_CHANGE + identity + ROOT.name), row])
    of_rows = [
        f"channel dev: change {ADD.hash} lacks a dependency",
        f"channel main: change {ROOT.hash} is not stored",
    ]
    assert [text for text, _ in team.faults()] == of_rows
    damaged, *others = await pijul.faults()
    assert (damaged.partition(":")[0], others) == (f"change {EDIT.hash}", of_rows)
    await team.forge.delete("p", ADMIN)


@in_team
async def test_a_push_is_refused_inside_the_headroom(team):
    pijul = await created(team)
    team.forge.chunks.headroom.admit = AsyncMock(side_effect=errors.NoSpace("headroom"))
    with pytest.raises(errors.NoSpace):
        await push(pijul, ROOT)
