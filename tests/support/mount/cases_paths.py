"""A call that starts after another host's call has returned sees it, although its kernel caches the path."""

import contextlib
import errno
import os
import shutil
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import BinaryIO

import pytest

from aspenfs.host import linux
from tests.support.mount.clusters import Cluster
from tests.support.mount.forking.confinement import CALLERS
from tests.support.sizes import cases, sized


def listed(top: Path) -> dict[str, str]:
    """All below a directory: each file's text, each link's target."""
    found = {}
    for directory, directories, files in os.walk(top):
        for path in (Path(directory, name) for name in directories + files):
            content = (
                str(path.readlink()) if path.is_symlink() else "/" if path.is_dir() else path.read_text()
            )
            found[str(path.relative_to(top))] = content
    return found


def write(path: Path, text: str) -> None:
    with path.open("wb", buffering=0) as file:
        file.write(text.encode())
        publish(file)


def publish(file: BinaryIO) -> None:
    if CALLERS:  # other hosts see an unknown caller's key only after it
        os.fsync(file)


def prepare(top: Path) -> None:
    for release in ("v1", "v2"):
        (top / release / "sub").mkdir(parents=True)
        write(top / release / "sub" / "conf", release)
    write(top / "v2" / "sub" / "new", "only in v2")
    (top / "current").symlink_to("v1")


def warm(top: Path) -> None:
    for directory in ("v1", "current"):
        (top / directory / "sub" / "conf").read_text()
        assert not (top / directory / "sub" / "new").exists()


def rename_file(top: Path) -> str:
    (top / "v1/sub/conf").rename(top / "v1/sub/conf.bak")
    return "v1"


def replace_file(top: Path) -> str:
    (top / "v2/sub/conf").rename(top / "v1/sub/conf")
    return "v1"


def create_file(top: Path) -> str:
    write(top / "v1/sub/new", "created")
    return "v1"


def rename_directory(top: Path) -> str:
    (top / "v1").rename(top / "old")
    return "v1"


def replace_directory(top: Path) -> str:
    (top / "v1").rename(top / "old")
    (top / "v2").rename(top / "v1")
    return "v1"


def switch_link(top: Path) -> str:
    (top / "next").symlink_to("v2")
    (top / "next").rename(top / "current")
    return "current"


CALLS: dict[str, Callable[[Path], object]] = {
    "read": lambda at: (at / "conf").read_text(),
    "read new": lambda at: (at / "new").read_text(),
    "write": lambda at: write(at / "conf", "written"),
    "create": lambda at: write(at / "made", "made"),
    "truncate": lambda at: os.truncate(at / "conf", 1),
    "unlink": lambda at: (at / "conf").unlink(),
    "rename": lambda at: ((at / "conf").rename(at / "moved").name, (at / "moved").read_text()),
    "mkdir": lambda at: (at / "made").mkdir(),
    "list": lambda at: sorted(os.listdir(at)),
}
CASES = [
    *((change, call) for change in (rename_file, replace_file) for call in ("read", "write", "truncate")),
    (replace_file, "rename"),
    (create_file, "read new"),
    *((rename_directory, call) for call in ("read", "create", "unlink", "list")),
    *((change, call) for change in (replace_directory, switch_link) for call in CALLS),
]


def outcome(
    changer: Path, user: Path, change: Callable[[Path], str], call: str
) -> tuple[object, dict[str, str]]:
    prepare(changer)
    warm(user)
    directory = change(changer)
    try:
        result = CALLS[call](user / directory / "sub")
    except OSError as error:
        result = error.strerror
    return result, listed(user)


