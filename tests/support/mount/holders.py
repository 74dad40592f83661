"""What programs hold of a mount while its daemon is replaced, and the checks that it still works."""

import fcntl
import mmap
import multiprocessing
import os
import select
import shutil
import subprocess
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

from aspenfs.limits import VALUE_BYTES_MAX
from tests.support.forge.gits import PLAIN
from tests.support.mount.calls import error, in_child
from tests.support.mount.watching import Watcher
from tests.support.waiting import DEADLINE_S

HOOK = b'events = ["kv.write"]\nwhere.subject = "kv/never"\nexec.command = ["/bin/true"]\n'
REPLACE = os.O_WRONLY | os.O_CREAT | os.O_TRUNC
LARGE = b"before" * 1000  # of such a key, the ledger has only a checksum until a handover


def _open_until_exit(stack, path, flags):
    descriptor = os.open(path, flags)
    stack.callback(error, os.close, descriptor)
    return descriptor


def _run_holder(holder, pipe):
    """Sends the tracebacks of its failures when it has taken hold, and again when it has let go."""

    def advance(step):
        try:
            next(step, None)
        except Exception:
            return f"{holder}: {traceback.format_exc()}"
        return ""

    with ExitStack() as stack:
        steps = list(holder(stack, partial(_open_until_exit, stack)))
        pipe.send("".join(map(advance, steps)))
        failures = "".join(map(advance, steps)) if pipe.recv() == "check" else ""
    pipe.send(failures)


@contextmanager
def held_by_processes(holders):
    """Runs each of `holders` in a process of its own, and raises their failures as an AssertionError.

    `holder(stack, opened)` yields generators like those below. In the test's process, their descriptors would
    slow down every command: its child closes each of them with a request to the daemon.
    """
    context, pipes = multiprocessing.get_context("fork"), []

    def end(process, pipe):
        error(pipe.send, "end")
        process.join(DEADLINE_S)
        process.kill()

    def report(holder, pipe):
        try:
            return pipe.recv()
        except EOFError:
            return f"{holder}: its process has died, as by SIGBUS in a mapping\n"

    def await_all():
        if failures := "".join(map(report, holders, pipes, strict=False)):
            raise AssertionError(failures)

    with ExitStack() as stack:
        for holder in holders:
            pipe, theirs = context.Pipe()
            pipes.append(stack.enter_context(pipe))
            with theirs:
                process = context.Process(target=_run_holder, args=(holder, theirs))
                process.start()
            stack.callback(end, process, pipe)
        await_all()
        yield
        for pipe in pipes:
            pipe.send("check")
        await_all()


def is_locked(path, lock):
    def attempt():
        return error(lock, os.open(path, os.O_RDWR), fcntl.LOCK_EX | fcntl.LOCK_NB)

    return in_child(attempt) in ("EAGAIN", "EWOULDBLOCK", "EACCES")


def hold_keys(node, here, stack, opened):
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
    opened(here / "next", os.O_PATH)  # a client numbers a key anew once the kernel has forgotten it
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
    assert (os.write(unlinked, b"x"), os.pread(unlinked, 1, 0)) == (1, b"x")
    for name, lock in locks.items():
        assert is_locked(here / name, lock)
        lock(holders[name], fcntl.LOCK_UN)
        assert not is_locked(here / name, lock)


def hold_key_drafts(here, there, opened):
    """Likewise for writers of keys. `here` is a new directory, and `there` the same one on another host.

    A draft with bytes is stored after a second, so these have none yet.
    """
    here.mkdir()
    for name in ("emptied", "refused"):
        (here / name).write_text("before")
    emptied, new = (opened(here / name, REPLACE) for name in ("emptied", "new"))
    refused = opened(here / "refused", REPLACE)
    assert error(os.pwrite, refused, b"x", VALUE_BYTES_MAX) == "EFBIG"
    yield
    assert (os.fstat(emptied).st_size, (there / "emptied").read_text()) == (0, "before")
    assert here == there or "new" not in os.listdir(there)
    for descriptor in (emptied, new):
        os.write(descriptor, b"new")
        os.fsync(descriptor)
    assert {error(os.write, refused, b"x"), error(os.fsync, refused)} <= {"EIO", "EFBIG"}
    assert [(there / name).read_text() for name in ("emptied", "new", "refused")] == ["new", "new", "before"]


