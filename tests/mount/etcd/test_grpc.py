"""The gRPC server of a real mount: its statuses, floods, a restart, a crash, and an unfit library."""

import json
import os
import resource
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import lmdb.cpython
import pytest
from hyperframe.frame import ContinuationFrame, HeadersFrame, PingFrame, RstStreamFrame, SettingsFrame

from aspenfs.features.etcd.core.messages import METHODS, pb
from aspenfs.features.etcd.service.nghttp2 import LIBRARY
from aspenfs.limits import MIB
from tests.support.mount.etcd_process import server_pid
from tests.support.mount.mounting import Mount, alive
from tests.support.mount.networks import free_port
from tests.support.waiting import DEADLINE_S, wait_for
from tests.support.web.grpc_frames import START, data, header_block, headers, message

pytestmark = pytest.mark.usefixtures("unforked")  # the daemon must read LD_LIBRARY_PATH


@pytest.fixture(scope="module")
def port():
    return free_port()


@pytest.fixture(scope="module")
def mount(port):
    with closing(Mount(f"etcd=127.0.0.1:{port}")) as mount:
        (libraries := mount.base / "libraries").mkdir()
        mount.environment["LD_LIBRARY_PATH"] = str(libraries)
        yield mount.start()


def put(port):
    timeouts = f"--dial-timeout={DEADLINE_S}s", f"--command-timeout={DEADLINE_S}s"
    command = ["etcdctl", f"--endpoints=127.0.0.1:{port}", *timeouts, "put", "key", "value"]
    assert subprocess.check_output(command) == b"OK\n"


def test_grpcio_gets_the_released_statuses(mount, port):
    command = [sys.executable, Path(__file__).with_name("with_grpcio.py"), f"127.0.0.1:{port}"]
    assert json.loads(subprocess.check_output(command, timeout=2 * DEADLINE_S)) == {
        "large": ["OK"] * 6,
        "too large for the store": "INVALID_ARGUMENT",
        "too large": "RESOURCE_EXHAUSTED",
        "larger than a window": "RESOURCE_EXHAUSTED",
        "gzip": "OK",
        "deflate": "OK",
        "too large once inflated": "RESOURCE_EXHAUSTED",
        "large header": "OK",
        "too large header": "RESOURCE_EXHAUSTED",
        "undecodable": "INVALID_ARGUMENT",
        "unknown": "aspenfs: /etcdserverpb.KV/Other is not supported",
        "large response": 6 * MIB - 15,
        "burst": ["OK"],
        "deadline": "DEADLINE_EXCEEDED",
        "long stream": 12,
    }


def test_floods_from_peers_that_never_read_leave_the_server_working(mount, port):
    put(port)
    pid, streams = server_pid(mount), range(1, 10_000, 2)
    block, get = header_block(METHODS["Range"].path), message(pb.RangeRequest(key=b"key").SerializeToString())
    floods = (
        b"".join(headers(one, block) + RstStreamFrame(one, 8).serialize() for one in streams),
        b"".join(headers(one, block) for one in streams),
        b"".join(headers(one, block) + data(one, get) for one in streams[:500]),
        HeadersFrame(1, block).serialize() + 100_000 * ContinuationFrame(1).serialize(),
        100_000 * PingFrame().serialize(),
        100_000 * SettingsFrame().serialize(),
    )
    with ExitStack() as stack:
        for flood in floods:
            peer = stack.enter_context(socket.create_connection(("127.0.0.1", port), timeout=1))
            with suppress(TimeoutError, ConnectionError):  # the server stops reading, or closes
                peer.sendall(START + flood)
        put(port)
    put(port)
    assert server_pid(mount) == pid
    assert "Traceback" not in mount.new_log()


def test_a_restart_fails_no_put_and_repeats_none(mount, port):
    put(port)
    command = [sys.executable, Path(__file__).with_name("busy_writers.py"), f"127.0.0.1:{port}"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as writers:
        assert writers.stdout.readline() == "writing\n"
        mount.restart()
        output, _ = writers.communicate(timeout=DEADLINE_S)
    assert (writers.returncode, output) == (0, "")


def test_a_server_that_crashes_is_replaced(mount, port):
    put(port)
    resource.prlimit(pid := server_pid(mount), resource.RLIMIT_CORE, (0, 0))
    os.kill(pid, signal.SIGSEGV)
    assert wait_for(lambda: not alive(pid), DEADLINE_S)
    put(port)
    assert "Segmentation fault" in mount.new_log()


def test_without_a_fit_library_only_a_new_address_is_refused(mount, port):
    def status():
        return mount.aspen("status", "--json", check=False).decode()

    unfit = mount.base / "libraries" / LIBRARY
    shutil.copy(lmdb.cpython.__file__, unfit)  # any library that lacks the symbols
    mount.restart()
    (mount.mountpoint / "kv/key").write_text("still mounted")
    assert wait_for(lambda: "listener_down" in status(), DEADLINE_S)
    assert "libnghttp2-14" in status()

    mount.stop()
    with pytest.raises(RuntimeError, match="libnghttp2-14"):
        mount.start(f"etcd=127.0.0.1:{free_port()}")
    mount.start(f"etcd=127.0.0.1:{port}")
    assert wait_for(lambda: "listener_down" in status(), DEADLINE_S)

    unfit.unlink()
    assert wait_for(lambda: "listener_down" not in status(), DEADLINE_S)
    put(port)
