"""Requests as the kernel sends them: read, answered and changed beside pyfuse3, on real mounts."""

import errno
import os
import subprocess
import sys
from pathlib import Path

import pytest

from aspenfs.fuse import mounts
from tests.support.fuse.toydaemon import ROOT, ToyDaemon
from tests.support.waiting import DEADLINE_S

pytestmark = pytest.mark.mount

SIZES = (1, 4095, 4096, 8 << 10, 128 << 10, 1 << 20)


@pytest.fixture
def small_writes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As where the daemon may make pipes of more than 1 MiB: libfuse could then read by splice(2)."""
    library = tmp_path / "small_writes.so"
    source = ROOT / "tests/fuse/small_writes.c"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source], check=True)
    monkeypatch.setenv("LD_PRELOAD", str(library))


def written(toy: ToyDaemon) -> list[list[int]]:
    """Size and O_DSYNC of each WRITE, as the daemon saw them, of one write(2) of each size in SIZES."""
    toy.run_in_mount(
        "import fcntl\n"
        "fd = os.open(m + '/file', os.O_CREAT | os.O_WRONLY | os.O_DIRECT)\n"
        "fcntl.fcntl(fd, fcntl.F_SETFL, 0)\n"
        f"for size in {SIZES}: assert os.pwrite(fd, b'x' * size, 0) == size\n"
        "os.close(fd)\n"
        "fd = os.open(m + '/file', os.O_WRONLY | os.O_DSYNC)\n"
        f"for size in {SIZES}: assert os.pwrite(fd, b'x' * size, 0) == size\n"
    )
    found: list[list[int]] = toy.ask("writes")["writes"]
    return found


def check_written(toy: ToyDaemon) -> None:
    found = written(toy)
    for synced in (0, os.O_DSYNC):
        assert sum(size for size, flag in found if flag == synced) == sum(SIZES), found


def test_the_flags_of_a_write_are_seen_whatever_its_size(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("LD_PRELOAD", raising=False)  # the whole suite may run with `small_writes.c`
    with ToyDaemon(tmp_path / "mount", "--idle") as toy:
        check_written(toy)
        assert max(size for size, _ in toy.ask("writes")["writes"]) > 512 << 10


def test_the_flags_of_a_write_are_seen_where_libfuse_could_splice(tmp_path: Path, small_writes: None) -> None:
    with ToyDaemon(tmp_path / "mount", "--idle") as toy:
        check_written(toy)
        assert max(size for size, _ in toy.ask("writes")["writes"]) <= 512 << 10, "not imitated"


FALLOCATE = """
import ctypes, signal, threading
libc = ctypes.CDLL(None, use_errno=True)
libc.fallocate.argtypes = ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64
fd = os.open(m + '/file', os.O_CREAT | os.O_RDWR)
def fallocate(ms, outcome, fd=fd):
    return 0 if libc.fallocate(fd, 0, ms, outcome) == 0 else ctypes.get_errno()