def hold_key_readers(here, there, opened, *, is_handed_over):
    """Likewise for readers in the middle of a value that is then replaced, edited or removed."""
    here.mkdir()
    values = dict.fromkeys(("replaced", "removed", "renamed over", "edited"), b"before") | {"large": LARGE}
    for name, value in values.items():
        (here / name).write_bytes(value)
    readers = {name: opened(here / name, os.O_RDONLY) for name in values}
    assert {os.read(reader, 2) for reader in readers.values()} == {b"be"}
    edited, large = readers.pop("edited"), readers.pop("large")
    assert os.pread(edited, 1, 4) == b"r"  # a reader that seeks, as a database does, sees each edit
    for name in ("replaced", "large", "next"):
        (there / name).write_text("another value")
    (here / "next").rename(here / "renamed over")
    (here / "removed").unlink()
    yield
    assert {name: os.read(one, 99) for name, one in readers.items()} == dict.fromkeys(readers, b"fore")
    starts = {name: os.pread(reader, 99, 0) for name, reader in readers.items()}
    assert starts == {"replaced": b"another value", "removed": b"before", "renamed over": b"before"}
    if is_handed_over:
        assert (os.fstat(large).st_size, os.read(large, 1 << 16)) == (len(LARGE), LARGE[2:])
    else:
        assert error(os.read, large, 99) == "EIO"
    with (there / "edited").open("r+b") as file:
        file.write(b"BEFORE and more")
    assert os.pread(edited, 99, 3) == b"ORE and more"


def hold_secrets(here, there, opened, *, is_handed_over):
    """Likewise for drafts and readers of secrets. A rename stores a draft, also one that is still empty."""
    here.mkdir()
    for name in ("replaced", "appended", "moved", "removed"):
        (here / name).write_text("before")
    flags = {"replaced": REPLACE, "new": REPLACE, "appended": os.O_WRONLY | os.O_APPEND, "moved": REPLACE}
    writers = {name: opened(here / name, flags[name]) for name in flags}
    (here / "moved").rename(here / "renamed")
    assert (there / "renamed").read_text() == ""
    for writer in writers.values():
        os.write(writer, b"first")
    removed = opened(here / "removed", os.O_RDONLY)
    assert os.read(removed, 2) == b"be"
    (here / "removed").unlink()
    yield
    assert (there / "replaced").read_text() == "before"
    lost = "" if is_handed_over else "EIO"
    for name, writer in writers.items():
        assert [error(os.write, writer, b" second"), error(os.fsync, writer)] == [lost, lost], name
    wanted = {"replaced": "before", "appended": "before", "renamed": ""}
    if is_handed_over:
        wanted = dict.fromkeys(("replaced", "new", "renamed"), "first second")
        wanted["appended"] = "beforefirst second"
        assert (os.fstat(removed).st_size, os.read(removed, 99)) == (6, b"fore")
    assert {name: (there / name).read_text() for name in os.listdir(there)} == wanted


def hold_directories_of_secrets(here, opened):
    """Likewise for the empty and the removed directories of secrets, which only the mount records."""
    for name in ("empty", "removed"):
        (here / name).mkdir(parents=True)
    (here / "removed/secret").write_text("its history keeps the directory in the engine")
    shutil.rmtree(here / "removed")
    empty = opened(here / "empty", os.O_RDONLY)
    yield
    assert (os.listdir(empty), os.listdir(here)) == ([], ["empty"])


