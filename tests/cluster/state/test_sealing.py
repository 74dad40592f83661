"""Checksums in the state database: what is found, and how states without them get theirs."""

import os
import random
import signal
import subprocess
import sys
import textwrap
from contextlib import closing
from pathlib import Path
from queue import SimpleQueue
from unittest.mock import Mock

import pytest

from aspenfs.cluster.state import format as stateformat
from aspenfs.cluster.state.applier import Applier
from aspenfs.cluster.state.checksums import Checksums, sealed
from aspenfs.cluster.state.database import StateDb
from aspenfs.cluster.state.longkeys import KEY_PART_BYTES
from aspenfs.errors import Corrupt
from aspenfs.limits import CHECKSUM_BACKFILL_ROWS
from aspenfs.state_machine.types import NO_ATTRIBUTES, Record
from tests.support.cluster.old_state import unseal
from tests.support.waiting import DEADLINE_S

Items = dict[bytes, Record]


def record(value: bytes, revision: int = 1) -> Record:
    return Record(value, revision, revision, 1, 0, 0, NO_ATTRIBUTES)


def old(directory: Path, count: int) -> Items:
    """A state of release 0.1.0 with `count` rows, long keys among them."""
    items = {b"f/i%07d" % number: record(b"%d" % number) for number in range(count - 3)}
    items |= {
        b"k/" + b"x" * size: record(b"long")
        for size in (KEY_PART_BYTES, KEY_PART_BYTES + 1, 3 * KEY_PART_BYTES)
    }
    state = StateDb(directory)
    state.apply(sorted(items.items()), 7, {"term": b"\0\0\0\0\0\0\0\2"})
    state.close()
    unseal(directory)
    return items


def stored_format(state: StateDb) -> bytes | None:
    with state._env.begin() as txn:
        return txn.get(stateformat.KEY, db=state._databases.meta)


@pytest.mark.parametrize("at", [0, 1, 5, 9, -5, -4, -1])
def test_a_changed_byte_is_found(at: int) -> None:
    stored = bytearray(sealed(b"k/a", b"some value"))
    assert Checksums("state", True, True).opened(b"k/a", bytes(stored)) == b"some value"
    stored[at] ^= 0x10
    for complete in (True, False):
        with pytest.raises(Corrupt) as caught:
            Checksums("state", True, complete).opened(b"k/a", bytes(stored))
        assert caught.value.key == b"k/a"


def test_a_value_under_another_key_is_found() -> None:
    with pytest.raises(Corrupt):
        Checksums("state", True, False).opened(b"k/b", sealed(b"k/a", b"value"))


def test_an_old_value_is_read_until_all_have_a_seal() -> None:
    assert Checksums("state", True, False).opened(b"k/a", b"\1old") == b"\1old"
    with pytest.raises(Corrupt):
        Checksums("state", True, True).opened(b"k/a", b"\1old")


def test_old_values_are_read_changed_and_sealed(tmp_path: Path) -> None:
    items = old(tmp_path, 3 * CHECKSUM_BACKFILL_ROWS)
    state = StateDb(tmp_path)
    assert dict(state.items(b"", b"")) == items
    assert (state.applied_index, state.meta("term")) == (7, b"\0\0\0\0\0\0\0\2")
    assert state.verify().unsealed > len(items)
    changed = {b"f/i0000001": record(b"new", 8), b"k/" + b"x" * (KEY_PART_BYTES + 2): record(b"new", 8)}
    state.apply([*changed.items(), (b"f/i0000002", None)], 8)
    state.refresh()
    assert (stored_format(state), state.seals) == (b"\x01", False), "release 0.1.0 can open it"
    items = items | changed
    del items[b"f/i0000002"]
    steps = 0
    while not state.sealed:
        state.seal_some()
        steps += 1
        assert dict(state.items(b"", b"")) == items, "readers have not moved on yet"
        state.refresh()
        assert dict(state.items(b"", b"")) == items
    assert steps > 2
    assert stored_format(state) == b"\xc1"
    assert (state.applied_index, state.sync()) == (8, 8)
    seen = state.verify()
    assert (seen.keys, seen.unsealed, seen.damaged) == (len(items), 0, ())
    state.close()


