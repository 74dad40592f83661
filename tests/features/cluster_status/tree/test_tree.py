"""cluster/: files that are made when they are opened."""

import itertools
import json
import os
import stat
from collections.abc import Awaitable, Callable
from typing import Any
from unittest.mock import Mock

import pytest
import trio

from aspenfs import errors
from aspenfs.features.cluster_status.tree.tree import ClusterTree, as_text, health, members, metrics
from tests.support.coherence.locks import lock
from tests.support.trees.subject import ROOT, Mounted, whole

STATUS: dict[str, Any] = {
    "cluster": "demo",
    "leader": "node-1",
    "revision": 42,
    "health": {"ok": True},
    "members": [
        {"name": "node-1", "address": "10.0.0.1:7000", "state": "leader"},
        {"name": "n2", "address": None, "state": "learner"},
    ],
    "events": [{"time": "2026-11-25T14:00:00Z", "text": "node-1 leads, term 3"}],
    "metrics": {
        "aspen_revision": {"help": "Newest revision\napplied", "type": "counter", "value": 42},
        "aspen_up": True,
    },
}


def test_each_file_says_its_part() -> None:
    async def main() -> None:
        at = Mounted(
            ClusterTree(status=lambda: STATUS, time_ns=lambda: 7, locks=lambda: [{"host": "n1", "pid": 7}])
        )
        assert await at.names() == [
            b"events",
            b"health",
            b"leader",
            b"locks",
            b"members",
            b"metrics",
            b"revision",
            b"status",
            b"status.json",
            b"conditions",
        ]
        assert await at.read(b"events") == b"2026-11-25T14:00:00Z  node-1 leads, term 3\n"
        assert await at.read(b"leader") == b"node-1\n"
        assert await at.read(b"revision") == b"42\n"
        assert await at.read(b"locks") == b"host  pid\nn1    7\n"
        assert await at.read(b"health") == b"ok\n"
        assert json.loads(await at.read(b"status.json")) == STATUS
        assert b"cluster: demo\n" in await at.read(b"status")

    trio.run(main)


def test_open_metrics_keep_their_size_although_each_request_changes_them() -> None:
    async def main() -> None:
        ticks, mount = itertools.count(step=10**10), Mock(is_open=lambda ino: True)
        tree = ClusterTree(
            status=dict, time_ns=ticks.__next__, metrics=lambda: {"x" * next(sizes): 1}, mount=mount
        )
        before = await tree.lookup(tree.root, b"metrics")
        assert (await tree.getattr(before.ino)).size == before.size
        mount.is_open = lambda ino: False
        assert (await tree.getattr(before.ino)).size > before.size

    sizes = itertools.count(1)
    trio.run(main)


def test_files_have_the_size_of_what_was_opened_and_are_read_past_the_page_cache() -> None:
    async def main() -> None:
        status = {"revision": 1}
        at = Mounted(ClusterTree(status=lambda: status, time_ns=lambda: 7))
        attr = await at.stat(b"revision")
        assert (attr.size, attr.mode) == (2, stat.S_IFREG | 0o444)
        status["revision"] = 1000
        file = await at.open(b"revision", os.O_RDONLY)
        assert file.direct_io
        assert (await at.stat(b"revision")).size == len(await whole(file)) == 5

    trio.run(main)


def test_size_and_time_follow_the_content_within_a_second() -> None:
    async def main() -> None:
        status, now_ns = {"revision": 1}, 7
        at = Mounted(ClusterTree(status=lambda: status, time_ns=lambda: now_ns))
        first = await at.stat(b"revision")
        now_ns += 10**9
        assert await at.stat(b"revision") == first
        status["revision"] = 1000
        now_ns += 10**9
        later = await at.stat(b"revision")
        assert (later.size, later.mtime_ns) == (5, now_ns)

    trio.run(main)


def test_an_open_file_goes_on_where_it_only_grew() -> None:
    async def main() -> None:
        now_ns = 0
        told = [{"time": "1", "text": "a"}]
        at = Mounted(ClusterTree(status=lambda: {"events": told}, time_ns=lambda: now_ns))
        file = await at.open(b"events", os.O_RDONLY)
        assert await whole(file) == b"1  a\n"
        told.append({"time": "2", "text": "b"})
        now_ns += 10**9
        assert await file.read(5, 100) == b"2  b\n"
        assert await file.read(10, 100) == b""
        del told[0]
        now_ns += 10**9
        assert await file.read(10, 100) == b""
        assert await file.read(0, 100) == b"2  b\n", "who begins again gets what is there"

    trio.run(main)


