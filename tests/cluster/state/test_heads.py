"""Listing and counting ranges of a real database without their values."""

import random
import tracemalloc
from contextlib import closing

import pytest
import trio

from aspenfs import errors
from aspenfs.cluster.state.database import StateDb
from aspenfs.host.system import SystemClock, SystemEntropy
from aspenfs.limits import MIB
from aspenfs.state_machine import ranges
from aspenfs.state_machine.engine import Engine
from aspenfs.state_machine.types import delete, put
from tests.support.state_machine.entries import run
from tests.support.trio_loop import in_trio


@pytest.fixture
def state(tmp_path):
    with closing(StateDb(tmp_path, syncing=False)) as opened:
        yield opened


@pytest.fixture
def engine(state):
    engine = Engine(state, SystemClock(), SystemEntropy(), trio.Event)
    engine.submit(engine.level_command(5))
    engine.submit(engine.grant_command(1000, 7))
    return engine


def settle(engine, state):
    state.apply(engine.overlay.pending(engine.revision), engine.revision)
    state.refresh()
    engine.overlay.evict(engine.revision)


@in_trio
async def test_names_sizes_and_counts_are_those_of_their_revision(engine, state):
    draw, states = random.Random(1), {}
    names = [b"k/" + b"m" * size + end for size in (1, 497, 498, 1000) for end in (b"", b"\0", b"a", b"z")]

    async def change():
        key, value = draw.choice(names), bytes(draw.choice((0, 5, 9000, 9001)))
        written = put(key, value, draw.choice((0, 7)), draw.choice(({}, {"mode": 1})))
        revision = run(engine, delete(key) if draw.random() < 0.3 else written)
        states[revision] = list(engine.scan(b"k/", b"k0"))
        if draw.random() < 0.2:
            settle(engine, state)
        return revision

    for _ in range(150):
        at = draw.choice((await change(), draw.choice(list(states)[-30:])))
        start, end = sorted(draw.sample([b"k/", b"k0", *names], 2))
        whole = [row for row in states[at] if start <= row[0] < end]
        bare = [(key, record._replace(value=b""), len(record.value)) for key, record in whole]
        assert engine.range(start, end, revision=at) == whole
        assert engine.page(start, end, 99, revision=at, keys_only=True) == (bare, None)
        backwards = engine.range(start, end, revision=at, keys_only=True, reverse=True)
        assert backwards[::-1] == [row[:2] for row in bare]
        assert await ranges.count(engine.overlay, start, end, at, change) == len(whole)


@in_trio
async def test_a_count_of_many_steps_ignores_the_changes_between_them(engine, state):
    for first in range(0, 9000, 100):
        revision = run(engine, *(put(b"k/%04d" % number, b"") for number in range(first, first + 100)))
        if first == 4400:
            settle(engine, state)
    offsets = iter(range(90))

    async def change():
        deleted = range(next(offsets), 9000, 90)
        return run(
            engine, put(b"k/%d+" % engine.revision, b""), *(delete(b"k/%04d" % one) for one in deleted)
        )

    assert await ranges.count(engine.overlay, b"k/", b"k0", revision, change) == 9000
    assert await ranges.count(engine.overlay, b"k/", b"k0", revision - 10, change) == 8000
    engine.submit(engine.compact_command(revision + 1))
    with pytest.raises(errors.Compacted):
        await ranges.count(engine.overlay, b"k/", b"k0", revision, change)


def test_pages_are_bounded_by_bytes_and_names_load_no_large_value(engine, state):
    *_, old = (run(engine, put(b"k/%02d" % number, bytes(MIB))) for number in range(17))
    run(engine, delete(b"k/00"))
    settle(engine, state)
    tracemalloc.start()
    try:
        pages = [engine.page(b"k/", b"k0", 512, revision=at, keys_only=True) for at in (old, None)]
        assert tracemalloc.get_traced_memory()[1] < MIB
    finally:
        tracemalloc.stop()
    assert [page.rest for page in pages] == [b"k/15\0", b"k/16\0"]
    assert engine.page(b"k/", b"k0", 512).rest == b"k/01\0"