@pytest.mark.parametrize(("tree", "changer"), cases(("files", 2), ("kv", 1), long=[("files", 1)]))
def test_a_call_after_a_change_elsewhere_ends_as_on_a_local_disk(
    cluster: Cluster, tmp_path: Path, tree: str, changer: int
) -> None:
    differences = []
    # `nowsync` alters how a change arrives, not what follows it. Every second case still has each change.
    step = sized(2, long=1) if cluster[changer].is_nowsync else 1
    for number, (change, call) in enumerate(CASES[step - 1 :: step]):
        local, name = tmp_path / str(number), f"{tree}/{number}"
        expected = outcome(local, local, change, call)
        got = outcome(cluster[changer].mountpoint / name, cluster[3].mountpoint / name, change, call)
        if got != expected:
            differences.append((change.__name__, call, got, expected))
    assert not differences


@pytest.mark.parametrize("way", ["old", "v1", "descriptor"])
def test_a_name_that_only_the_new_directory_has_is_made_or_refused_as_on_a_local_disk(
    cluster: Cluster, tmp_path: Path, way: str
) -> None:
    """The kernel does not repeat the last lookup of these calls after ESTALE, so the caller may have to."""
    calls = [
        lambda at, fd: os.mkdir(at / "new", dir_fd=fd),
        lambda at, fd: os.mknod(at / "new", dir_fd=fd),
        lambda at, fd: os.symlink("conf", at / "new", dir_fd=fd),
        lambda at, fd: os.link(at / "conf", at / "new", src_dir_fd=fd, dst_dir_fd=fd),
        lambda at, fd: os.link(at / "new", at / "made", src_dir_fd=fd, dst_dir_fd=fd),
        lambda at, fd: os.mkdir(at / "new/below", dir_fd=fd),
    ]

    def run(changer, user, call):
        prepare(changer)
        warm(user)
        inside = os.open(user / "v1", os.O_PATH)
        try:
            replace_directory(changer)
            at = Path("sub") if way == "descriptor" else user / way / "sub"
            try:
                call(at, inside)
            except OSError as error:
                if error.errno != errno.ESTALE or way == "old":
                    raise
                call(at, inside)
        except OSError as error:
            return error.strerror
        finally:
            os.close(inside)
        return listed(user)

    for number, call in enumerate(calls):
        local, name = tmp_path / str(number), f"files/{way}{number}"
        assert run(cluster[1].mountpoint / name, cluster[3].mountpoint / name, call) == run(
            local, local, call
        )


def sent(path: Path) -> bytes:
    """Copies a file as BusyBox's cat does, without a call that asks for its size."""
    source, target = os.open(path, os.O_RDONLY), linux.memfd_create("copy")
    try:
        while os.sendfile(target, source, None, 1 << 24):
            pass
        return os.pread(target, 1 << 24, 0)
    finally:
        os.close(source)
        os.close(target)


def test_sendfile_copies_the_whole_of_what_was_closed_elsewhere(cluster: Cluster) -> None:
    there, here = (cluster[number].mountpoint / "files/sent" for number in (1, 3))
    for number in range(sized(40, long=400)):
        there.write_bytes(text := b"%d\n" % number * (number * 37 % 50 + 1))
        assert sent(here) == text


def test_sendfile_lacks_no_closed_append_to_a_file_that_goes_on_growing(cluster: Cluster) -> None:
    there, here = (cluster[number].mountpoint / "files/growing" for number in (1, 3))
    there.touch()
    sizes = [0]

    def append() -> None:
        for _ in range(sized(100, long=1500)):
            with there.open("ab") as file:
                file.write(b"line\n")
            sizes.append(sizes[-1] + 5)

    def copy() -> None:
        while not appending.done():
            closed = sizes[-1]
            assert len(sent(here)) >= closed

    with ThreadPoolExecutor() as pool:
        appending = pool.submit(append)
        for done in [appending, *(pool.submit(copy) for _ in range(3))]:
            done.result()


@pytest.mark.parametrize("tree", ["files", "kv"])
def test_a_file_is_executable_as_soon_as_another_host_has_made_it_so(cluster: Cluster, tree: str) -> None:
    for number in range(20):
        there, here = (cluster[host].mountpoint / tree / f"program-{number}" for host in (1, 3))
        there.write_text("text")
        assert not os.access(here, os.X_OK)
        there.chmod(0o755)
        assert os.access(here, os.X_OK)