def test_what_does_not_decode_is_damaged_and_gets_no_seal(tmp_path: Path) -> None:
    old(tmp_path, 9)
    state = StateDb(tmp_path)
    with state._env.begin(write=True, db=state._root) as txn:
        txn.put(b"f/i0000001", b"\7" + (txn.get(b"f/i0000001") or b"")[1:])
    assert state.verify().damaged == (b"f/i0000001",)
    while not state.sealed:
        state.seal_some()
    state.refresh()
    with pytest.raises(Corrupt):
        state.get(b"f/i0000001")
    state.close()


SEALER = """
    import sys
    from aspenfs.cluster.state.database import StateDb
    state = StateDb(sys.argv[1])
    print("open", flush=True)
    while not state.sealed:
        sys.stdin.readline()
        state.seal_some()
        print("step", flush=True)
    state.close()
"""


def test_sealing_goes_on_after_a_kill_at_any_moment(tmp_path: Path) -> None:
    items = old(tmp_path, 16 * CHECKSUM_BACKFILL_ROWS)
    draw, kills = random.Random(3), 0
    while True:
        with subprocess.Popen(
            [sys.executable, "-c", textwrap.dedent(SEALER), str(tmp_path)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        ) as sealer:
            assert sealer.stdout is not None
            assert sealer.stdin is not None
            steps = 1 + draw.randrange(5)
            os.write(sealer.stdin.fileno(), b"\n" * steps)  # it gets no further, however late the kill comes
            for _ in range(steps):
                sealer.stdout.readline()
            os.kill(sealer.pid, signal.SIGKILL)
        state = StateDb(tmp_path)
        assert dict(state.items(b"", b"")) == items
        seen, done = state.verify(), state.sealed
        state.close()
        assert seen.damaged == ()
        if done:
            break
        kills += 1
    assert kills > 2
    assert seen.unsealed == 0


FAILING_SYNC = """
    #define _GNU_SOURCE
    #include <dlfcn.h>
    #include <errno.h>
    #include <stdlib.h>
    int fdatasync(int file) {
        int (*real)(int) = dlsym(RTLD_NEXT, "fdatasync");
        char *code = getenv("SYNC_FAILS_WITH");
        if (code && *code) { errno = atoi(code); return -1; }
        return real(file);
    }
"""

FULL_VOLUME = """
    import errno, os, sys
    from aspenfs.errors import NoSpace
    from aspenfs.cluster.state.database import StateDb
    def fail(code):  # where the library above looks, which knows nothing of os.environ
        os.putenv("SYNC_FAILS_WITH", code)
    state = StateDb(sys.argv[1])
    state.apply([], 1)
    for index, code in ((2, errno.ENOSPC), (3, errno.EDQUOT)):
        fail(str(code))
        try:
            state.apply([], index)
        except NoSpace:
            fail("")
        else:
            sys.exit("the sync did not fail")
        state.apply([], index)
        print(state.durable_index)
"""


def test_after_a_sync_without_space_the_next_success_is_synced_in_full(tmp_path: Path) -> None:
    """A thin volume says ENOSPC to fdatasync; what the kernel had to write before may be lost then."""
    source, library = tmp_path / "failing.c", tmp_path / "failing.so"
    source.write_text(textwrap.dedent(FAILING_SYNC))
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)
    done = subprocess.run(
        [sys.executable, "-c", textwrap.dedent(FULL_VOLUME), tmp_path / "state"],
        env={**os.environ, "LD_PRELOAD": str(library)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.stdout.split(), done.stderr) == (["2", "3"], "")


def test_sealing_on_a_full_disk_changes_nothing_and_stops_nothing(tmp_path: Path) -> None:
    items, free_bytes = old(tmp_path, 10), Mock(return_value=0)
    with closing(StateDb(tmp_path, free_bytes=free_bytes)) as state:
        reports = SimpleQueue[object]()
        applier = Applier(state, reports.put, reports.put, reports.put)
        applier.request_sealing()
        applier.request_sync()
        applier.start(Mock(run_sync_soon=lambda report, value: report(value)))
        assert reports.get(timeout=DEADLINE_S) == []
        applier.stop()
        free_bytes.return_value = 1 << 40
        state.apply([], 8)  # must not record that all values have seals
        state.refresh()
        assert (state.sealed, dict(state.items(b"", b""))) == (False, items)
        state.seal_some()
        state.refresh()
        assert (state.sealed, dict(state.items(b"", b""))) == (True, items)
