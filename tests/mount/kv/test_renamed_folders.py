"""Whatever holds a folder of kv/ stays in it when another host renames that, or gets ESTALE."""

import itertools
import os
import random
import shutil
import subprocess
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import pytest

from aspenfs.vfs.rename_flags import RENAME_EXCHANGE
from tests.support.mount.calls import error, renameat2
from tests.support.mount.clients import ClientHost, add_client, make_export, open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.sizes import cases
from tests.support.waiting import DEADLINE_S, pause, wait_for
from tools.harness.fixtures import Loopback

SMALL_LOG = True
pytestmark = pytest.mark.mount
KEYS = "cert", "key", "sub/conf"


@pytest.fixture(scope="module")
def running():
    with Cluster(3, network=Loopback(4)) as cluster:
        open_secrets(cluster.start())
        cluster[1].sh("mkdir kv/app")
        make_export(cluster[1], "app", "kv/app")
        with closing(ClientHost(4, cluster.network)) as client:
            client.attach(add_client(cluster[1], "app", "pinned", cluster[3]))
            yield cluster, client


@pytest.fixture
def hosts(running):
    """Maps a role to its host. The client's member is the third one."""
    cluster, client = running
    cluster.extend()
    client.extend()
    return {"deployer": cluster[1], "member": cluster[2], "its member": cluster[3], "client": client}


_numbers = itertools.count()


@pytest.fixture
def top(hosts):
    """A new folder, as a path in a mount."""
    path = f"kv/app/{next(_numbers)}"
    hosts["deployer"].sh(f"mkdir {path}")
    return path


def build(host, path, release, *, is_implicit=False):
    """Makes a folder whose keys all have the name of their release."""
    if is_implicit:
        keys = (f"{path.removeprefix('kv/')}/{key}".encode() for key in KEYS)
        host.call("kv.txn", then=[{"op": "put", "key": key, "value": release.encode()} for key in keys])
    else:
        (host.mountpoint / path / "sub").mkdir(parents=True)
        for key in KEYS:
            (host.mountpoint / path / key).write_text(release)


def swap(folder, how):
    """Puts `new` in the place of `live`, and returns the new name of the former release."""
    if how == "exchange":
        renameat2(folder / "new", folder / "live", RENAME_EXCHANGE)
        return "new"
    (folder / "live").rename(folder / "old")
    (folder / "new").rename(folder / "live")
    return "old"


@contextmanager
def opened(path, flags=os.O_RDONLY, directory=None):
    descriptor = os.open(path, flags, 0o644, dir_fd=directory)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def read(directory, name):
    with opened(name, directory=directory) as file:
        return os.read(file, 1 << 20).decode()


def write(directory, name, text):
    with opened(name, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, directory) as file:
        os.write(file, text.encode())


@contextmanager
def bound(source, target):
    subprocess.run(["mount", "--bind", source, target], check=True)
    try:
        yield target
    finally:
        subprocess.run(["umount", target], check=True)


