"""The names and paths of an export."""

import msgpack
import pytest

from aspenfs import errors
from aspenfs.features.client_mounts.core.export import (
    KV,
    PATHS_MAX,
    Export,
    ExportPath,
    check_name,
    check_paths,
)


def checked(*paths: bytes) -> list[bytes]:
    return [one.path for one in check_paths([ExportPath(path, True) for path in paths])]


def test_paths_lose_surplus_slashes_and_may_share_a_beginning() -> None:
    given = b"/files//a/./b/", b"files/a/bc", b"kv/", b"files/\xff"
    assert checked(*given) == [b"files/a/b", b"files/a/bc", b"kv", b"files/\xff"]
    assert (ExportPath(b"kv/a/b", True).tree, ExportPath(b"kv/a/b", True).names) == (KV, [b"a", b"b"])


@pytest.mark.parametrize(
    "paths",
    [
        [],
        [b""],
        [b"/"],
        [b"forge/app"],
        [b"filesx"],
        [b"\xff/a"],
        [b"files/a/../b"],
        [b"files/a\0"],
        [b"files/" + b"x" * 256],
        [b"files" + b"/x" * 510],
        [b"files/a", b"files/a/"],
        [b"files/a/b", b"files/a"],
        [b"files", b"kv", b"files/a"],
        [b"files/plumless", b"files/buckeroo"],  # they have one CRC-32, so their tickets would be confused
        [b"kv/%d" % number for number in range(PATHS_MAX + 1)],
    ],
    ids=lambda paths: repr(paths)[:40],
)
def test_paths_that_leave_the_trees_or_overlap_are_refused(paths: list[bytes]) -> None:
    with pytest.raises(errors.InvalidArgument):
        checked(*paths)


@pytest.mark.parametrize(
    "name", ["", "A", "a/b", "..", "-a", "a*", 'a"', "a\n", "a b", "é", "x" * 64, b"a", None]
)
def test_a_name_has_nothing_that_a_policy_or_a_path_would_interpret(name: object) -> None:
    assert check_name("ci-1.a_b", "a client") == "ci-1.a_b"
    with pytest.raises(errors.InvalidArgument, match="a client"):
        check_name(name, "a client")


def test_an_export_is_read_from_the_fields_of_a_later_release() -> None:
    export = Export("a", (ExportPath(b"kv/a", False),), 1, 2)
    assert Export.from_fields(msgpack.unpackb(msgpack.packb(export))) == export
    assert Export.from_fields(["a", [[b"kv/a", False, "more"]], *export[2:], "more"]) == export
    assert Export.from_fields(["a", [[b"kv/a", False]], 1, 2]) == export  # of release 0.3.0
    assert export.paths[0].id == export.paths[0]._replace(is_writable=True).id


def test_a_replaced_export_shows_older_snapshots_only_of_what_it_had() -> None:
    def of(*paths: bytes) -> Export:
        return Export("a", tuple(ExportPath(path, True) for path in paths), 1, 2)

    released, wider = of(b"secrets/s", b"files/a", b"kv/a"), of(b"kv", b"files/ab", b"files/a/b")
    first = released.without_older_snapshots(5, None)
    assert wider.without_older_snapshots(9, first).snapshots_after == (9, 9, 5)
    assert wider.without_older_snapshots(9, released).snapshots_after == (9, 9, 0)
    assert released.without_older_snapshots(9, released) == released


def test_a_share_is_the_13th_field_which_the_rows_of_earlier_releases_lack() -> None:
    share = Export("team", (ExportPath(b"files/team", True),), 65529, 65529, is_share=True)
    stored = msgpack.unpackb(msgpack.packb(share))
    assert Export.from_fields(stored) == share
    assert Export.from_fields(stored[:12]) == share._replace(is_share=False)
