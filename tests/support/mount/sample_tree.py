"""A tree with each kind of file, and what a backup or a snapshot must keep of it."""

import hashlib
import os
from pathlib import Path


def tree(root: Path) -> dict[str, tuple[object, ...]]:
    """Every name below `root` with what a program can see of it, times in ns."""
    found: dict[str, tuple[object, ...]] = {}
    for directory, names, files in os.walk(root):
        for name in names + files:
            path = Path(directory, name)
            status = path.lstat()
            content = b""
            if path.is_symlink():
                content = os.fsencode(os.readlink(path))
            elif path.is_file():
                content = hashlib.sha256(path.read_bytes()).digest()
            keys = [] if path.is_symlink() else os.listxattr(path)
            attributes = {key: os.getxattr(path, key) for key in keys}
            size = 0 if path.is_dir() and not path.is_symlink() else status.st_size
            what = status.st_mode, status.st_nlink, size, status.st_mtime_ns, status.st_uid, status.st_gid
            found[str(path.relative_to(root))] = (*what, content, attributes)
    return found


def fill(files: Path) -> None:
    (files / "deep/er").mkdir(parents=True)
    for number in range(40):
        (files / "deep" / f"small{number}").write_bytes(b"%d" % number * 100)
    for number in range(4):
        (files / "deep/er" / f"large{number}").write_bytes(os.urandom(1_500_000 + number))
    with open(files / "sparse", "wb") as sparse:
        sparse.write(b"begin")
        sparse.seek(5 << 20)
        sparse.write(b"end")
    os.link(files / "sparse", files / "deep/link")
    (files / "symbolic").symlink_to("deep/er")
    os.setxattr(files / "deep/small1", "user.note", b"kept")
    os.mkfifo(files / "pipe")
    os.chown(files / "deep/small2", 1000, 1001)
    os.chmod(files / "deep/small2", 0o4750)
    with open(files / "deep/er/large0", "r+b") as patched:  # leaves extents that begin within a chunk
        patched.seek(70_000)
        patched.write(b"patch")
    (files / "deep/er").chmod(0o550)
