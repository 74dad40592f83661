"""flock(2) and fcntl(2) locks between the processes of one machine, leases aside."""

import errno
import fcntl
import os
import signal
import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.mount.calls import error, in_child, touch
from tests.support.mount.forking.confinement import IS_HIDDEN
from tests.support.mount.mounting import IS_UML, sleeps_in
from tests.support.waiting import wait_for

F_OFD_SETLK = 37


def test_flock_excludes_other_processes(here: Path) -> None:
    touch(here / "file")
    mine = os.open(here / "file", os.O_RDWR)

    def attempt(operation: int) -> str:
        theirs = os.open(here / "file", os.O_RDWR)
        return error(fcntl.flock, theirs, operation | fcntl.LOCK_NB)

    fcntl.flock(mine, fcntl.LOCK_EX)
    assert in_child(lambda: attempt(fcntl.LOCK_EX)) == "EAGAIN"
    assert in_child(lambda: attempt(fcntl.LOCK_SH)) == "EAGAIN"
    fcntl.flock(mine, fcntl.LOCK_SH)
    assert in_child(lambda: attempt(fcntl.LOCK_SH)) == ""
    assert in_child(lambda: attempt(fcntl.LOCK_EX)) == "EAGAIN"
    fcntl.flock(mine, fcntl.LOCK_UN)
    assert in_child(lambda: attempt(fcntl.LOCK_EX)) == ""
    os.close(mine)


def test_flock_ends_with_the_last_close(here: Path) -> None:
    touch(here / "file")
    mine = os.open(here / "file", os.O_RDWR)
    second = os.dup(mine)
    other = os.open(here / "file", os.O_RDWR)
    fcntl.flock(mine, fcntl.LOCK_EX)
    os.close(mine)
    assert error(fcntl.flock, other, fcntl.LOCK_EX | fcntl.LOCK_NB) == "EAGAIN"
    os.close(second)
    assert error(fcntl.flock, other, fcntl.LOCK_EX | fcntl.LOCK_NB) == ""
    os.close(other)


def test_record_locks_of_ranges(here: Path, place) -> None:
    touch(here / "file", b"0123456789")
    mine = os.open(here / "file", os.O_RDWR)
    fcntl.lockf(mine, fcntl.LOCK_EX, 4, 2)

    def attempt(start: int, length: int) -> str:
        theirs = os.open(here / "file", os.O_RDWR)
        return error(fcntl.lockf, theirs, fcntl.LOCK_EX | fcntl.LOCK_NB, length, start)

    assert in_child(lambda: attempt(0, 2)) == ""
    assert in_child(lambda: attempt(0, 3)) == "EAGAIN"
    assert in_child(lambda: attempt(5, 1)) == "EAGAIN"
    assert in_child(lambda: attempt(6, 10)) == ""

    def holder() -> int:
        theirs = os.open(here / "file", os.O_RDWR)
        query = struct.pack("hhqqi", fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0)
        return int(struct.unpack("hhqqi", fcntl.fcntl(theirs, fcntl.F_GETLK, query)[:28])[4])

    assert in_child(holder) == (0 if IS_HIDDEN and place.is_aspen else os.getpid())
    os.close(os.open(here / "file", os.O_RDONLY))
    assert in_child(lambda: attempt(0, 0)) == "", "any close of the process lets go (fcntl(2))"
    os.close(mine)


def test_open_file_description_locks(here: Path) -> None:
    touch(here / "file")
    first = os.open(here / "file", os.O_RDWR)
    second = os.open(here / "file", os.O_RDWR)
    lock = struct.pack("hhqqi", fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0)
    fcntl.fcntl(first, F_OFD_SETLK, lock)
    assert error(fcntl.fcntl, second, F_OFD_SETLK, lock) == "EAGAIN"
    os.close(first)
    assert error(fcntl.fcntl, second, F_OFD_SETLK, lock) == ""
    os.close(second)


@contextmanager
def another(work: Callable[[], object]) -> Iterator[int]:
    """A process that does `work`, and is killed in the end; its exit code is the errno of what it raises."""
    pid = os.fork()
    if not pid:
        try:
            work()
        except OSError as failure:
            os._exit(failure.errno or 0)
        os._exit(0)
    try:
        yield pid
    finally:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)


