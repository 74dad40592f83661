"""A node that has mounted before starts without whatever it can serve without."""

import json
import os
import shutil
import socket
import ssl
import subprocess
from contextlib import ExitStack, closing, suppress
from itertools import count
from urllib.request import HTTPSHandler, ProxyHandler, build_opener

import pytest

from aspenfs.client.connection import ControlClient
from tests.support.mount.forking.confinement import outer_pid
from tests.support.mount.mounting import Mount
from tests.support.mount.networks import free_port
from tests.support.sizes import cases, long_only
from tests.support.waiting import wait_for
from tests.support.web.self_signed import make

pytestmark = pytest.mark.mount
SMALL_LOG = True


def status(node):
    with ControlClient(str(node.state / "ctl.sock"), timeout_s=60) as client:
        return client.call("status").result


def test_listeners_that_fail_at_a_boot_are_reported_and_come_up_later(tmp_path):
    make(tmp_path / "web", "localhost")
    certificate, https = tmp_path / "web.crt", free_port()
    ports = {name: free_port() for name in cases("listen", "metrics", long=["etcd"])}
    options = [f"{name}=127.0.0.1:{port}" for name, port in (ports | {"http": https}).items()]
    with closing(Mount(",".join(options) + f",http_cert={certificate},http_key={tmp_path}/web.key")) as node:
        node.start().stop()
        aside = certificate.rename(tmp_path / "aside")
        with ExitStack() as taken:
            for port in ports.values():
                taken.enter_context(socket.create_server(("127.0.0.1", port)))
            node.start()
            (node.mountpoint / "files/written").write_text("x")
            down = status(node)
            assert {one["cause"].split(": ")[1] for one in down["problems"]} == {*ports, "http"}
            assert down["figures"]["listeners_down"] == len(options)
        aside.rename(certificate)
        assert wait_for(lambda: status(node)["health"]["ok"], 60)
        for port in ports.values():
            socket.create_connection(("127.0.0.1", port)).close()
        trust = HTTPSHandler(context=ssl.create_default_context(cafile=certificate))
        with build_opener(trust, ProxyHandler({})).open(f"https://localhost:{https}/v1/sys/init") as answer:
            assert json.load(answer)["initialized"] is False
        node.aspen("backup", str(tmp_path / "backup"))
        assert b"last backup: " in node.aspen("status", check=False)
        (node.state / "node.key").unlink()
        with pytest.raises(AssertionError, match=r"the old one keeps running.*node\.key"):
            node.restart()


def use_up(disk, what):
    with suppress(OSError):
        for number in count():
            if what == "inodes":
                (disk / f"other-{number}").touch()
            else:
                with (disk / "other-log").open("ab") as file:
                    file.write(bytes(1 << 20))


@pytest.mark.parametrize("what", cases("blocks", long=["inodes"]))
def test_a_takeover_and_a_boot_work_on_a_disk_that_another_program_fills(tmp_path, what):
    with ExitStack() as stack:
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64m,nr_inodes=99", "none", tmp_path], check=True)
        stack.callback(subprocess.run, ["umount", "-l", tmp_path], check=True)
        node = stack.enter_context(closing(Mount()))
        node.state = tmp_path / "state"
        note = node.start().mountpoint / "files/note"
        note.write_text("kept")
        for before, start in ((bool, node.crash), (node.stop, node.start)):
            before()
            if what == "blocks":  # as if that program were faster, or an older release had run
                shutil.rmtree(node.state / "start-reserve")
            use_up(tmp_path, what)
            with suppress(FileNotFoundError):  # there may be no room for daemon.pid
                start()
            node.pid = outer_pid(status(node)["pid"])
            assert note.read_text() == "kept"
        note.unlink()


@long_only
def test_an_unseal_file_inside_the_mount_that_an_older_release_has_accepted_works(tmp_path):
    with closing(Mount()) as node:
        node.start().aspen("secrets", "init")
        node.aspen("secrets", "opener", "add", "boot", str(tmp_path / "key"))
        key = shutil.copy(tmp_path / "key", node.mountpoint / "files")
        node.stop()
        last = json.loads((node.state / "mount.json").read_text())
        (node.state / "mount.json").write_text(json.dumps(last | {"options": [f"unseal={key}"]}))
        for start in (node.start, node.crash):
            start()
            assert wait_for(lambda: not status(node)["figures"]["secrets_sealed"], 60)
            assert os.path.exists(key)


@long_only
def test_a_mount_without_the_capability_names_it():
    with closing(Mount()) as node:
        command = ["setpriv", "--bounding-set=-sys_admin", "mount.aspen", "-ocreate", "demo", node.mountpoint]
        done = subprocess.run(command, env=node.environment, capture_output=True, text=True, timeout=120)
    assert "Operation not permitted; mounting needs CAP_SYS_ADMIN" in done.stderr
