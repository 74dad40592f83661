"""The suites of `tools/bench wide` for files."""

import os
import random
import stat
from collections.abc import Iterator
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Final

from aspenfs.daemon.mount.unsaved_folder import KeptFile, folder_of
from tests.support.mount.file_history import take_moment
from tools.benchmarks.wide_parts.lab import Lab, Row

_FOLDER_FILES: Final = 50
_LARGE_FOLDER_FILES: Final = 1000
_PAGE_BYTES: Final = 4096
_PAGES_IN_SYNC: Final = 10


def make_tree(top: Path, count: int) -> None:
    for number in range(count):
        path = top / f"d{number // _FOLDER_FILES}/f{number}"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"value {number}\n" * 4)


def many_files(lab: Lab, count: int) -> Iterator[Row]:
    make_tree(lab.work / "tree", count)
    lab.sh("aspen trash keep 7d; cp -r $WORK/tree files/tree; aspen snapshot create one")
    take_moment(lab.node)
    yield Row("du", "du -s files/tree")
    yield Row("chown -R", "chown -R 33:33 files/tree", is_needed=True)
    yield Row("snapshot diff of all", "aspen snapshot diff one")
    lab.sh("aspen snapshot create two; echo more >> files/tree/d0/f0")
    take_moment(lab.node)
    yield Row("snapshot diff of one", "aspen snapshot diff two")
    yield Row("files history", "aspen files history files/tree")
    lab.ask("POST", "identity/entity", name="ann")
    yield Row("share the folder", "aspen share files/tree --with ann")
    yield Row("quota set", "aspen quota set files/tree --bytes 10G; aspen quota remove files/tree")
    yield Row("status", "aspen status")
    yield Row("check", "aspen check")
    yield Row("rm -r into the trash", "rm -r files/tree", is_needed=True)
    yield Row("trash list", "aspen trash list")
    yield Row("trash restore", "aspen trash restore files/tree", is_needed=True)
    yield Row("snapshot delete", "aspen snapshot delete --yes one")
    yield Row("restart", lab.node.restart)
    yield Row("join", lab.join)


def _make_tiny_files(top: Path, count: int) -> None:
    """Makes files in the cheapest way: three of four stay empty, and need only one call."""
    for number in range(count):
        path = top / f"d{number // _LARGE_FOLDER_FILES}/f{number}"
        if number % _LARGE_FOLDER_FILES == 0:
            path.parent.mkdir(parents=True)
        if number % 4:
            os.mknod(path, stat.S_IFREG | 0o644)
        else:
            path.write_text(f"value {number}\n" * 4)


def full_node(lab: Lab, count: int) -> Iterator[Row]:
    """What an operator does with a node that has so many files."""
    yield Row("fill", partial(_make_tiny_files, lab.node.mountpoint / "files/set", count), is_needed=True)
    yield Row("restart", lab.node.restart)
    lab.node.stop()
    yield Row("start", lab.node.start, is_needed=True)  # it adds all the memory of the daemon
    yield Row("backup", "aspen backup $WORK/backup.aspen")
    yield Row("join", lab.join)


def kept_files(lab: Lab, count: int) -> Iterator[Row]:
    """A user has left so many files with writes that were not stored. They are put there directly."""
    folder = folder_of(lab.node.state) / "0"
    folder.mkdir(parents=True)
    for number in range(count):
        kept = KeptFile.new(0, datetime.now(UTC), b"files/log%d" % number, None)
        (folder / os.fsdecode(kept.due_name)).write_text("a line\n")
    yield Row("restart", lab.node.restart, is_needed=True)
    yield Row("ten idle seconds", "sleep 10")
    yield Row("status", "aspen status")


def _append_with_fsync(path: Path, count: int) -> None:
    with path.open("ab", buffering=0) as file:
        for _ in range(count):
            file.write(b"x" * 100)
            os.fsync(file)


def _overwrite_pages(path: Path, count: int) -> None:
    """Writes a file with twice as many pages, and then overwrites so many at random, as a database does."""
    page_count = 2 * count
    places = random.Random(0)
    with path.open("wb", buffering=0) as file:
        file.write(os.urandom(page_count * _PAGE_BYTES))
        for number in range(count):
            if number % _PAGES_IN_SYNC == 0:
                os.fsync(file)
            os.pwrite(file.fileno(), os.urandom(_PAGE_BYTES), places.randrange(page_count) * _PAGE_BYTES)


def _link(path: Path, directory: Path, count: int) -> None:
    directory.mkdir()
    for number in range(count):
        os.link(path, directory / str(number))


def one_file(lab: Lab, count: int) -> Iterator[Row]:
    top = lab.node.mountpoint / "files"
    lab.sh("touch files/log")
    yield Row("appends", f"for i in $(seq {count}); do printf '%099d\\n' $i >> files/log; done")
    yield Row("appends with fsync", partial(_append_with_fsync, top / "wal", count))
    yield Row("random overwrites", partial(_overwrite_pages, top / "db", count), is_needed=True)
    yield Row("uncached read of that file", "dd if=files/db iflag=nocache count=0; cat files/db")
    yield Row("cp of that file", "cp files/db files/copy")
    yield Row("rm of that file", "rm files/db; aspen sync")
    yield Row("hard links", partial(_link, top / "log", top / "links", count // 2), is_needed=True)
    yield Row("rm -r of the links", "rm -r files/links")
