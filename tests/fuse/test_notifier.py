"""The notifier: what it tells and in which order, that it never blocks its caller, and real kernel caches."""

import errno
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from aspenfs.fuse import expiry
from aspenfs.fuse.notifier import Notifier
from tests.support.fuse.toydaemon import ToyDaemon
from tests.support.waiting import DEADLINE_S, wait_for


class Kernel:
    """Takes invalidations like the kernel does; `gate` closed, it keeps the caller waiting."""

    def __init__(self) -> None:
        self.told: list[tuple[object, ...]] = []
        self.gate = threading.Event()
        self.gate.set()
        self.entered = threading.Semaphore(0)
        self.failure: Exception | None = None

    def invalidate_inode(self, inode: int, attr_only: bool) -> None:
        self._take((inode, "attributes" if attr_only else "all"))

    def invalidate_entry(self, inode_p: int, name: bytes) -> None:
        self._take((inode_p, name))

    @contextmanager
    def expiring(self) -> Iterator[Callable[[int, bytes], None]]:
        yield lambda inode_p, name: self._take((inode_p, name, "expired"))

    def _take(self, what: tuple[object, ...]) -> None:
        self.entered.release()
        self.gate.wait()
        self.told.append(what)
        if self.failure is not None:
            raise self.failure

    def notifier(
        self,
        known: Callable[[], list[int]] = list,
        pending_max: int = 1000,
        *,
        workers: int = 1,
        is_known: Callable[[int], bool] = lambda inode: False,
    ) -> Notifier:
        notifier = Notifier(
            pending_max=pending_max,
            workers=workers,
            expiring=self.expiring,
            invalidate_inode=self.invalidate_inode,
            invalidate_entry=self.invalidate_entry,
        )
        notifier.track(known, is_known)
        notifier.start()
        return notifier

    def hold(self, notifier: Notifier) -> None:
        """From here on the notifier's thread is inside a call for inode 0."""
        self.gate.clear()
        notifier.invalidate_inode(0, data=False)
        assert self.entered.acquire(timeout=DEADLINE_S)


@pytest.fixture
def kernel() -> Kernel:
    return Kernel()


def test_what_is_noted_twice_is_told_once_and_data_wins(kernel: Kernel) -> None:
    notifier = kernel.notifier()
    kernel.hold(notifier)
    for data in (False, True, False):
        notifier.invalidate_inode(7, data)
        notifier.invalidate_inode(8, data=False)
        notifier.invalidate_entry(1, b"name")
    kernel.gate.set()
    assert notifier.stop(DEADLINE_S)
    assert kernel.told == [(0, "attributes"), (1, b"name"), (7, "all"), (8, "attributes")]


def test_a_change_noted_during_its_own_invalidation_is_told_again(kernel: Kernel) -> None:
    notifier = kernel.notifier()
    kernel.hold(notifier)
    notifier.invalidate_inode(0, data=False)
    kernel.gate.set()
    assert notifier.stop(DEADLINE_S)
    assert kernel.told == [(0, "attributes"), (0, "attributes")]


def test_names_are_told_before_inodes(kernel: Kernel) -> None:
    notifier = kernel.notifier()
    kernel.hold(notifier)
    notifier.invalidate_inode(7, data=True)
    notifier.invalidate_entry(1, b"late")
    kernel.gate.set()
    assert notifier.stop(DEADLINE_S)
    assert kernel.told[1:] == [(1, b"late"), (7, "all")]


def test_overflow_tells_every_known_inode_instead(kernel: Kernel) -> None:
    notifier = kernel.notifier(lambda: [3, 4], pending_max=10)
    kernel.hold(notifier)
    for inode in range(100, 111):
        notifier.invalidate_inode(inode, data=False)
    statistics = notifier.statistics()
    assert (statistics.pending, statistics.overflows) == (0, 1)
    kernel.gate.set()
    assert notifier.stop(DEADLINE_S)
    assert kernel.told == [(0, "attributes"), (3, "all"), (4, "all")]


