"""A watch resumes past an automatic compaction only if it has missed nothing."""

import random

import pytest
from trio.lowlevel import checkpoint

from aspenfs.limits import MIB
from aspenfs.state_machine import commands, keys, levels
from aspenfs.state_machine.history import deletions, history, spared
from aspenfs.state_machine.types import delete, prefix_end, put
from tests.support.cluster.nodes import in_trio_without_leaks
from tests.support.sizes import sized
from tests.support.state_machine.entries import Log


@pytest.fixture
def log():
    log = Log()
    log.run(commands.LEVEL, levels.SPARED_VALUES)
    return log


def spare(log, revision):
    """Runs one step, and returns whether work is left."""
    return log.run(commands.SPARE, revision, MIB, 100, 0, ()).result


def spare_all(log):
    log.run(commands.NOOP)
    while spare(log, log.index):
        pass


async def resumes(log, first, start, end=None, pause=checkpoint):
    return await deletions.resumption(log.state, start, end or prefix_end(start), first, pause)


@pytest.mark.parametrize("spans_max", [2, 256])
@pytest.mark.parametrize("seed", range(sized(3, long=40)))
@in_trio_without_leaks
async def test_it_resumes_only_without_a_missed_event_and_then_always_if_the_spans_suffice(
    log, monkeypatch, seed, spans_max
):
    monkeypatch.setattr(deletions, "SPANS_MAX", spans_max)
    monkeypatch.setattr(spared, "COMPACT_REVISIONS_MAX", 3)  # compactions stay unfinished
    draw, events, requested, outcomes = random.Random(seed), [], 0, set()
    names = [b"k/%c/%c" % (folder, name) for folder in b"abcd" for name in b"xy"]
    for _ in range(300):
        key, choice = draw.choice(names), draw.random()
        if choice < 0.02:
            revision = draw.randint(1, log.index)
            log.run(commands.COMPACT, revision)
            requested = max(requested, revision)
        elif choice < 0.25:
            spare(log, max(log.index - draw.randrange(4), 0))
        else:
            changed = log.txn(delete(key) if choice < 0.55 else put(key, b"%f" % choice)).events
            events += [(log.index, event.key) for event in changed]
        mark = history.compacted(log.state)
        for first in range(max(1, mark - 12), mark):
            start, end = draw.choice([(key, key + b"\0"), (key[:4], prefix_end(key[:4]))])
            has_missed = any(first <= at < mark and start <= one < end for at, one in events)
            found = await resumes(log, first, start, end)
            outcomes.add(found is None)
            if has_missed or first < requested:
                assert found is None
            else:
                assert found == mark or (found is None and spans_max == 2)
    assert outcomes == {True, False}


@in_trio_without_leaks
async def test_many_deletions_in_one_folder_take_one_small_row_and_concern_no_other(log):
    first = log.txn(put(b"k/app/config/a", b"1"), put(b"k/app/locks/500x", b"1")).result.revision + 1
    names = [b"k/app/a", b"k/app/z" + b"z" * 500, *(b"k/app/locks/%d" % number for number in range(1000))]
    log.txn(*(put(name, b"1") for name in names))
    log.txn(*map(delete, names))
    spare_all(log)
    assert len(log.state.get(keys.DELETIONS).value) < 15_000
    assert await resumes(log, first, b"k/app/config/")
    assert await resumes(log, first, b"k/app/locks/500x", b"k/app/locks/500x\0")
    for name in names[:20]:
        assert not await resumes(log, first, name, name + b"\0")


@in_trio_without_leaks
async def test_a_change_that_is_compacted_during_the_proof_is_not_missed(log):
    async def pause():
        if log.state.get(b"k/0000").version == 1:
            log.txn(put(b"k/0000", b"again"))
            spare_all(log)

    first = log.txn(*(put(b"k/%04d" % number, b"1") for number in range(600))).result.revision + 1
    log.run(commands.NOOP)
    spare_all(log)
    assert await resumes(log, first, b"k/")
    assert not await resumes(log, first, b"k/", pause=pause)