@pytest.mark.parametrize("holder", ["member", "client"])
@pytest.mark.parametrize(
    ("how", "is_implicit"), [("renames", False), ("exchange", False), ("exchange", True)]
)
def test_open_directories_files_and_bind_mounts_stay_with_the_former_release(
    hosts, top, tmp_path, holder, how, is_implicit
):
    deployer = hosts["deployer"]
    build(deployer, f"{top}/live", "1", is_implicit=is_implicit)
    build(deployer, f"{top}/new", "2", is_implicit=is_implicit)
    live = hosts[holder].mountpoint / top / "live"
    with ExitStack() as stack:
        folder = stack.enter_context(opened(live))
        subfolder = stack.enter_context(opened(live / "sub"))
        reader = stack.enter_context(opened(live / "key"))
        appender = stack.enter_context(opened(live / "cert", os.O_WRONLY | os.O_APPEND))
        unstored = stack.enter_context(opened(live / "out", os.O_WRONLY | os.O_CREAT | os.O_TRUNC))
        bind_mount = stack.enter_context(bound(live, tmp_path))

        former = deployer.mountpoint / top / swap(deployer.mountpoint / top, how)

        assert [read(folder, "key"), read(subfolder, "conf"), (bind_mount / "key").read_text()] == ["1"] * 3
        assert (live / "key").read_text() == "2"
        assert os.fstat(folder).st_ino == (live.parent / former.name).stat().st_ino
        os.write(appender, b"+")
        os.write(unstored, b"out")
        os.fsync(unstored)
        write(folder, "made", "1")
        os.unlink("conf", dir_fd=subfolder)
        (former / "key").write_text("later")
        assert wait_for(lambda: os.pread(reader, 99, 0) == b"later", DEADLINE_S)
    assert deployer.sh(f"cd {former}; grep -r . | sort") == "cert:1+\nkey:later\nmade:1\nout:out\n"
    assert deployer.sh(f"cd {top}/live; grep -r . | sort") == "cert:2\nkey:2\nsub/conf:2\n"


@pytest.mark.parametrize("holder", ["member", "client"])
def test_a_job_in_a_removed_release_does_not_see_the_next_one_of_that_name(hosts, top, holder):
    deployer = hosts["deployer"]
    build(deployer, f"{top}/live", "1")
    build(deployer, f"{top}/new", "2")
    with opened(hosts[holder].mountpoint / top / "live") as folder:
        unstored = os.open("out", os.O_WRONLY | os.O_CREAT | os.O_TRUNC, dir_fd=folder)
        swap(deployer.mountpoint / top, "exchange")
        shutil.rmtree(deployer.mountpoint / top / "new")
        build(deployer, f"{top}/new", "3")
        assert error(read, folder, "key") == "ENOENT"
        assert error(write, folder, "made", "1") == "ENOENT"
        with pytest.raises(OSError, match="Stale"), open(unstored, "wb") as file:
            file.write(b"1")
    assert sorted(os.listdir(deployer.mountpoint / top / "new")) == ["cert", "key", "sub"]


def test_a_folder_that_has_left_the_export_gives_estale(hosts, top):
    build(hosts["deployer"], f"{top}/live", "1")
    build(hosts["deployer"], f"{top}/new", "2")
    with opened(hosts["client"].mountpoint / top / "live") as folder:
        assert read(folder, "key") == "1"
        hosts["deployer"].sh(f"mv {top}/live kv/outside; mv {top}/new {top}/live")
        assert error(read, folder, "key") == error(write, folder, "made", "1") == "ESTALE"


@pytest.mark.parametrize("how", ["renames", "exchange"])
def test_a_client_that_has_missed_the_rename_gives_estale(running, hosts, top, how):
    deployer, client = hosts["deployer"], hosts["client"]
    for name, release in ("live", "1"), ("new", "2"), ("other", "3"):
        build(deployer, f"{top}/{name}", release)
    live = client.mountpoint / top / "live"
    with opened(live) as folder, opened(live.parent / "other") as other:
        appender = os.open(live / "cert", os.O_WRONLY | os.O_APPEND)
        hosts["its member"].kill()  # the client knows no other address
        swap(deployer.mountpoint / top, how)
        pause(2)  # the client notices the outage
        os.close(os.dup(appender))  # it has nothing to store, so it does not wait
        hosts["its member"].start()
        open_secrets(running[0])
        assert wait_for(lambda: (live / "key").read_text() == "2", DEADLINE_S)
        assert error(read, folder, "key") == error(write, folder, "made", "1") == "ESTALE"
        with suppress(OSError), open(appender, "wb") as file:
            file.write(b"+")
        assert (deployer.mountpoint / top / "live/cert").read_text() == "2"
        assert read(other, "key") == "3"


