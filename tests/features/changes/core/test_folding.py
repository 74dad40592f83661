"""Folding must neither hide a change, nor offer a command that undoes another writer's."""

from aspenfs.features.changes.core.folding import folded
from aspenfs.features.changes.core.lines import as_json
from aspenfs.state_machine.attribution import Writer
from aspenfs.stored.changes import KEY, Change


def lines(*acts):
    """Each act is "WRITER ACTION NAME", and has the next revision and millisecond."""
    changes = [
        Change(KEY, name.encode(), action, at * 10**6, Writer(person=writer), at, at)
        for at, (writer, action, name) in enumerate(map(str.split, acts), 1)
    ]
    return [(one["writer"]["label"], one["undo"]) for one in map(as_json, folded(changes))]


def test_a_heartbeat_does_not_swallow_another_writer():
    beats = ["app changed k"] * 3
    assert lines(*beats, "ann changed k", *beats) == [
        ("ann", "aspen kv rollback --undo 4 k"),
        ("app", None),
        ("app", "aspen kv rollback --undo 7 k"),
    ]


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
