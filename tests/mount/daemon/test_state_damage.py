"""Bytes of the state database that the disk has changed while nobody looked: told by name, never served."""

import errno
import json
import os
import random
import re
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.cluster.old_state import compact
from tests.support.mount.mounting import Mount
from tests.support.sizes import sized
from tests.support.waiting import wait_for

FLIPS = int(os.environ.get("ASPEN_MOUNTED_FLIPS", sized(2, long=5)))
FILES = 60


def replace(file: Path, old: bytes, new: bytes) -> None:
    data = file.read_bytes()
    assert data.count(old) == 1
    file.write_bytes(data.replace(old, new))


def read(call: Callable[[], bytes | list[str]]) -> bytes | list[str] | None:
    """None for EIO."""
    try:
        return call()
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        return None


def finished(mount: Mount) -> Path:
    """Unmounts; the file of the state database, without free pages."""
    mount.stop()
    return compact(mount.state / "state")


def keep_no_history(mount: Mount) -> None:
    """The end of a minute could record a damaged row, and `aspen check` would name it until that expires."""
    mount.aspen("files", "keep", "off")


def test_a_damaged_row_is_named_and_the_rest_goes_on(own_mount: Mount) -> None:
    docs = own_mount.mountpoint / "files" / "docs"
    docs.mkdir()
    (docs / "été.txt").write_bytes(b"the bytes of summer")
    (docs / "other").write_bytes(b"other")
    own_mount.aspen("kv", "put", "app/host", "db1.example.net")
    file = finished(own_mount)
    replace(file, b"the bytes of summer", b"the bytes of winter")
    replace(file, b"db1.example.net", b"db2.example.net")
    own_mount.new_log()
    own_mount.start()

    assert read((docs / "été.txt").read_bytes) is None
    assert read((own_mount.mountpoint / "kv/app/host").read_bytes) is None
    assert sorted(os.listdir(docs)) == ["other", "été.txt"]
    assert (docs / "other").read_bytes() == b"other"
    (docs / "new").write_bytes(b"new")
    # The rows get their paths in the background, so the file keeps its name until then.
    assert wait_for(lambda: "damaged on disk: " in own_mount.new_log(), 60)
    paths = "été.txt".encode(), b"kv/app/host"
    assert wait_for(lambda: all(path in own_mount.aspen("status", check=False) for path in paths), 60)
    for_all = b"".join(file.read_bytes() for file in (own_mount.mountpoint / "cluster").iterdir())
    assert (b"has damaged rows" in for_all, b"kv/app/host" in for_all) == (True, False)
    (docs / "été.txt").rename(docs / "winter")

    status = json.loads(own_mount.aspen("status", "--json", check=False))
    (problem,) = status["problems"]
    assert "files/docs/été.txt (bytes from 0 on)" in problem["cause"]
    assert "kv/app/host (the key)" in problem["cause"]
    assert status["daemon"]["figures"]["state_damaged_rows"] == 2
    assert own_mount.aspen("backup", str(own_mount.base / "backup"), check=False) == b""
    assert not (own_mount.base / "backup").exists()
    for arguments in (["check"], ["check", "--offline"]):
        if "--offline" in arguments:
            own_mount.stop()
        found = json.loads(own_mount.aspen(*arguments, "--json", check=False))
        assert not found["clean"]
        assert {one["where"] for one in found["findings"]} == {"files/docs/winter", "kv/app/host"}