def test_a_client_follows_a_rename_that_comes_after_its_reconnection(hosts, top):
    client = hosts["client"]
    build(hosts["deployer"], f"{top}/live", "1")
    build(hosts["deployer"], f"{top}/new", "2")
    with opened(client.mountpoint / top / "live") as folder:
        hosts["its member"].restart()
        client.restart()
        (client.mountpoint / top / "connected").touch()
        swap(hosts["deployer"].mountpoint / top, "renames")
        assert read(folder, "key") == "1"


class Job:
    """A process of `release_job.py`. Its output goes to a file beside `count_file`."""

    def __init__(self, name, seed, live, count_file):
        self.output = count_file.with_name(name)
        command = [
            sys.executable,
            Path(__file__).with_name("release_job.py"),
            name,
            str(seed),
            live,
            count_file,
        ]
        with self.output.open("w") as output:
            self.process = subprocess.Popen(command, stdout=output, stderr=output)

    def outcomes(self):
        return Counter(self.output.read_text().splitlines())


class Deploys:
    """Swaps one release after the other into `live`. `count` is the number of the live one."""

    def __init__(self, host, top, chance, count_file):
        self.host, self.top, self.chance, self.count_file = host, top, chance, count_file
        count_file.touch()
        self.folder = host.mountpoint / top
        self.count = 0
        build(host, f"{top}/live", "0")

    def run(self, stop):
        while not stop.is_set():
            self.retire("new")
            build(self.host, f"{self.top}/new", str(self.count + 1), is_implicit=self.chance.random() < 0.3)
            self.retire("old")
            swap(self.folder, self.chance.choice(["renames", "exchange"]))
            self.count += 1
            os.truncate(self.count_file, self.count)
            stop.wait(self.chance.random() / 4)

    def retire(self, name):
        """Frees a name, by a removal or by one more rename."""
        path = self.folder / name
        if path.exists() and self.chance.random() < 0.3:
            self.check(path)
            while path.exists():  # a job may make a key meanwhile
                shutil.rmtree(path, ignore_errors=True)
        elif path.exists():
            path.rename(self.folder / f"{name}-{self.count}")

    @staticmethod
    def check(path):
        """Asserts that no job of another release has written into a folder."""
        release = (path / "cert").read_text()
        for key in path.rglob("*"):
            with suppress(FileNotFoundError, IsADirectoryError):
                assert set(key.read_text().split()) <= {release}, key


@pytest.mark.parametrize("seed", cases(1, long=[2, 3, 4]))
def test_no_job_reads_or_changes_two_releases_through_swaps_and_restarts(running, hosts, top, tmp_path, seed):
    chance = random.Random(seed)
    count_file = tmp_path / "count"
    deploys = Deploys(hosts["deployer"], top, random.Random(seed), count_file)
    jobs = [
        Job(name, seed, hosts[name].mountpoint / top / "live", count_file) for name in ("member", "client")
    ]
    stop = threading.Event()

    def wait_for_work_in_former_releases():
        counts = {job: job.outcomes()["former"] for job in jobs}

        def is_done():
            has_failed = deploying.done() or any(job.process.poll() is not None for job in jobs)
            return has_failed or all(job.outcomes()["former"] > counts[job] + 5 for job in jobs)

        assert wait_for(is_done, DEADLINE_S), [job.outcomes() for job in jobs]

    with ThreadPoolExecutor(1) as pool:
        deploying = pool.submit(deploys.run, stop)
        try:
            for name in chance.sample(["member", "client", "its member"], 3):
                wait_for_work_in_former_releases()
                chance.choice([hosts[name].restart, hosts[name].crash])()
                open_secrets(running[0])
            wait_for_work_in_former_releases()
        finally:
            stop.set()
            wait([deploying])
            count_file.unlink()
            codes = [job.process.wait(DEADLINE_S) for job in jobs]
    print(deploys.count, "deploys:", [job.outcomes() for job in jobs])
    deploying.result()
    assert codes == [0, 0]
    for folder in deploys.folder.iterdir():
        deploys.check(folder)