def test_names_outlast_an_overflow_of_inodes_and_those_beyond_the_bound_are_left_to_their_timeout(
    kernel: Kernel,
) -> None:
    notifier = kernel.notifier(lambda: [3], pending_max=4)
    kernel.hold(notifier)
    notifier.expire_entry(1, b"a")
    notifier.expire_entry(1, b"b")
    assert not notifier.has_room_for_names
    for inode in range(100, 105):
        notifier.invalidate_inode(inode, data=False)
    for name in (b"c", b"d", b"e", b"f"):
        notifier.invalidate_entry(1, name)
    kernel.gate.set()
    assert notifier.stop(DEADLINE_S)
    assert kernel.told[1:] == [(3, "all"), (1, b"c"), (1, b"d"), (1, b"a", "expired"), (1, b"b", "expired")]


def test_a_name_that_is_doubted_and_has_changed_is_invalidated(kernel: Kernel) -> None:
    notifier = kernel.notifier()
    kernel.hold(notifier)
    for note in (notifier.expire_entry, notifier.invalidate_entry, notifier.expire_entry):
        note(1, b"name")
    kernel.gate.set()
    assert notifier.stop(DEADLINE_S)
    assert kernel.told[1:] == [(1, b"name")]


def test_pending_stays_bounded_however_much_is_noted(kernel: Kernel) -> None:
    notifier = kernel.notifier(pending_max=50)
    kernel.hold(notifier)
    for inode in range(10_000):
        notifier.invalidate_inode(inode, data=True)
        notifier.invalidate_entry(inode, b"n")
        assert notifier.statistics().pending <= 2 * 50  # inodes and names
    kernel.gate.set()
    assert notifier.stop(DEADLINE_S)


def test_callers_never_wait_for_the_kernel_and_busy_time_shows_it(kernel: Kernel) -> None:
    notifier = kernel.notifier()
    kernel.hold(notifier)
    for inode in range(1000):
        notifier.invalidate_inode(inode, data=True)
    assert not kernel.told
    first = notifier.statistics().busy_s
    assert notifier.statistics().busy_s > first > 0.0
    kernel.gate.set()
    assert notifier.stop(DEADLINE_S)
    assert notifier.statistics().busy_s == 0.0


def test_stop_returns_false_in_time_while_the_kernel_blocks_and_true_afterwards(kernel: Kernel) -> None:
    notifier = kernel.notifier()
    kernel.hold(notifier)
    assert not notifier.stop(timeout_s=0.1)
    notifier.invalidate_inode(5, data=True)  # dropped
    kernel.gate.set()
    assert notifier.stop(DEADLINE_S)
    assert kernel.told == [(0, "attributes")]


def test_stop_tells_what_is_pending_first(kernel: Kernel) -> None:
    notifier = kernel.notifier()
    for inode in range(1, 201):
        notifier.invalidate_inode(inode, data=False)
    assert notifier.stop(DEADLINE_S)
    assert len(kernel.told) == 200


def test_stop_without_start_and_twice_is_harmless(kernel: Kernel) -> None:
    assert Notifier().stop()
    notifier = kernel.notifier()
    assert notifier.stop(DEADLINE_S)
    assert notifier.stop(DEADLINE_S)


def test_unknown_inodes_are_counted_and_silent(kernel: Kernel, caplog: pytest.LogCaptureFixture) -> None:
    kernel.failure = FileNotFoundError(errno.ENOENT, "not known")
    notifier = kernel.notifier()
    notifier.invalidate_inode(1, data=False)
    notifier.invalidate_entry(1, b"n")
    assert notifier.stop(DEADLINE_S)
    statistics = notifier.statistics()
    assert (statistics.calls, statistics.unknown) == (2, 2)
    assert caplog.records == []


def test_an_invalidation_before_init_is_silent(kernel: Kernel, caplog: pytest.LogCaptureFixture) -> None:
    kernel.failure = OSError(errno.ENOSYS, "libfuse knows no protocol version yet")
    notifier = kernel.notifier()
    notifier.invalidate_inode(1, data=False)
    assert notifier.stop(DEADLINE_S)
    assert (len(kernel.told), caplog.records) == (1, [])


