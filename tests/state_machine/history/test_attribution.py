"""The writers that evaluation stores with values and deletions, also through a compaction."""

import pytest

from aspenfs.limits import MIB
from aspenfs.state_machine import commands, levels
from aspenfs.state_machine.history.attribution import BY, Writer, WritingAs, new_stamp, writer_in
from aspenfs.state_machine.history.recent_keys import complete_since_ns, recent_keys
from aspenfs.state_machine.types import delete, put
from tests.support.secrets.engines import bench

ANN = Writer(person="ann")
BOB = Writer(person="bob")


@pytest.fixture
def engine():
    made = bench().store.engine
    made.submit(made.level_command(levels.WRITERS))
    return made


def write(engine, writer, *operations):
    with WritingAs(writer):
        _, encoded = engine.txn_command([], operations)
    engine.submit(commands.decode(encoded))
    return encoded


def writers(engine, key):
    return [writer_in(value.stamp(key)) for value in engine.past_values(key)]


def compact(engine):
    write(engine, None)
    engine.submit(engine.spare_command(engine.revision, MIB))


def test_below_the_level_a_command_is_as_older_releases_know_it():
    engine = bench().store.engine
    assert write(engine, ANN, put(b"k/a", b"1"))[0] == 0x95  # an array of five
    assert engine.get(b"k/a").attributes == {}


def test_a_value_neither_inherits_a_writer_nor_takes_one_from_its_request(engine):
    forged = {BY: new_stamp(1, BOB)}
    write(engine, ANN, put(b"k/a", b"1", 0, forged))
    write(engine, BOB, put(b"k/a", b"1", 0, forged))
    write(engine, None, put(b"k/a", b"2"))
    assert writers(engine, b"k/a") == [None, ANN]


def test_compaction_keeps_the_deleter_and_the_writer_before_an_unchanged_save(engine):
    write(engine, ANN, put(b"k/a", b"1"))
    write(engine, BOB, delete(b"k/a"), put(b"k/a~", b"1"))
    write(engine, BOB, put(b"k/a", b"1"))
    write(engine, BOB, delete(b"k/a"))
    assert complete_since_ns(engine.overlay) == 0
    for _ in range(2):
        assert writers(engine, b"k/a") == [ANN]
        assert writer_in(engine.past_values(b"k/a")[0].ending.by) == BOB
        assert any(b"k/a" in page for page in recent_keys(lambda: engine.overlay, b"k/", 1))
        compact(engine)
    assert complete_since_ns(engine.overlay) is None


def test_only_roots_login_stands_in_the_first_place():
    assert Writer(0, 1000, "root", "ann").label == "ann as root"
    assert Writer(33, 1000, "www-data", "ann").label == "www-data (login ann)"