def test_a_lock_file_protects_a_file_that_is_replaced_by_rename(cluster: Cluster) -> None:
    """git's way to change a ref. Any ESTALE fails the test too."""
    (cluster[1].mountpoint / "files/n").write_text("0")
    deadline = time.monotonic() + 120

    def count(top: Path) -> None:
        for _ in range(15):
            while True:
                assert time.monotonic() < deadline
                (top / "n").read_text()
                with contextlib.suppress(FileExistsError), (top / "n.lock").open("x") as lock:
                    lock.write(str(int((top / "n").read_text()) + 1))
                    break
            (top / "n.lock").rename(top / "n")

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(count, [node.mountpoint / "files" for node in cluster]))
    assert (cluster[1].mountpoint / "files/n").read_text() == "45"


def test_descriptors_go_on_working_in_what_another_host_has_renamed(cluster: Cluster) -> None:
    there, here = cluster[1].mountpoint / "files", cluster[3].mountpoint / "files"
    prepare(there)
    directory = os.open(here / "v1", os.O_RDONLY)
    try:
        with (here / "v1/sub/conf").open("r+b", buffering=0) as file:
            replace_directory(there)
            file.truncate(1)
            assert file.read() == b"v"
        with pytest.raises(FileNotFoundError):
            os.open("sub/new", os.O_RDONLY, dir_fd=directory)
        os.close(os.open("sub/made", os.O_CREAT | os.O_WRONLY, dir_fd=directory))
        os.unlink("sub/conf", dir_fd=directory)
        assert os.listdir(directory) == ["sub"]
    finally:
        os.close(directory)
    assert listed(there / "old") == {"sub": "/", "sub/made": ""}


@pytest.mark.parametrize("tree", ["files", "kv"])
def test_writes_follow_an_open_file_that_another_host_renames(cluster: Cluster, tree: str) -> None:
    there, here = cluster[1].mountpoint / tree, cluster[3].mountpoint / tree
    prepare(there)
    with (here / "v1/sub/conf").open("wb", buffering=0) as file:
        (there / "v1/sub/conf").rename(there / "v2/sub/new")
        file.write(b"one ")
        (there / "v2").rename(there / "v3")
        file.write(b"two")
        publish(file)
    assert listed(there / "v3/sub") == listed(here / "v3/sub") == {"conf": "v2", "new": "one two"}


def test_a_link_of_kv_with_a_new_target_is_a_new_inode(cluster: Cluster) -> None:
    """Its key keeps its creation, but the kernel keeps the target of an inode."""
    there, here = cluster[1].mountpoint / "kv", cluster[3].mountpoint / "kv"
    prepare(there)
    link = os.open(here / "current", os.O_PATH | os.O_NOFOLLOW)  # the kernel must not forget the inode
    try:
        switch_link(there)
        assert (here / "current").lstat().st_ino != os.fstat(link).st_ino
    finally:
        os.close(link)


@pytest.mark.parametrize("tree", ["files", "kv"])
def test_a_removed_directory_gives_no_estale_to_who_has_it_open(cluster: Cluster, tree: str) -> None:
    """rsync and `rm -f` accept only ENOENT."""
    changer, user = (cluster[number].mountpoint / tree for number in (1, 3))
    prepare(changer)
    (changer / "v2").chmod(0o700)
    warm(user)
    directory = os.open(user / "v1/sub", os.O_RDONLY)
    try:
        shutil.rmtree(changer / "v1")
        assert "v1" not in os.listdir(user)
        with contextlib.suppress(FileNotFoundError):
            os.fstat(directory)
        (changer / "v2").rename(changer / "v1")
        assert "v1" in os.listdir(user)
        for _ in range(2):
            with pytest.raises(FileNotFoundError):
                os.unlink("conf", dir_fd=directory)
    finally:
        os.close(directory)