def test_other_errors_are_logged_once_and_the_thread_lives_on(
    kernel: Kernel, caplog: pytest.LogCaptureFixture
) -> None:
    kernel.failure = OSError(errno.EIO, "odd")
    notifier = kernel.notifier()
    for inode in range(1, 6):
        notifier.invalidate_inode(inode, data=False)
    assert notifier.stop(DEADLINE_S)
    assert len(kernel.told) == 5
    assert [record.levelname for record in caplog.records] == ["WARNING"]


def test_an_exception_of_the_callback_does_not_end_the_thread(
    kernel: Kernel, caplog: pytest.LogCaptureFixture
) -> None:
    def known() -> list[int]:
        raise RuntimeError("dictionary changed size during iteration")

    notifier = kernel.notifier(known, pending_max=1)
    kernel.hold(notifier)
    notifier.invalidate_inode(1, data=False)
    notifier.invalidate_inode(2, data=False)
    kernel.gate.set()
    assert wait_for(lambda: "invalidations lost" in caplog.text)
    notifier.invalidate_inode(3, data=False)
    assert notifier.stop(DEADLINE_S)
    assert kernel.told[-1] == (3, "attributes")


# --- several threads ---


class Held(Kernel):
    """Takes each call for one of the `slow` inodes or directories only when it gets a token."""

    def __init__(self, *slow: int) -> None:
        super().__init__()
        self.slow = set(slow)
        self.tokens = threading.Semaphore(0)

    def _take(self, what: tuple[object, ...]) -> None:
        self.entered.release()
        if what[0] in self.slow:
            self.tokens.acquire()
        self.told.append(what)

    def go_on(self, calls: int = 1000) -> None:
        for _ in range(calls):
            self.tokens.release()


def test_a_directory_that_is_held_up_holds_up_no_other_and_no_inode() -> None:
    kernel = Held(1, 2)
    notifier = kernel.notifier(workers=4)
    for directory in (1, 2, 3):
        for name in range(200):
            notifier.invalidate_entry(directory, b"%d" % name)
    notifier.invalidate_inode(7, data=True)
    assert wait_for(lambda: (7, "all") in kernel.told)
    assert wait_for(lambda: len(kernel.told) == 201)
    assert {what[0] for what in kernel.told} == {3, 7}
    kernel.go_on()
    assert notifier.stop(DEADLINE_S)
    assert len(kernel.told) == 601


def test_names_that_are_all_held_up_hold_up_no_inode() -> None:
    kernel = Held(*range(1, 9))
    notifier = kernel.notifier(workers=4)
    for directory in kernel.slow:
        notifier.invalidate_entry(directory, b"name")
    notifier.invalidate_inode(70, data=True)
    assert wait_for(lambda: kernel.told == [(70, "all")])
    kernel.go_on()
    assert notifier.stop(DEADLINE_S)
    assert len(kernel.told) == 9


def test_one_inode_is_told_of_by_one_thread_at_a_time_and_again_if_it_changed() -> None:
    kernel = Held(5)
    notifier = kernel.notifier(workers=4)
    notifier.invalidate_inode(5, data=True)
    assert kernel.entered.acquire(timeout=DEADLINE_S)
    for _ in range(3):
        notifier.invalidate_inode(5, data=True)
    notifier.invalidate_inode(6, data=False)
    assert wait_for(lambda: (6, "attributes") in kernel.told)
    assert not kernel.entered.acquire(timeout=0.05) or not kernel.entered.acquire(timeout=0.05)
    kernel.go_on()
    assert notifier.stop(DEADLINE_S)
    assert kernel.told.count((5, "all")) == 2


def test_pages_count_as_old_until_the_kernel_has_dropped_them() -> None:
    kernel = Held(5)
    notifier = kernel.notifier(workers=2)
    assert not notifier.holds_old_pages(5)
    notifier.invalidate_inode(5, data=False)
    assert not notifier.holds_old_pages(5)
    assert notifier.is_pending(5)
    notifier.invalidate_inode(5, data=True)
    assert notifier.holds_old_pages(5)
    notifier.invalidate_inode(5, data=True)
    assert kernel.entered.acquire(timeout=DEADLINE_S)
    notifier.invalidate_inode(5, data=True)  # while the kernel is told of it
    assert not notifier.holds_old_pages(6)
    kernel.go_on(1)
    assert kernel.entered.acquire(timeout=DEADLINE_S)
    assert notifier.holds_old_pages(5)
    kernel.go_on()
    assert wait_for(lambda: not notifier.holds_old_pages(5) and not notifier.is_pending(5))
    assert notifier.stop(DEADLINE_S)


