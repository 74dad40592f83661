"""A marker's record of the age of its mode counts only while no chmod can have followed."""

from types import SimpleNamespace

from aspenfs.features.kv.tree.attributes import stamp
from aspenfs.features.kv.tree.mode_age import mode_since, new_mode, same_mode


def marker(*changes):
    """Returns a marker that was made at revision 1, after one more revision for each change."""
    attributes = {name: value for change in ({"mode": 0o755}, *changes) for name, value in change.items()}
    return SimpleNamespace(attributes=attributes, create_revision=1, mod_revision=1 + len(changes))


def test_a_record_that_two_chmods_have_overtaken_is_void():
    late = same_mode(marker(), {})
    assert mode_since(marker({}, {}, late)) == 1
    assert mode_since(marker({"mode": 0o700} | new_mode(1), {"mode": 0o755} | new_mode(2), late)) == 4


def test_a_chmod_by_an_older_release_voids_the_record():
    assert mode_since(marker(same_mode(marker(), {}), {"mode": 0o777})) == 3


def test_closing_and_reopening_by_an_older_release_voids_the_record():
    changes = []
    for now in (10, 20):
        changes.append(stamp(now) | same_mode(marker(*changes), stamp(now)))
    assert mode_since(marker(*changes)) == 1
    changes += {"mode": 0o700, "ctime": 30}, {"mode": 0o755, "ctime": 40}
    assert mode_since(marker(*changes)) == 5
    assert mode_since(marker(*changes, stamp(50))) == 6
