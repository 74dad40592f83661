"""forge/ refuses what would harm others: damaged objects, refs that lead nowhere, locks that hold no ref."""

import errno
import hashlib
import itertools
import os
import re
import struct
import subprocess
import zlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.forge.gits import commit, git, make, refused
from tests.support.mount.forking.confinement import IS_HIDDEN
from tests.support.mount.mounting import Mount

_numbers = itertools.count(1)


@pytest.fixture
def bare(mount: Mount) -> Iterator[Path]:
    """A repository with three commits on main. At the end it is whole, and the mount answers."""
    path = Path(mount.aspen("forge", "create", f"refusals{next(_numbers)}").decode().strip())
    work = make(mount.base / path.stem, 3)
    git(work, "push", "-q", str(path), "main")
    yield path
    assert git(path, "fsck", "--full", "--strict", "--no-dangling") == ""
    assert git(path, "rev-list", "--count", "main") >= "3"


@pytest.fixture
def work(mount: Mount, bare: Path) -> Path:
    return mount.base / bare.stem


def lock(path: Path, content: bytes) -> Path:
    """A lock file beside `path`, made as git does it."""
    locked = path.with_name(path.name + ".lock")
    handle = os.open(locked, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o444)
    os.write(handle, content)
    os.close(handle)
    return locked


def fails_with(code: int, source: Path, target: Path) -> None:
    with pytest.raises(OSError, match=re.escape(f"[Errno {code}]")):
        source.rename(target)
    assert source.exists()


# --- refs ---


@pytest.mark.parametrize(
    "content", [b"", b"garbage\n", b"0" * 39, b"0" * 41, b"0" * 40 + b"\n\n", b"ref: x\n"]
)
def test_a_lock_without_a_ref_changes_nothing_and_stays(bare: Path, content: bytes) -> None:
    before = git(bare, "rev-parse", "main")
    locked = lock(bare / "refs/heads/main", content)
    fails_with(errno.EINVAL, locked, bare / "refs/heads/main")
    locked.unlink()
    assert git(bare, "rev-parse", "main") == before


def test_a_ref_to_a_missing_object_is_refused(bare: Path) -> None:
    locked = lock(bare / "refs/heads/new", b"1" * 40 + b"\n")
    fails_with(errno.EINVAL, locked, bare / "refs/heads/new")
    locked.unlink()
    assert git(bare, "for-each-ref", "refs/heads/new") == ""


def test_whoever_loses_keeps_his_lock_and_the_winner_his_value(bare: Path, work: Path) -> None:
    """packed-refs is another way to the same ref, which no lock file of ours guards."""
    old, older = git(bare, "rev-parse", "main"), git(bare, "rev-parse", "main~2")
    locked = lock(bare / "refs/heads/main", older.encode() + b"\n")
    text = (bare / "packed-refs").read_text()
    packed_lock = lock(bare / "packed-refs", b"")
    new = bare / "packed-refs.new"
    new.write_text(text.replace(old, git(bare, "rev-parse", "main~1")))
    fails_with(errno.EINVAL, new, bare / "refs/heads/main")  # not the file that locks it
    locked.unlink()
    locked = lock(bare / "refs/heads/main", older.encode() + b"\n")
    new.rename(bare / "packed-refs")
    packed_lock.unlink()
    fails_with(errno.ESTALE, locked, bare / "refs/heads/main")
    locked.unlink()
    assert git(bare, "rev-parse", "main") == git(work, "rev-parse", "main~1")
    git(work, "push", "-q", str(bare), "main")


def test_a_descriptor_of_a_former_lock_does_not_write_into_the_next_one(bare: Path) -> None:
    locked = bare / "refs/heads/main.lock"
    former = os.open(locked, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o444)
    locked.unlink()
    lock(bare / "refs/heads/main", b"mine")
    os.write(former, b"xxxx")
    os.close(former)
    assert locked.read_bytes() == b"mine"
    locked.unlink()


def test_a_lock_ends_with_its_process(bare: Path) -> None:
    locked = str(bare / "refs/heads/main.lock")
    script = f"import os; os.open({locked!r}, os.O_CREAT | os.O_EXCL); os.kill(os.getpid(), 9)"
    subprocess.run(["python3", "-c", script], check=False, timeout=20)
    old, new = git(bare, "rev-parse", "main", "main~1").split()
    if IS_HIDDEN:  # as on a disk
        assert "File exists" in refused(bare, "update-ref", "refs/heads/main", new, old)
        os.unlink(locked)
    git(bare, "update-ref", "refs/heads/main", new, old)
    git(bare, "update-ref", "refs/heads/main", old, new)


def test_a_ref_cannot_be_a_part_of_the_name_of_another_one(bare: Path) -> None:
    assert "exists" in refused(bare, "update-ref", "refs/heads/main/below", "main")
    git(bare, "update-ref", "refs/heads/a/b", "main")
    assert refused(bare, "update-ref", "refs/heads/a", "main")
    git(bare, "update-ref", "-d", "refs/heads/a/b")
    git(bare, "update-ref", "refs/heads/a", "main")