def test_until_everything_is_told_all_pages_count_as_old() -> None:
    kernel = Held(3, 5)
    notifier = kernel.notifier(lambda: [4, 5])
    notifier.invalidate_inode(3, data=True)
    assert kernel.entered.acquire(timeout=DEADLINE_S)
    notifier.invalidate_inode(9, data=True)  # which nobody comes to before everything
    notifier.invalidate_all()
    kernel.go_on(1)
    assert wait_for(lambda: (4, "all") in kernel.told)
    assert notifier.is_pending(1)
    assert notifier.holds_old_pages(1)
    kernel.go_on()
    assert wait_for(lambda: not notifier.is_pending(1) and not notifier.holds_old_pages(1))
    assert not notifier.is_pending(9)
    assert notifier.stop(DEADLINE_S)
    assert kernel.told == [(3, "all"), (4, "all"), (5, "all")]


def test_what_the_kernel_should_know_and_does_not_is_told_once_more(kernel: Kernel) -> None:
    """A LOOKUP that was answered before the change may be on its way."""
    kernel.failure = FileNotFoundError(errno.ENOENT, "not known")
    notifier = kernel.notifier(is_known={7}.__contains__)
    kernel.gate.clear()
    notifier.invalidate_inode(7, data=True)
    notifier.invalidate_inode(8, data=False)
    kernel.gate.set()
    assert wait_for(lambda: len(kernel.told) == 3)
    assert kernel.told == [(7, "all"), (8, "attributes"), (7, "attributes")]
    assert notifier.stop(DEADLINE_S)
    assert len(kernel.told) == 3


def test_attributes_are_dropped_at_once_in_the_callers_thread(kernel: Kernel) -> None:
    kernel.failure = FileNotFoundError(errno.ENOENT, "not known")
    notifier = kernel.notifier()
    notifier.drop_attributes(3)
    assert kernel.told == [(3, "attributes")]
    assert notifier.statistics()[1:3] == (1, 1)
    assert notifier.stop(DEADLINE_S)


# --- the real kernel; entries and attributes are cached for a minute ---


@pytest.fixture
def mountpoint(tmp_path: Path) -> Path:
    return tmp_path / "mount"


def _told(toy: ToyDaemon, count: int) -> None:
    def done() -> bool:
        statistics = toy.ask("notifier")
        return bool(statistics["calls"] >= count and statistics["finished"])

    assert wait_for(done)


@pytest.mark.mount
def test_attribute_invalidation_brings_a_new_size_to_stat(mountpoint: Path) -> None:
    with ToyDaemon(mountpoint, "--timeout", "60") as toy:
        toy.ask("grow f 10")
        size = "print(os.stat(m + '/f').st_size)"
        assert toy.run_in_mount(size) == "10"
        toy.ask("grow f 25")
        assert toy.run_in_mount(size) == "10"  # cached: else this test shows nothing
        toy.ask("touch f attributes")
        _told(toy, 1)
        assert toy.run_in_mount(size) == "25"


@pytest.mark.mount
def test_data_invalidation_brings_new_content_to_an_open_file(mountpoint: Path) -> None:
    with ToyDaemon(mountpoint, "--timeout", "60") as toy:
        toy.ask("grow f 8192")
        reader = """
f = open(m + '/f', 'rb', buffering=0)
for _ in range(3):
    f.seek(0)
    print(len(f.read(10000)), flush=True)
    sys.stdin.readline()
"""
        with toy.client(reader, stdin=True) as client:
            assert client.stdout is not None
            assert client.stdin is not None
            sizes = []
            for kind in ("grow f 100", "touch f data", None):
                sizes.append(int(client.stdout.readline()))
                if kind is not None:
                    toy.ask(kind)
                if kind == "touch f data":
                    _told(toy, 1)
                client.stdin.write("\n")
                client.stdin.flush()
        assert sizes == [8192, 8192, 100]


