"""Folding must neither hide a change, nor offer a command that undoes another writer's."""

import pytest

from aspenfs.features.changes.core.folding import folded
from aspenfs.features.changes.core.lines import as_json
from aspenfs.state_machine.history.attribution import Writer
from aspenfs.stored.changes import KEY, Change


def lines(*acts):
    """Each act is "WRITER ACTION NAME", and has the next revision and millisecond."""
    changes = [
        Change(KEY, name.encode(), action, at * 10**6, Writer(person=writer), at, at)
        for at, (writer, action, name) in enumerate(map(str.split, acts), 1)
    ]
    return [(one["writer"]["label"], one["undo"]) for one in map(as_json, folded(changes))]


def test_a_burst_ends_at_another_writers_change():
    beats = ["app changed k"] * 5
    undone = [undo.split()[-2] for _, undo in lines(*beats, "ann changed k", *beats)]
    assert undone == ["1-4", "5", "6", "7-10", "11"]


@pytest.mark.parametrize(
    ("times_s", "counts"),
    [
        ([0, 240, 480, 720, 960, 1200], [1] * 6),  # a person, however regular
        ([at**2 * 5 for at in range(25)], [1] * 25),
        ([0, 1, 2, 3, 4, 5, 65], [5, 1, 1]),  # a burst, and then an edit
        ([*range(0, 1800, 60), 1761], [29, 1, 1]),  # a heartbeat, and then an edit
    ],
)
def test_only_a_programs_changes_are_folded(times_s, counts):
    ann = Writer(person="ann")
    changes = [
        Change(KEY, b"k", "changed", time_s * 10**9, ann, at, at) for at, time_s in enumerate(times_s, 1)
    ]
    assert [line.times for line in folded(changes)] == counts


def test_a_folders_removal_ends_at_another_writers_write_in_that_folder():
    acts = ["ann deleted d/e/a", "app changed d/beat", "ann deleted d/e/b", "bob created d/e/c"]
    undone = [undo.split()[-2] for _, undo in lines(*acts, "ann deleted d/e/d")]
    assert undone == ["2", "1-3", "4", "5"]


def test_a_folders_removal_ends_at_another_writers_deletion():
    assert lines("ann deleted d/e/a", "ann deleted d/e/b", "bob deleted d/e/c", "ann deleted d/e/d") == [
        ("ann", "aspen kv rollback --undo 1-2 d/e/"),
        ("bob", "aspen kv rollback --undo 3 d/e/c"),
        ("ann", "aspen kv rollback --undo 4 d/e/d"),
    ]


def test_a_young_key_counts_as_temporary_only_if_it_replaces_a_value():
    def commands(arrival):
        ann = Writer(person="ann")
        changes = [
            Change(KEY, b"a", "created", 1, ann, 1, 1),
            Change(KEY, b"a", "renamed", 3 * 10**9, ann, 2, 2, target=b"b", created_ns=1),
            Change(KEY, b"b", arrival, 3 * 10**9, ann, 2, 2),
        ]
        return [as_json(one)["undo"].replace("aspen kv rollback --undo ", "") for one in folded(changes)]

    assert commands("created") == ["1 a", "2 a && 2 b"]
    assert commands("changed") == ["2 b"]


def test_a_name_like_a_backup_is_left_out_only_beside_its_writers_save():
    found = lines("ann changed db", "ann created db.bak", "bob created db.new")
    assert [writer for writer, _ in found] == ["ann", "bob"]