def test_content_is_fixed_while_a_file_is_open() -> None:
    async def main() -> None:
        status = {"revision": 1}
        at = Mounted(ClusterTree(status=lambda: status, time_ns=lambda: 7))
        file = await at.open(b"revision", os.O_RDONLY)
        status["revision"] = 2
        assert await whole(file, 1) == b"1\n"
        assert await at.read(b"revision") == b"2\n"

    trio.run(main)


def test_nothing_can_be_changed() -> None:
    async def main() -> None:
        at = Mounted(ClusterTree(status=lambda: STATUS, time_ns=lambda: 7))
        for change in (
            at.create(b"x"),
            at.mkdir(b"x"),
            at.unlink(b"leader"),
            at.rename(b"leader", b"x"),
            at.symlink(b"t", b"x"),
            at.open(b"leader", os.O_WRONLY),
        ):
            with pytest.raises(errors.ReadOnly):
                await change
        with pytest.raises(errors.NotFound):
            await at.stat(b"nothing")
        with pytest.raises(errors.NotADirectory):
            await at.stat(b"leader/x")
        with pytest.raises(errors.IsADirectory):
            await at.tree.open(at.tree.root, os.O_RDONLY, ROOT)

    trio.run(main)


def test_text_is_for_people() -> None:
    assert as_text(STATUS) == (
        "cluster: demo\n"
        "leader: node-1\n"
        "revision: 42\n"
        "health:\n"
        "  ok: yes\n"
        "members:\n"
        "  name node-1, address 10.0.0.1:7000, state leader\n"
        "  name n2, address -, state learner\n"
    )
    assert members(STATUS) == (
        "name    address        state\nnode-1  10.0.0.1:7000  leader\nn2      -              learner\n"
    )
    assert health({"health": {"ok": False, "cause": "no quorum", "advice": "start n2"}}) == (
        "not ok\ncause: no quorum\nadvice: start n2\n"
    )


def test_metrics_are_prometheus_text() -> None:
    assert metrics(STATUS) == (
        "# HELP aspen_revision Newest revision\\napplied\n"
        "# TYPE aspen_revision counter\n"
        "aspen_revision 42\n"
        "aspen_up 1.0\n"
    )


def test_labels_of_metrics_are_escaped() -> None:
    told = {"aspen_build_info": {"type": "gauge", "labels": {"release": 'a "b"\n'}, "value": 1}}
    assert metrics({"metrics": told}).endswith('\naspen_build_info{release="a \\"b\\"\\n"} 1\n')


def test_files_know_what_to_say_of_an_empty_status() -> None:
    async def main() -> None:
        at = Mounted(ClusterTree(status=dict, time_ns=lambda: 7))
        texts = [await at.read(name) for name in await at.names()]
        assert texts == [b"", b"unknown\n", b"-\n", b"", b"", b"", b"0\n", b"", b"{}\n", b""]

    trio.run(main)


@pytest.mark.parametrize(
    ("error", "call"),
    [
        (errors.ReadOnly, lambda at, ino: at.tree.mknod(at.tree.root, b"new", stat.S_IFIFO, 0, ROOT)),
        (errors.ReadOnly, lambda at, ino: at.link(b"leader", b"new")),
        (errors.InvalidArgument, lambda at, ino: at.tree.readlink(ino)),
        (errors.NotSupported, lambda at, ino: at.tree.setxattr(ino, b"user.a", b"")),
        (errors.NotSupported, lambda at, ino: at.tree.removexattr(ino, b"user.a")),
        (errors.NoLocks, lambda at, ino: at.tree.lock(ino, lock(), waits=True)),
        (errors.NotADirectory, lambda at, ino: at.names(b"leader")),
        (errors.NotFound, lambda at, ino: at.read(b"stream")),
        (errors.Stale, lambda at, ino: at.tree.getattr(999)),
    ],
)
def test_calls_that_status_files_do_not_support_are_refused(
    error: type[Exception], call: Callable[..., Awaitable[object]]
) -> None:
    async def main() -> None:
        at = Mounted(ClusterTree(status=lambda: STATUS, time_ns=lambda: 7))
        ino = (await at.stat(b"leader")).ino
        with pytest.raises(error):
            await call(at, ino)
        assert await at.tree.listxattr(ino) == ()
        assert at.tree.blocking_lock(ino, lock()) is None

    trio.run(main)