# --- objects ---


def place_object(bare: Path, name: str, data: bytes, *, by_link: bool) -> None:
    """As git stores a loose object."""
    directory = bare / "objects" / name[:2]
    directory.mkdir(exist_ok=True)
    temporary = directory / "tmp_obj_test"
    temporary.write_bytes(data)
    try:
        if by_link:
            os.link(temporary, directory / name[2:])
        else:
            temporary.rename(directory / name[2:])
    finally:
        temporary.unlink(missing_ok=True)


@pytest.mark.parametrize("by_link", [True, False])
def test_a_loose_object_must_be_what_its_name_says(mount: Mount, bare: Path, by_link: bool) -> None:
    plain = b"blob 6\0right\n"
    name = hashlib.sha1(plain).hexdigest()
    packed = zlib.compress(plain)
    wrong = [
        b"",
        b"garbage",
        packed[:-3],
        packed + b"x",
        zlib.compress(b"blob 6\0wrong\n"),
        zlib.compress(b"blob 7\0right\n"),
        zlib.compress(b"x" * 100),
    ]
    for data in wrong:
        with pytest.raises(OSError, match="Errno 5"):
            place_object(bare, name, data, by_link=by_link)
        assert not (bare / "objects" / name[:2] / name[2:]).exists()
    assert mount.new_log().count(f": object {name}: corrupt") == 7
    place_object(bare, name, packed, by_link=by_link)
    assert git(bare, "cat-file", "-p", name) == "right"
    git(bare, "update-ref", "refs/tags/blob", name)


def parts_of(work: Path, bare: Path) -> tuple[Path, Path]:
    """A pack with its index, of a commit that the forge does not have yet."""
    commit(work, "new", f"{next(_numbers)}")
    packs = work / ".git/packs"
    packs.mkdir(exist_ok=True)
    name = git(work, "pack-objects", "--revs", "-q", str(packs / "pack"), stdin=b"main\n^main~1\n")
    return packs / f"pack-{name}.pack", packs / f"pack-{name}.idx"


def place_pack(bare: Path, name: str, pack: bytes, index: bytes) -> None:
    """As `git repack` does it: the index comes last."""
    target = bare / "objects/pack"
    for kind, data in (("pack", pack), ("idx", index)):
        (target / f"tmp_{kind}").write_bytes(data)
    (target / "tmp_pack").rename(target / f"{name}.pack")
    try:
        (target / "tmp_idx").rename(target / f"{name}.idx")
    finally:
        for left in (f"{name}.pack", "tmp_idx"):
            (target / left).unlink(missing_ok=True)