"""


@pytest.mark.parametrize("options", [(), ("--stock",)])
def test_a_request_that_pyfuse3_does_not_carry_is_answered(tmp_path: Path, options: tuple[str, ...]) -> None:
    with ToyDaemon(tmp_path / "mount", "--idle", *options) as toy:
        answers = toy.run_in_mount(
            FALLOCATE + "print(fallocate(0, 1), fallocate(20, 1), fallocate(0, 3), fallocate(0, 4))\n"
            # The kernel sends one fallocate(2) of a file at a time.
            "files = [os.open(f'{m}/f{n}', os.O_CREAT | os.O_RDWR) for n in range(8)]\n"
            "from concurrent.futures import ThreadPoolExecutor\n"
            # Each of them ends when all eight are under way.
            "print(*ThreadPoolExecutor(8).map(lambda file: fallocate(8, 5, file), files))"
        )
        first, together = answers.splitlines()
        assert [int(answer) for answer in first.split()] == [0, 0, errno.EDQUOT, errno.EIO]
        assert together.split() == ["0"] * 8


def test_a_signal_ends_a_request_unless_its_outcome_is_decided(tmp_path: Path) -> None:
    with ToyDaemon(tmp_path / "mount", "--idle") as toy:
        answers = toy.run_in_mount(
            FALLOCATE + "signal.signal(signal.SIGALRM, lambda *_: None)\n"
            "signal.setitimer(signal.ITIMER_REAL, 0.1, 0.1)\n"
            "print(fallocate(60_000, 1))\n"
            "signal.setitimer(signal.ITIMER_REAL, 0.1)\n"
            "print(fallocate(500, 2))"
        )
        assert [int(answer) for answer in answers.split()] == [errno.EINTR, 0]
        # The caller dies, and the daemon goes on.
        with toy.client(FALLOCATE + "print('ready', flush=True); fallocate(10**9, 1)") as child:
            assert child.stdout is not None
            assert child.stdout.readline() == "ready\n"
            child.kill()
            child.wait(DEADLINE_S)
        assert toy.run_in_mount(FALLOCATE + "print(fallocate(0, 1))") == "0"


def test_lookups_in_one_directory_are_sent_beside_each_other(tmp_path: Path) -> None:
    """Each of them ends when all four are under way."""
    with ToyDaemon(tmp_path / "mount", "--idle") as toy:
        toy.run_in_mount(
            "import threading\n"
            "looks = [threading.Thread(target=os.path.exists, args=(f'{m}/meet-4-{n}',)) for n in range(4)]\n"
            "for look in looks: look.start()\n"
            "for look in looks: look.join()",
        )


def test_writes_past_the_pages_are_done_when_they_return(tmp_path: Path) -> None:
    """Also those that a program submits to be done later: behind those the kernel would keep old pages."""
    with ToyDaemon(tmp_path / "mount", "--idle") as toy:
        took_s = toy.run_in_mount(
            "from caio import linux_aio\n"
            "fd = os.open(m + '/file', os.O_CREAT | os.O_RDWR | os.O_DIRECT)\n"
            "os.write(fd, b'x' * 4096)\n"  # what makes a file longer is never put off
            "context = linux_aio.Context()\n"
            "began = time.monotonic()\n"
            "context.submit(linux_aio.Operation.write(b'slow' * 1024, fd, 0))\n"
            "print(time.monotonic() - began)"
        )
        assert float(took_s) > 0.4


def test_the_kernel_sends_no_flush_for_readers(tmp_path: Path) -> None:
    with ToyDaemon(tmp_path / "mount") as toy:
        toy.run_in_mount(
            "for name in ('file', 'direct'):\n    with open(f'{m}/{name}', 'w') as file: file.write('data')"
        )
        asked = toy.ask("cpu")["flushes"]
        assert asked == 2
        toy.run_in_mount("for name in ('file', 'direct') * 20: assert open(f'{m}/{name}').read() == 'data'")
        assert toy.ask("cpu")["flushes"] == asked
        toy.run_in_mount("for mode in ('r+', 'a', 'w'): open(f'{m}/file', mode).close()")
        assert toy.ask("cpu")["flushes"] == asked + 3


def test_a_descriptor_that_is_readable_no_more_ends_nothing(tmp_path: Path) -> None:
    """pyfuse3 reads although nothing is there, as when a fatal signal withdraws the request after poll(2)."""
    code = f"""
import aspenfs.fuse, os, pyfuse3, trio
class Low:
    def __getattr__(self, name): return getattr(trio.lowlevel, name)
    async def wait_readable(self, fd): os.set_blocking(fd, False); await trio.sleep(0.002)
class Trio:
    lowlevel = Low()
    def __getattr__(self, name): return getattr(trio, name)
vars(pyfuse3)["trio"] = Trio()
pyfuse3.init(pyfuse3.Operations(), {str(tmp_path)!r}, {{"fsname=toy"}})
async def main():
    async with trio.open_nursery() as nursery:
        nursery.start_soon(pyfuse3.main)
        await trio.sleep(0.3)
        pyfuse3.terminate()
        print("served", flush=True)
        nursery.cancel_scope.cancel()
try: trio.run(main)
finally: pyfuse3.close(unmount=True)
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, cwd=ROOT, timeout=30)
    assert (done.returncode, done.stdout) == (0, "served\n"), done.stderr


def test_a_mount_that_was_made_past_the_tap_is_refused(tmp_path: Path) -> None:
    code = f"""
import pyfuse3, aspenfs.fuse
from aspenfs.fuse import tap
pyfuse3.init(pyfuse3.Operations(), {str(tmp_path)!r}, {{"fsname=toy"}})
try: tap.check()
finally: pyfuse3.close(unmount=True)
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, cwd=ROOT, timeout=30)
    assert done.returncode == 1
    assert "pyfuse3 was loaded before aspenfs.fuse" in done.stderr
    assert mounts.find_mount(str(tmp_path)) is None


def test_a_change_of_a_reply_is_refused_when_the_table_is_full() -> None:
    code = "from aspenfs.fuse import tap\nfor unique in range(1, 100): tap.patch(unique, 0, 1); print(unique)"
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, cwd=ROOT, timeout=DEADLINE_S
    )
    assert done.stdout.split()[-1] == "8"
    assert "TapError: too many patched replies were never sent" in done.stderr