def hold_transit_request(key, opened):
    """Likewise for a request that is half written. `key` is a new directory in secrets/transit/."""
    key.mkdir()
    request = opened(key / "encrypt", os.O_RDWR)
    os.write(request, b"first")
    yield
    os.write(request, b" second")
    decrypt = opened(key / "decrypt", os.O_RDWR)
    os.write(decrypt, os.read(request, 4096))
    assert os.read(decrypt, 4096) == b"first second"


def hold_topic_files(topic, opened):
    """Likewise for readers and unfinished messages, which only a restart keeps. `topic` is new."""
    group = topic / "groups/g"
    topic.mkdir()
    group.mkdir()
    (topic / "publish").write_text("one\n")
    stream, leased, lag = (
        opened(one, os.O_RDONLY) for one in (topic / "stream", group / "next", group / "lag")
    )
    assert os.read(stream, 2) == b"on"
    delivery = os.read(leased, 1)
    publish, draft = opened(topic / "publish", os.O_WRONLY), opened(topic / "tmp/draft", REPLACE)
    os.write(publish, b"tw")
    os.write(draft, b"thr")
    yield
    os.write(publish, b"o\n")
    os.write(draft, b"ee")
    (topic / "tmp/draft").rename(topic / "new/draft")
    assert os.read(stream, 99) == b"e\ntwo\nthree\n"
    assert (delivery + os.read(leased, 99)).endswith(b"\none")
    assert os.read(lag, 99) == b"1\n"


def hold_names(here, there, stack):
    """Likewise for names that the kernel has cached, present or absent, and that the other host changes."""
    for name in ("old/moved", "old/replaced", "new"):
        (here / name).mkdir(parents=True)
    for name in ("old/moved/file", "old/replaced/file", "removed"):
        (here / name).write_text(name)
    assert not (here / "made").exists()
    listing = stack.enter_context(os.scandir(here))
    listed = [next(listing).name]
    yield
    assert sorted(listed + [entry.name for entry in listing]) == ["new", "old", "removed"]
    for name in ("moved", "replaced"):
        (there / "old" / name).rename(there / "new" / name)
    (there / "old/replaced").mkdir()
    for name in ("old/replaced/file", "made"):
        (there / name).write_text("after")
    (there / "removed").unlink()
    names = "made", "old/replaced/file", "new/replaced/file", "new/moved/file"
    assert [(here / name).read_text() for name in names] == [
        *["after"] * 2,
        "old/replaced/file",
        "old/moved/file",
    ]
    assert [error((here / name).read_text) for name in ("removed", "old/moved/file")] == ["ENOENT"] * 2


def hold_directories(here, there, opened):
    """Likewise for directories of files/ that the other host moves. While the kernel has the former name of
    one, its lookup fails with ESTALE during any rename between directories.
    """
    names = [str(number) for number in range(12)]
    for name in (*(f"old/{name}" for name in names), "old/open", "new", "x/busy", "y"):
        (here / name).mkdir(parents=True)
    directory = opened(here / "old/open", os.O_RDONLY)
    yield
    for name in (*names, "open"):
        (there / "old" / name).rename(there / "new" / name)
    os.mkdir("made", dir_fd=directory)
    assert os.listdir(here / "new/open") == ["made"]
    with ThreadPoolExecutor(1) as thread:
        found = thread.submit(lambda: {error(os.mkdir, here / "new" / name / "made") for name in names})
        while not found.done():
            (here / "x/busy").rename(here / "y/busy")
            (here / "y/busy").rename(here / "x/busy")
    assert found.result() == {""}


def hold_watch(here, there, stack):
    """Likewise for an inotify watch on a mount with `-o inotify`. No event of before may come again."""
    here.mkdir()
    watcher = stack.enter_context(Watcher(here, "."))
    (there / "before").mkdir()
    watcher.until("CREATE ./before/")
    yield
    (there / "before").rename(there / "after")
    assert watcher.until("MOVED_TO ./after/") == ["MOVED_FROM ./before/", "MOVED_TO ./after/"]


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
