"""forge/ and topics/ of one mount, with git and readers at work during a restart and during a crash."""

import ctypes
import errno
import mmap
import os
import select
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.forge.gits import commit, git, make
from tests.support.mount.holders import ask, start
from tests.support.mount.mounting import Mount
from tests.support.waiting import wait_for

# It holds a push whose objects are in the quarantine.
HOOK = "#!/bin/sh\ntouch {0}/held; read -r line < {0}/gate\n"


def opened(stack: ExitStack, path: Path, flags: int = os.O_RDONLY) -> int:
    descriptor = os.open(path, flags)
    stack.callback(os.close, descriptor)
    return descriptor


@pytest.mark.parametrize("how", ["restart", "crash"])
def test_git_goes_on_or_fails_cleanly_and_readers_of_topics_wake(shared_mount: Mount, how: str) -> None:
    mount, disk = shared_mount, shared_mount.base / how
    mount.extend()
    bare, topic = (
        Path(mount.aspen("forge", "create", how).decode().strip()),
        mount.mountpoint / "topics" / how,
    )
    work = make(disk, 1)
    first = git(work, "rev-parse", "HEAD")
    git(work, "push", str(bare), "main")
    second = commit(work, "g", os.urandom(100_000).hex())  # its pack is too large for the daemon's memory
    (disk / "pre-receive").write_text(HOOK.format(disk))
    (disk / "pre-receive").chmod(0o755)
    os.mkfifo(disk / "gate")
    group = topic / "groups/g"
    topic.mkdir()
    group.mkdir()
    (topic / "tmp/draft").write_text("first half")
    with ThreadPoolExecutor() as threads, ExitStack() as stack:
        directories = [bare / "refs", bare.with_suffix("") / "commits" / first / "tree", group]
        listed = {opened(stack, path): os.listdir(path) for path in directories}
        covered = [bare.with_suffix("") / "issues", topic / "new"]
        for path in covered:
            subprocess.run(["mount", "--bind", disk, path], check=True)
            stack.callback(subprocess.run, ["umount", path], check=False)
        pack = next(bare.glob("objects/pack/*.pack"))
        content = pack.read_bytes()
        mapping = stack.enter_context(mmap.mmap(opened(stack, pack), 0, prot=mmap.PROT_READ))
        reader = start(stack, bare, "cat-file", "--batch-check=%(objecttype)")
        assert ask(reader, "main\n") == "commit"
        update = start(stack, bare, "update-ref", "--stdin")
        assert ask(update, "start\n") == "start: ok"
        assert ask(update, f"create refs/heads/a {first}\ncreate refs/tags/b/c {first}\nprepare\n").endswith(
            "ok"
        )
        receive = f"--receive-pack=git -c core.hooksPath={disk} receive-pack"
        push = start(stack, work, "push", receive, str(bare), "main")
        gate = opened(stack, disk / "gate", os.O_RDWR)
        stack.callback(os.write, gate, b"\n")
        assert wait_for((disk / "held").exists, 30)
        waiting, polled, poll = (
            os.open(group / "next", os.O_RDONLY),
            os.open(group / "next", os.O_RDONLY),
            select.poll(),
        )
        poll.register(polled, select.POLLIN)
        if how == "restart":
            events = stack.enter_context((mount.mountpoint / "cluster/stream").open("rb"))
        # Not os.read, which would hide an EINTR.
        read, woken = threads.submit(read_once, waiting), threads.submit(poll.poll, 120_000)

        getattr(mount, how)()

        if how == "restart":
            (topic / "publish").write_text("job\njob\n")
            (mount.mountpoint / "kv/after").write_text("x")
            assert (read.result(30), woken.result(30)) == (0, [(polled, select.POLLIN)])
            for descriptor in (waiting, polled):
                assert os.read(descriptor, 100).endswith(b"\njob")
                os.close(descriptor)
            assert (topic / "tmp/draft").read_text() == "first half"
            assert any(b"kv/after" in line for line in events)
        else:
            assert read.result(30) == errno.EIO
            assert woken.result(30)
            assert read_once(polled) == errno.EIO
            for descriptor in (waiting, polled):
                with pytest.raises(OSError, match="Input/output"):
                    os.close(descriptor)
            with pytest.raises(OSError, match="Input/output"):
                (topic / "tmp/draft").read_text()
        assert {descriptor: os.listdir(descriptor) for descriptor in listed} == listed
        assert [Path(f"/proc/self/fd/{descriptor}").readlink() for descriptor in listed] == directories
        assert all((path / "held").exists() for path in covered)
        assert mapping[:] == content
        assert ask(reader, "main:f\n") == "blob"
        assert ask(update, "commit\n") == "commit: ok"
        os.write(gate, b"\n")
        assert bool(push.wait(30)) == (how == "crash"), push.stdout.read()
    assert git(bare, "rev-parse", "main", "a", "b/c").split() == [
        first if how == "crash" else second,
        first,
        first,
    ]
    git(work, "push", str(bare), "main")
    assert git(bare, "rev-parse", "main") == second
    assert git(bare, "fsck", "--full", "--strict") == ""
    assert not [*bare.glob("objects/tmp_*"), *bare.glob("**/*.lock")]
    assert "Traceback" not in mount.new_log()


def read_once(descriptor: int) -> int:
    """The errno of one read(2)."""
    ctypes.CDLL(None, use_errno=True).read(descriptor, ctypes.create_string_buffer(1), 1)
    return ctypes.get_errno()
