"""kv/ and cluster/ of one mount, with all that programs can hold of them, through a restart and a crash."""

import fcntl
import mmap
import os
import select
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from tests.mount.mounting import Mount, alive, wait_for
from tests.mount.networks import free_port
from tests.mount.posix.calls import error, in_child

HOOK = b'events = ["kv.write"]\nwhere.subject = "kv/never"\nexec.command = ["/bin/true"]\n'
SHELL = '[[exec]]\nprogram = "/bin/sh"\nany_arguments = true\nuser = "root"\n'


@pytest.fixture(scope="module")
def node():
    with closing(Mount()) as mount:
        allowed = mount.base / "hooks.toml"
        allowed.touch(0o600)
        allowed.write_text(SHELL)
        # Without a network the kernel would keep the locks itself.
        yield mount.start(f"hooks={allowed},listen=127.0.0.1:{free_port()}")


def is_locked(path, lock):
    def attempt():
        return error(lock, os.open(path, os.O_RDWR), fcntl.LOCK_EX | fcntl.LOCK_NB)

    return in_child(attempt) in ("EAGAIN", "EWOULDBLOCK", "EACCES")


def hold_keys(node, here, stack, opened, *, keeps_unlinked=True):
    """Takes hold of keys and directories. Yields, and then checks them."""
    (here / "old/empty").mkdir(parents=True)
    for name in ("old/key", "log", "mapped", "flock", "fcntl", "unlinked", "next"):
        (here / name).write_text(name)
    (here / "link").symlink_to("new/key")
    key, log = opened(here / "old/key", os.O_RDWR), opened(here / "log", os.O_WRONLY | os.O_APPEND)
    empty, link = opened(here / "old/empty", os.O_RDONLY), opened(here / "link", os.O_PATH | os.O_NOFOLLOW)
    mapping = stack.enter_context(mmap.mmap(opened(here / "mapped", os.O_RDWR), 0))
    mapping[:1] = b"M"
    locks = {"flock": fcntl.flock, "fcntl": fcntl.lockf}
    holders = {name: opened(here / name, os.O_RDWR) for name in locks}
    for name, lock in locks.items():
        lock(holders[name], fcntl.LOCK_EX)
    unlinked = opened(here / "unlinked", os.O_RDWR)
    (here / "unlinked").unlink()
    (here / "old").rename(here / "new")
    (here / "covered").mkdir()
    subprocess.run(["mount", "--bind", here / "new", here / "covered"], check=True)
    stack.callback(subprocess.run, ["umount", "-l", here / "covered"], check=True)
    numbers = {path: path.lstat().st_ino for path in here.rglob("*")}
    yield
    (here / "unlinked").write_text("another")
    assert {path: path.lstat().st_ino for path in numbers} == numbers
    os.pwrite(key, b"new", 0)
    os.write(log, b"!")
    mapping[1:2] = b"A"
    mapping.flush()
    os.mkdir("made", dir_fd=empty)
    assert os.readlink("", dir_fd=link) == "new/key"
    assert [(here / name).read_text() for name in ("link", "covered/key", "log")] == [
        *["new/key"] * 2,
        "log!",
    ]
    assert (here / "new/empty/made").is_dir()
    assert node.aspen("kv", "get", f"{here.name}/mapped").strip() == b"MApped"
    if keeps_unlinked:
        assert (os.write(unlinked, b"x"), os.pread(unlinked, 1, 0)) == (1, b"x")
    else:
        assert [error(os.pread, unlinked, 9, 0), error(os.write, unlinked, b"x")] == ["EIO", "EIO"]
    for name, lock in locks.items():
        assert is_locked(here / name, lock)
        lock(holders[name], fcntl.LOCK_UN)
        assert not is_locked(here / name, lock)


def hold_status(cluster, stack, opened, *, keeps_text):
    """Likewise for the documents, streams and hooks of cluster/."""
    status = opened(cluster / "status.json", os.O_RDONLY)
    document = os.pread(status, 1 << 20, 0)
    (cluster / "hooks/h.toml").write_bytes(HOOK)
    hooks, hook = opened(cluster / "hooks", os.O_RDONLY), opened(cluster / "hooks/h.toml", os.O_RDONLY)
    edit = os.open(cluster / "hooks/h.toml", os.O_WRONLY | os.O_APPEND)
    os.write(edit, b"# half")
    draft = opened(cluster / "hooks/draft", os.O_RDONLY | os.O_CREAT)
    polled, read = (opened(cluster / "stream", os.O_RDONLY) for _ in range(2))

    def follow(stream, polls):
        waiting = select.poll()
        waiting.register(stream, select.POLLIN)
        while not polls or waiting.poll():
            os.read(stream, 1 << 16)

    threads = ThreadPoolExecutor()
    stack.callback(threads.shutdown, wait=False)
    followers = [threads.submit(error, follow, polled, True), threads.submit(error, follow, read, False)]
    number = os.fstat(hook).st_ino
    yield
    assert [follower.result(30) for follower in followers] == ["EIO", "EIO"]
    assert os.pread(status, 1 << 20, 9) == document[9:]
    lost, text = ("", HOOK + b"# half\n") if keeps_text else ("EIO", HOOK)
    assert [error(os.write, edit, b"\n"), error(os.close, edit), error(os.read, draft, 9)] == [
        lost,
        lost,
        "EIO",
    ]
    assert (os.read(hook, 999), (cluster / "hooks/h.toml").read_bytes()) == (HOOK, text)
    assert os.stat("h.toml", dir_fd=hooks).st_ino == number
    assert error(os.open, f"/proc/self/fd/{draft}", os.O_WRONLY | os.O_TRUNC) == "ESTALE"


def run_hook(node, name, out):
    """Likewise for the program of a hook, whose first attempt does not end by itself."""
    script = f"cd {out}; ls -l /proc/$$/fd/ > seen; env >> seen; echo $$ >> pids; test -e go || sleep 99"
    node.aspen("hook", "put", name, "--on", "kv.write", "--where", f"subject=kv/{name}.go", "--shell", script)
    (node.mountpoint / f"kv/{name}.go").symlink_to("one event")

    def pids():
        return [*map(int, (out / "pids").read_text().split())] if (out / "pids").exists() else []

    assert wait_for(pids, 30)
    (first,) = pids()
    assert wait_for(lambda: Path(f"/proc/{first}/task/{first}/children").read_text(), 30)
    (out / "go").touch()
    yield
    assert wait_for(lambda: len(pids()) == 2 and not alive(first), 60), pids()
    seen = (out / "seen").read_text()
    assert [
        word for word in ("ASPEN_KEEPER", "memfd", "/dev/fuse", "socket:", "/state/") if word in seen
    ] == []


@pytest.mark.parametrize("takeover", ["restart", "crash"])
def test_what_programs_hold_stays(node, takeover, tmp_path):
    with ExitStack() as stack:

        def opened(path, flags):
            descriptor = os.open(path, flags)
            stack.callback(error, os.close, descriptor)
            return descriptor

        steps = [
            run_hook(node, takeover, tmp_path),
            hold_status(node.mountpoint / "cluster", stack, opened, keeps_text=takeover == "restart"),
            hold_keys(node, node.mountpoint / "kv" / takeover, stack, opened),
        ]
        for step in steps:
            next(step)
        getattr(node, takeover)()
        for step in steps:
            next(step, None)
    assert "Traceback" not in node.new_log()
