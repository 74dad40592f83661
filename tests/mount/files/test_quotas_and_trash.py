"""Quotas and the trash through a kernel and the `aspen` command."""

import errno
import json
import os
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from typing import Any

import pytest
from click.testing import CliRunner

from aspenfs.cli.aspen import aspen
from tests.support.mount.mounting import Mount


def _aspen(mount: Mount, *arguments: object, exit_code: int = 0) -> str:
    result = CliRunner().invoke(aspen, ["--state-dir", str(mount.state), *map(str, arguments)])
    assert result.exit_code == exit_code, result.output
    return result.output


def _json(mount: Mount, *arguments: object) -> Any:
    return json.loads(_aspen(mount, *arguments, "--json"))


def test_quota_holds_after_a_crash_and_shows_in_df_of_a_subtree_mount(own_mount: Mount) -> None:
    mount, top = own_mount, own_mount.mountpoint
    home = top / "files/home"
    home.mkdir()
    (home / "a").write_bytes(bytes(1 << 19))
    assert "50%" in _aspen(mount, "quota", "set", home, "--bytes", "1M")
    assert _json(mount, "quota", "set", "files/home/", "--inodes", 10)["bytes_max"] == 1 << 20
    assert os.statvfs(home / "a").f_files == 10 < os.statvfs(top / "cluster").f_files
    (home / "b").write_bytes(bytes(1 << 18))
    with pytest.raises(OSError, match=os.strerror(errno.EXDEV)):
        os.link(home / "a", top / "files/a")
    for outside in (top / "kv", mount.base, ""):
        assert "is not in files/" in _aspen(mount, "quota", "remove", outside, exit_code=1)
    _aspen(mount, "quota", "set", home, exit_code=2)
    _aspen(mount, "quota", "set", home, "--bytes", "99999999T", exit_code=2)

    mount.kill()
    mount.start(spec="demo:/files/home")
    df = os.statvfs(top)
    assert (df.f_blocks * df.f_frsize, df.f_bavail * df.f_frsize) == (1 << 20, 1 << 18)
    assert (df.f_files, df.f_ffree) == (10, 7)
    assert _json(mount, "quota", "list")["quotas"] == [
        {"path": "files/home", "bytes": 3 << 18, "bytes_max": 1 << 20, "inodes": 3, "inodes_max": 10}
    ]
    with pytest.raises(OSError, match=os.strerror(errno.EDQUOT)):
        (top / "c").write_bytes(bytes(1 << 19))
    _aspen(mount, "check")
    _json(mount, "quota", "remove", top)
    (top / "c").write_bytes(bytes(1 << 19))
    assert "no quotas" in _aspen(mount, "quota", "list")


def test_restored_tree_shows_at_once_although_the_kernel_saw_it_go(own_mount: Mount) -> None:
    mount, project = own_mount, own_mount.mountpoint / "files/project"
    assert "the trash is off" in _aspen(mount, "trash", "keep")
    assert _json(mount, "trash", "keep", "1h") == {"retention_ms": 3_600_000}
    file = project / "src" / os.fsdecode(b"\xff")
    file.parent.mkdir(0o700, parents=True)
    file.write_text("text")
    working_directory = os.open(project, os.O_RDONLY)
    try:
        shutil.rmtree(project)
        assert not project.exists()
        assert os.listdir(project.parent) == []
        assert "3 items, 4 B; removed files are kept for 1h" in _aspen(mount, "trash", "list")
        assert _json(mount, "trash", "list", project)["items"][0]["path_encoding"] == "base64"
        named = "files/project\nfiles/project/src\nfiles/project/src/\\xff\nwould restore 3 items\n"
        assert _aspen(mount, "trash", "restore", project, "--dry-run") == named
        assert not project.exists()
        result = _json(mount, "trash", "restore", project)
        assert [item["path"] for item in result.pop("items")][:2] == ["files/project", "files/project/src"]
        assert result == {"restored": 3, "left": 0, "skipped": [], "dry_run": False}
        assert project.exists()  # first, since a listing would correct the kernel's cache
        assert os.listdir(project.parent) == ["project"]
        assert (file.read_text(), file.stat().st_nlink, file.parent.stat().st_mode) == ("text", 1, 0o40700)
    finally:
        os.close(working_directory)

    file.unlink()
    file.write_text("new")
    assert "is in use" in _aspen(mount, "trash", "restore", project, exit_code=1)
    _aspen(mount, "check")
    _aspen(mount, "trash", "empty", exit_code=2)
    assert _json(mount, "trash", "empty", "--older-than", "1h") == {"deleted": 0}
    assert _aspen(mount, "trash", "empty", "--all") == "deleted 1 item\n"
    mount.assert_healthy()


_THREADS = """import os, sys, threading
for path in sys.argv[1:]:
    thread = threading.Thread(target=os.unlink, args=[path])
    thread.start()
    thread.join()"""


def test_restore_undoes_one_command_and_no_cleanup_of_sqlite_or_git(own_mount: Mount) -> None:
    mount, app = own_mount, own_mount.mountpoint / "files/app"
    _aspen(mount, "trash", "keep", "1h")
    app.mkdir()

    def run(script: str) -> None:
        environment = {**os.environ, "PYTHON": sys.executable, "THREADS": _THREADS}
        subprocess.run(["sh", "-ec", script], cwd=app, env=environment, check=True, timeout=120)

    def restored() -> list[str]:
        items = _json(mount, "trash", "restore", app)["items"]
        return sorted(item["path"].removeprefix("files/app/") for item in items)

    with closing(sqlite3.connect(app / "db", isolation_level=None)) as database:
        database.execute("create table t (x)")
        (app / "notes").write_text("text")
        database.execute("insert into t values (0)")
        (app / "notes").unlink()
        assert restored() == ["notes"]
        commands = (
            "rm a.txt b.txt",
            "find . -name '*.txt' -delete",
            "find . -name '*.txt' -exec rm {} ';'",
            "find . -name '*.txt' -exec sh -c 'rm $0; true' {} ';'",
            "echo *.txt | xargs -n 1 -P 2 rm",
            '"$PYTHON" -c "$THREADS" *.txt',
        )
        for command in commands:
            run(f"touch a.txt b.txt old; rm old; {command}")
            database.execute("insert into t values (0)")
            assert restored() == ["a.txt", "b.txt"], command
        assert database.execute("select count(*) from t").fetchone() == (1 + len(commands),)

    commit = "git -c user.name=a -c user.email=a@example.net commit -q --allow-empty -m text"
    run(f"git init -q --template=; {commit}")
    before = sorted(app.rglob("*"))
    run("rm -r ../app")
    restored()
    assert sorted(app.rglob("*")) == before
    run(commit)
    mount.assert_healthy()