def test_a_pack_must_be_whole_and_its_index_its_own(mount: Mount, bare: Path, work: Path) -> None:
    first, second = parts_of(work, bare), parts_of(work, bare)
    pack, index = (path.read_bytes() for path in first)
    damaged = bytearray(pack)
    damaged[len(pack) // 2] ^= 1
    for wrong, its in (
        (pack[:-30], index),
        (bytes(damaged), index),
        (pack, second[1].read_bytes()),
        (b"", index),
    ):
        with pytest.raises(OSError, match="Errno 5"):
            place_pack(bare, first[0].stem, wrong, its)
        assert not (bare / "objects/pack" / first[1].name).exists()
    assert mount.new_log().count("ERROR aspenfs.fuse.operations rename: pack") == 4
    place_pack(bare, first[0].stem, pack, index)
    assert (bare / "objects/pack" / first[0].name).read_bytes() == pack
    assert (bare / "objects/pack" / first[1].name).read_bytes() == index


def bomb(size: int) -> bytes:
    """A pack with one blob of `size` zeros."""
    head: list[int] = []
    left = size >> 4
    byte = 3 << 4 | size & 15
    while left:
        head.append(byte | 0x80)
        byte, left = left & 0x7F, left >> 7
    head.append(byte)
    stream = zlib.compressobj(wbits=-zlib.MAX_WBITS)
    block = stream.compress(bytes(1 << 20)) + stream.flush(zlib.Z_FULL_FLUSH)
    adler = struct.pack(">HH", size % 65521, 1)
    data = b"\x78\x9c" + block * (size >> 20) + stream.flush() + adler
    body = b"PACK" + struct.pack(">II", 2, 1) + bytes(head) + data
    return body + hashlib.sha1(body).digest()


def test_a_small_pack_that_inflates_to_gigabytes_is_refused(mount: Mount, bare: Path) -> None:
    pack = bomb(2 << 30)
    assert len(pack) < 16 << 20
    with pytest.raises(OSError, match=f"Errno {errno.EIO}"):
        place_pack(bare, "pack-" + pack[-20:].hex(), pack, b"")
    assert f"inflates to {2 << 30} bytes" in mount.new_log()


# --- what a client's housekeeping does ---


def test_gc_repack_and_prune_of_a_client_delete_nothing(bare: Path, work: Path) -> None:
    lost = commit(work, "lost", "of no branch soon")
    git(work, "push", "-q", str(bare), "main:refs/heads/other")
    git(work, "push", "-q", str(bare), ":refs/heads/other")
    loose = git(bare, "hash-object", "-w", "--stdin", stdin=b"of nobody")
    git(bare, "repack", "-a", "-d", "-q")
    git(bare, "prune", "--expire=now")
    git(bare, "pack-refs", "--all", "--prune")
    git(bare, "gc", "-q", "--prune=now")
    assert git(bare, "cat-file", "-t", lost) == "commit"
    assert git(bare, "cat-file", "-p", loose) == "of nobody"
    assert git(bare, "for-each-ref", "--format=%(refname)") == "refs/heads/main"


def test_what_git_does_not_make_cannot_be_made(bare: Path) -> None:
    for name in (
        "x",
        "hooks/update",
        "description.lock",
        "objects/pack/x",
        "refs/heads/direct",
        "objects/info/alternates",
    ):
        with pytest.raises(PermissionError):
            (bare / name).write_text("x")
    assert refused(bare, "config", "core.bare", "false")
    assert refused(bare, "worktree", "add", str(bare.parent.parent / "files/tree"), "main")


# --- pushes of several refs ---

REFUSED_REFS = ["+main~2:refs/heads/kept", ":kept", "main:refs/for/none", "main:refs/for/a"]


@pytest.fixture
def guarded(mount: Mount, bare: Path, work: Path) -> Path:
    """The repository with four more branches at main~1, of which `kept` is protected."""
    git(work, "push", "-q", str(bare), *(f"main~1:refs/heads/{name}" for name in ("a", "kept", "old", "z")))
    mount.aspen("forge", "set", bare.stem, "--protect", "kept")
    return bare


def test_a_refused_transaction_changes_no_ref(guarded: Path, work: Path) -> None:
    before = git(guarded, "for-each-ref")
    for bad in REFUSED_REFS:
        refused(work, "push", "--atomic", str(guarded), "main:a", bad, ":old", "main:z")
        assert git(guarded, "for-each-ref") == before, bad
    git(work, "push", "--atomic", str(guarded), "main:a", "main:refs/for/kept", ":old", "main:z")
    assert git(guarded, "rev-parse", "a", "z", "refs/patches/1/head") == git(work, "rev-parse", *["main"] * 3)


def test_a_refused_deletion_of_many_refs_deletes_none(guarded: Path) -> None:
    names = [f"refs/heads/b{number}" for number in range(101)]
    git(guarded, "update-ref", "--stdin", stdin="".join(f"create {name} main\n" for name in names).encode())
    before, lines = git(guarded, "for-each-ref"), [f"delete {name}\n" for name in (*names, "refs/heads/kept")]
    refused(guarded, "update-ref", "--stdin", stdin="".join(lines).encode())
    assert git(guarded, "for-each-ref") == before


def test_the_hook_refuses_single_refs_with_their_reasons(guarded: Path, work: Path, tmp_path: Path) -> None:
    """Older gits run no hooks from the configuration, so this one is put into a file."""
    hook = tmp_path / "update"
    hook.write_text(f'#!/bin/sh\n{git(guarded, "config", "hook.forge.command")} "$@"\n')
    hook.chmod(0o755)
    push = ("push", f"--receive-pack=git -c core.hooksPath={tmp_path} receive-pack", str(guarded))
    before = git(guarded, "for-each-ref")
    reasons = ["only be fast-forwarded", "not deleted", "no such branch", "no new commits"]
    for bad, reason in zip(REFUSED_REFS, reasons, strict=True):
        assert reason in refused(work, *push, "--atomic", "main:a", bad, ":old")
    assert git(guarded, "for-each-ref") == before
    printed = refused(work, *push, "main:a", ":kept", ":old", "main:refs/for/z")
    assert (printed.count("(hook declined)"), printed.count("rejected")) == (1, 1)
    assert git(guarded, "rev-parse", "a", "refs/patches/1/head") == git(work, "rev-parse", "main", "main")
    assert git(guarded, "branch", "--list", "old", "kept") == "kept"
    with (
        (guarded / "hooks/verdict").open("r+b", buffering=0) as file,
        pytest.raises(OSError, match="Errno 22"),
    ):
        file.write(b"nonsense")


def test_a_mirror_clone_pushes_back_without_changing_the_refs_of_patches(guarded: Path, work: Path) -> None:
    git(work, "push", str(guarded), "main:refs/for/a")
    git(work, "clone", "--mirror", str(guarded), str(mirror := work / "mirror"))
    git(mirror, "branch", "-m", "old", "new")
    git(mirror, "push", "--mirror", "--atomic")
    refused(mirror, "push", str(guarded), "main~:refs/patches/1/head")
    assert git(guarded, "for-each-ref") == git(mirror, "for-each-ref")


def test_a_shallow_fetch_sets_no_ref_and_a_complete_one_can_follow(bare: Path, work: Path) -> None:
    for text in "ab":
        commit(work, "g", text)
    refused(bare, "fetch", "--depth=1", f"file://{work}", "main:cut")
    assert git(bare, "branch", "--list", "cut") == ""
    git(bare, "fetch", f"file://{work}", "main:cut")
