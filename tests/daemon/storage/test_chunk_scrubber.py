"""The monthly scrub of chunks, on real files and in virtual time."""

import os
from types import SimpleNamespace

import pytest
import trio

from aspenfs.chunks.local.store import ChunkStore
from aspenfs.daemon.storage import chunk_scrubber
from aspenfs.host.disk import RealDisk
from tests.support.cluster.chunk_cluster import chunk, run

SIZE = 1000


@pytest.fixture
def scrub(tmp_path, monkeypatch):
    """Runs a new scrubber over four segments, each of which takes 10 s. Returns the damage that it knows."""

    async def in_the_loop(function, *arguments):  # virtual time would not wait for a thread
        return function(*arguments)

    monkeypatch.setattr(trio.to_thread, "run_sync", in_the_loop)
    monkeypatch.setattr(chunk_scrubber, "BYTES_PER_S", SIZE / 10)
    filled = ChunkStore.open(RealDisk(tmp_path), segment_bytes=SIZE)
    for number in range(4):
        filled.put(chunk(number, SIZE))
    filled.close()

    def on(day, seconds=100):
        store = ChunkStore.open(RealDisk(tmp_path))
        clock = SimpleNamespace(time_ns=lambda: day * 86_400 * 10**9)

        async def main():
            with trio.move_on_after(seconds):
                await chunk_scrubber.ChunkScrubber(store, tmp_path, clock).run()

        run(main)
        store.close()
        return store.stats().damaged

    return on


def rot(directory, segment):
    with open(directory / f"blobs/{segment:08x}.segment", "r+b") as file:
        os.pwrite(file.fileno(), b"\xff", 500)


def test_a_pass_is_slow_resumes_and_recurs_after_a_month(scrub, tmp_path):
    rot(tmp_path, 4)
    assert scrub(day=0) == 0
    assert scrub(day=1, seconds=25) == 0
    rot(tmp_path, 1)
    assert scrub(day=1, seconds=25) == 1
    assert scrub(day=30) == 1  # the alarm outlasts a restart
    assert scrub(day=31) == 2
    assert not (tmp_path / "blobs/quarantine").exists()


def test_neither_a_damaged_file_nor_a_clock_that_was_ahead_stops_it(scrub, tmp_path):
    (tmp_path / chunk_scrubber.FILE).write_text("[")
    rot(tmp_path, 2)
    assert scrub(day=9000) == 0
    assert scrub(day=1) == 1