@pytest.mark.timeout(300 + 10 * FLIPS)
def test_whatever_byte_has_changed_no_wrong_one_is_read(own_mount: Mount) -> None:
    """So many runs as ASPEN_MOUNTED_FLIPS says."""
    own_mount.extend(290 + 10 * FLIPS)
    files, draw = own_mount.mountpoint / "files", random.Random(1)
    contents = {f"{number % 7}/{number}": draw.randbytes(draw.randrange(3000)) for number in range(FILES)}
    for name, content in contents.items():
        (files / name).parent.mkdir(exist_ok=True)
        (files / name).write_bytes(content)
    listings = {name: sorted(os.listdir(files / name)) for name in map(str, range(7))}
    file = finished(own_mount)
    sound = {path: path.read_bytes() for path in own_mount.state.rglob("*") if path.is_file()}
    refused = damaged = 0
    for seed in range(FLIPS):
        draw = random.Random(seed)
        for path, data in sound.items():
            path.write_bytes(data)
        flipped = bytearray(sound[file])
        flipped[draw.randrange(len(flipped))] ^= 1 << draw.randrange(8)
        file.write_bytes(flipped)
        try:
            own_mount.start()
        except RuntimeError as refusal:
            if not re.search(r"state/data\.mdb: corrupt", str(refusal)):
                raise
            refused += 1
            continue
        for name, content in contents.items():
            found = read((files / name).read_bytes)
            assert found in (content, None), (seed, name)
            damaged += found is None
        for name, names in listings.items():
            assert read(lambda: sorted(os.listdir(files / name))) in (names, None), (seed, name)  # noqa: B023
        own_mount.stop()
    print(f"{FLIPS} bytes changed: {refused} starts refused, {damaged} files with EIO")


def test_a_node_alone_gives_damaged_rows_up_and_keeps_all_else(own_mount: Mount) -> None:
    """A key, bytes of a file, an inode, and a name, whose key makes the node refuse to start."""
    keep_no_history(own_mount)
    files = own_mount.mountpoint / "files"
    for name in ("bytes", "inode", "name-of-it", "other"):
        (files / "docs").mkdir(exist_ok=True)
        (files / "docs" / name).write_bytes(b"content of the " + name[:5].encode())
    inode = (files / "docs/inode").stat().st_ino & 0xFFFFFFFF
    own_mount.aspen("kv", "put", "app/host", "db1.example.net")
    own_mount.aspen("kv", "put", "app/port", "5432")
    file = finished(own_mount)
    replace(file, b"content of the bytes", b"content of the bites")
    replace(file, b"db1.example.net", b"db2.example.net")
    replace(file, b"name-of-it", b"game-of-it")
    data = bytearray(file.read_bytes())
    data[data.index(b"f/i" + inode.to_bytes(8, "big")) + 60] ^= 1
    file.write_bytes(data)
    with pytest.raises(RuntimeError, match="aspen check --offline --repair"):
        own_mount.start()
    told = json.loads(own_mount.aspen("check", "--offline", "--repair", "--json", check=False))
    lost = {one["where"] for one in told["findings"] if one["part"] == "state"}
    assert {"files/docs/bytes", "files/docs/inode", "kv/app/host"} <= lost
    own_mount.start()
    assert (files / "docs/other").read_bytes() == b"content of the other"
    assert (files / "docs/inode").read_bytes() == b"content of the inode"
    assert read((files / "docs/bytes").read_bytes) is None, "lost bytes are no zeros"
    assert [path.read_bytes() for path in (files / "lost+found").iterdir()] == [b"content of the name-"]
    assert own_mount.aspen("kv", "ls").split() == [b"app/port"]
    (files / "docs/bytes").unlink()
    (files / "docs/inode").write_bytes(b"new")
    # The removed file is deleted once the kernel has forgotten it.
    assert wait_for(lambda: json.loads(own_mount.aspen("check", "--json", check=False))["clean"])


def test_a_repair_keeps_snapshots_and_names_one_that_has_lost_a_row(own_mount: Mount) -> None:
    keep_no_history(own_mount)
    files, old, large = (
        own_mount.mountpoint / "files",
        own_mount.mountpoint / ".snapshots/one/files",
        os.urandom(99_000),
    )
    (files / "small").write_bytes(b"former content")
    (files / "large").write_bytes(large)
    own_mount.aspen("snapshot", "create", "one")
    for path in files.iterdir():
        path.write_bytes(b"new")
    replace(finished(own_mount), b"former content", b"farmer content")
    assert b".snapshots/one: has lost 1 of" in own_mount.aspen("check", "--offline", "--repair", check=False)
    own_mount.start()
    assert (old / "large").read_bytes() == large
    assert read((old / "small").read_bytes) is None, "lost bytes are no zeros"
    own_mount.aspen("snapshot", "delete", "one")
    assert own_mount.aspen("check").endswith(b"clean\n")