@pytest.mark.mount
def test_entry_invalidation_makes_a_removed_name_vanish(mountpoint: Path) -> None:
    with ToyDaemon(mountpoint, "--timeout", "60") as toy:
        toy.ask("grow f 10")
        exists = "print(os.path.exists(m + '/f'))"
        assert toy.run_in_mount(exists) == "True"
        toy.ask("drop f")
        assert toy.run_in_mount(exists) == "True"
        toy.ask("entry f")
        _told(toy, 1)
        assert toy.run_in_mount(exists) == "False"


MOUNTED_OVER = """
import subprocess
if os.environ.get('INSIDE') is None:  # the mount is made in a mount namespace of this process
    os.execvpe('unshare', ['unshare', '--mount', *sys.orig_argv], {**os.environ, 'INSIDE': ''})
subprocess.run(['mount', '--bind', '/proc/version', m + '/f'], check=True)
while True:
    print(open(m + '/f').read(5), flush=True)
    if not sys.stdin.readline():
        break
"""


@pytest.mark.mount
@pytest.mark.skipif(not expiry.is_supported(), reason="this kernel takes the flag for padding")
def test_what_is_mounted_on_a_name_stays_until_the_name_means_another_inode(mountpoint: Path) -> None:
    """The kernel's own rules, which `expiry.py` and docs/dev/design/coherence.md rely on."""
    with ToyDaemon(mountpoint, "--timeout", "60") as toy:
        toy.ask("grow f 10")
        with toy.client(MOUNTED_OVER, stdin=True) as client:
            assert client.stdout is not None
            assert client.stdin is not None
            shown = [client.stdout.readline().strip()]
            calls = 0
            for command in ("everything", "doubt f", "drop f", "grow f 10", "doubt f"):
                toy.ask(command)
                if not command.startswith(("drop", "grow")):
                    calls += 1
                    _told(toy, calls)
                client.stdin.write("\n")
                client.stdin.flush()
                shown.append(client.stdout.readline().strip())
        # Another file of that name does not show before the kernel looks the name up.
        assert shown == ["Linux"] * 5 + ["yyyyy"]


@pytest.mark.mount
def test_an_invalidation_that_the_kernel_holds_up_stops_neither_loop_nor_shutdown(mountpoint: Path) -> None:
    """While a LOOKUP of the name is in flight the kernel keeps the notifier's thread."""
    with ToyDaemon(mountpoint, "--timeout", "60") as toy:
        with toy.client("os.path.exists(m + '/hold')") as client:
            assert wait_for(lambda: toy.ask("cpu")["held"] == 1)
            toy.ask("entry hold")
            assert wait_for(lambda: toy.ask("notifier")["busy_s"] > 0.1)
            toy.run_in_mount("os.stat(m)")  # the loop still serves
            assert not toy.ask("stop-notifier")["stopped"]
            toy.ask("release")
            client.communicate(timeout=DEADLINE_S)
        assert wait_for(lambda: bool(toy.ask("stop-notifier")["stopped"]))


def test_a_mark_is_reached_when_all_that_was_noted_before_it_is_told(kernel: Kernel) -> None:
    notifier = kernel.notifier()
    assert notifier.is_finished(notifier.mark())
    kernel.hold(notifier)
    notifier.invalidate_inode(7, data=True)
    notifier.invalidate_entry(1, b"name")
    before = notifier.mark()
    notifier.invalidate_inode(7, data=True)  # told with the first
    assert not notifier.is_finished(before)
    kernel.gate.set()
    assert wait_for(lambda: notifier.is_finished(before))
    kernel.hold(notifier)
    assert notifier.is_finished(before), "what comes later is no matter"
    later = notifier.mark()
    notifier.invalidate_all()
    assert not notifier.is_finished(later)
    kernel.gate.set()
    assert wait_for(lambda: notifier.is_finished(notifier.mark()))
    assert notifier.stop(DEADLINE_S)


def test_attributes_that_are_dropped_before_or_after_the_session_cause_no_warning(caplog):
    notifier = Notifier()
    notifier.drop_attributes(5)
    notifier.start()
    assert notifier.stop(DEADLINE_S)
    notifier.drop_attributes(5)
    assert not caplog.records
