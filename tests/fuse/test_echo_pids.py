"""A request of an echo process without root is recognised for as long as that process can have one."""

import os
import subprocess

import pytest

from aspenfs.fuse.echo_pids import EchoPids


def test_a_successor_knows_the_process_of_an_interrupted_call_until_it_has_ended():
    table = {}
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        with pytest.raises(TimeoutError), EchoPids(table).calling(process.pid):
            raise TimeoutError
        successor = EchoPids(table)
        assert process.pid in successor
        process.kill()
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)  # a container's init may never reap it
        successor.drop_ended()
        assert process.pid not in successor


def test_a_program_that_has_got_the_same_pid_is_no_echo_process():
    assert os.getpid() not in EchoPids({os.getpid(): 1})


def test_a_process_is_known_during_its_call_even_if_proc_lacks_it():
    pids = EchoPids({})
    beyond_all = 1 << 23
    with pids.calling(beyond_all):
        pids.drop_ended()
        assert beyond_all in pids
    assert beyond_all not in pids
