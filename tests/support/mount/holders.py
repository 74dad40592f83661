"""What programs hold of a mount while its daemon is replaced, and the checks that it still works."""

import fcntl
import mmap
import os
import select
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from tests.support.forge.gits import PLAIN
from tests.support.mount.calls import error, in_child

HOOK = b'events = ["kv.write"]\nwhere.subject = "kv/never"\nexec.command = ["/bin/true"]\n'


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


def hold_status(cluster, stack, opened, *, is_handed_over):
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
            if b"kv/after-takeover" in os.read(stream, 1 << 16):
                return

    threads = ThreadPoolExecutor()
    stack.callback(threads.shutdown, wait=False)
    followers = [threads.submit(error, follow, polled, True), threads.submit(error, follow, read, False)]
    number = os.fstat(hook).st_ino
    yield
    lost, text = ("", HOOK + b"# half\n") if is_handed_over else ("EIO", HOOK)
    if is_handed_over:
        (cluster.parent / "kv/after-takeover").write_text("an event")
    assert [follower.result(30) for follower in followers] == [lost, lost]
    assert os.pread(status, 1 << 20, 9) == document[9:]
    assert [error(os.write, edit, b"\n"), error(os.close, edit), error(os.read, draft, 9)] == [
        lost,
        lost,
        "EIO",
    ]
    assert (os.read(hook, 999), (cluster / "hooks/h.toml").read_bytes()) == (HOOK, text)
    assert os.stat("h.toml", dir_fd=hooks).st_ino == number
    assert error(os.open, f"/proc/self/fd/{draft}", os.O_WRONLY | os.O_TRUNC) == "ESTALE"


def start(stack: ExitStack, directory: Path, *arguments: str) -> subprocess.Popen:
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    environment = {"PATH": os.environ["PATH"], **PLAIN}
    process = subprocess.Popen(["git", *arguments], cwd=directory, env=environment, text=True, **pipes)
    stack.enter_context(process)
    stack.callback(process.kill)
    return process


def ask(process: subprocess.Popen, lines: str) -> str:
    process.stdin.write(lines)
    process.stdin.flush()
    return process.stdout.readline().strip()
