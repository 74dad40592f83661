"""What /proc shows of real processes, and what it cannot show."""

import os
import select
import subprocess
import threading

import pytest

from aspenfs.host import linux
from aspenfs.host.processes.callers import CALLERS, Search

BEYOND_PID_MAX = 1 << 23


@pytest.mark.parametrize("thread", [0, BEYOND_PID_MAX])
def test_nothing_is_known_of_a_thread_that_is_hidden_or_has_ended(thread):
    questions = CALLERS.process, CALLERS.groups, CALLERS.is_killed, CALLERS.is_only_looking
    assert [ask(thread) for ask in questions] == [None] * 4
    assert CALLERS.same_process(thread, thread and thread + 1) is None


def test_threads_are_related_to_their_processes():
    found = []
    thread = threading.Thread(
        target=lambda: found.append(CALLERS.same_process(threading.get_native_id(), os.getpid()))
    )
    thread.start()
    thread.join()
    assert [*found, CALLERS.same_process(os.getpid(), os.getppid())] == [True, False]


def test_a_search_finds_the_writers_of_a_file_also_in_a_child_but_not_from_the_daemon():
    file, own = linux.memfd_create("value"), os.getpid()
    status = os.fstat(file)
    search = Search(status.st_ino, os.minor(status.st_dev), (own,), own, is_for_close=True)
    with select.epoll(), open(f"/proc/self/fd/{file}", "rb"):
        assert search.run() == search._replace(only=(str(file),)).run() == [str(file)]
        assert search._replace(only=("1",), is_for_close=False).run(is_short=True) == []
        with subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=file):
            os.close(file)
            assert search.run() == ["1"]
            assert search._replace(device=search.device + 1).run() == []
            with pytest.raises(BlockingIOError):
                search.run(is_short=True)
        assert search.run() == []