def waits(pid: int) -> bool:
    """Whether a process sleeps in a system call that takes a lock."""
    if IS_UML:
        return sleeps_in(pid, "sys_flock") or sleeps_in(pid, "sys_fcntl")
    try:
        number = Path(f"/proc/{pid}/syscall").read_text().split()[0]
    except OSError:
        return False
    return number in ("72", "73", "25", "32")  # fcntl and flock of x86-64 and arm64


def test_a_stronger_flock_that_is_refused_gives_up_the_former_one(here: Path) -> None:
    touch(here / "file")
    first, second, third = [os.open(here / "file", os.O_RDWR) for _ in range(3)]
    fcntl.flock(first, fcntl.LOCK_SH)
    fcntl.flock(second, fcntl.LOCK_SH)
    assert error(fcntl.flock, first, fcntl.LOCK_EX | fcntl.LOCK_NB) == "EAGAIN"
    fcntl.flock(second, fcntl.LOCK_UN)
    assert error(fcntl.flock, third, fcntl.LOCK_EX | fcntl.LOCK_NB) == ""
    for file in first, second, third:
        os.close(file)


def test_who_waits_gets_the_lock_of_a_killed_process(here: Path) -> None:
    touch(here / "file")
    file = os.open(here / "file", os.O_RDWR)

    def hold() -> None:
        mine = os.open(here / "file", os.O_RDWR)
        fcntl.flock(mine, fcntl.LOCK_EX)
        fcntl.lockf(mine, fcntl.LOCK_EX)
        (here / "held").touch()
        signal.pause()

    with another(hold) as holder:
        assert wait_for((here / "held").exists)
        with another(lambda: fcntl.flock(file, fcntl.LOCK_EX)) as waiter:
            assert wait_for(lambda: waits(waiter))
            os.kill(holder, signal.SIGKILL)
            assert wait_for(
                lambda: os.waitid(os.P_PID, waiter, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None
            )
        fcntl.lockf(file, fcntl.LOCK_EX)
    os.close(file)


def test_a_signal_ends_waiting(here: Path) -> None:
    touch(here / "file")
    file, other = os.open(here / "file", os.O_RDWR), os.open(here / "file", os.O_RDWR)
    fcntl.flock(file, fcntl.LOCK_EX)

    def interrupted(*_: object) -> None:
        raise InterruptedError(errno.EINTR, "a signal")

    before = signal.signal(signal.SIGALRM, interrupted)
    signal.setitimer(signal.ITIMER_REAL, 0.2)
    try:
        assert error(fcntl.flock, other, fcntl.LOCK_EX) == "EINTR"
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
    fcntl.flock(file, fcntl.LOCK_UN)
    assert in_child(lambda: error(fcntl.flock, file, fcntl.LOCK_EX | fcntl.LOCK_NB)) == ""
    os.close(file)
    os.close(other)


def test_of_two_processes_that_wait_for_each_other_one_is_refused(here: Path) -> None:
    touch(here / "file")
    file = os.open(here / "file", os.O_RDWR)
    fcntl.lockf(file, fcntl.LOCK_EX, 1, 0)

    def second_and_first() -> None:
        theirs = os.open(here / "file", os.O_RDWR)
        fcntl.lockf(theirs, fcntl.LOCK_EX, 1, 1)
        (here / "held").touch()
        fcntl.lockf(theirs, fcntl.LOCK_EX, 1, 0)

    with another(second_and_first) as pid:
        assert wait_for((here / "held").exists)
        if error(fcntl.lockf, file, fcntl.LOCK_EX, 1, 1) == "":
            # The other one was the last to wait.
            ended = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
            assert ended is not None
            assert ended.si_status == errno.EDEADLK
    os.close(file)


def test_a_reader_that_another_one_waits_for_becomes_a_writer(here: Path) -> None:
    touch(here / "file")
    file = os.open(here / "file", os.O_RDWR)
    fcntl.lockf(file, fcntl.LOCK_SH)

    def write() -> None:
        fcntl.lockf(os.open(here / "file", os.O_RDWR), fcntl.LOCK_EX)

    with another(write) as pid:
        assert wait_for(lambda: waits(pid))
        fcntl.lockf(file, fcntl.LOCK_EX)
    os.close(file)
