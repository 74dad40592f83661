"""A darcs repository in files/ works with stock darcs."""

from pathlib import Path

from tests.support.forge.gits import run
from tests.support.mount.mounting import Mount


def test_darcs_records_pushes_pulls_and_checks(mount: Mount, tmp_path: Path) -> None:
    def darcs(directory: Path, *arguments: str) -> bytes:
        done = run(directory, "darcs", *arguments, HOME=str(tmp_path), DARCS_EMAIL="a@example.org")
        assert not done.returncode, done.stdout
        return done.stdout

    def record(directory: Path, name: str) -> None:
        (directory / name).write_text(f"{name}\n")
        darcs(directory, "record", "--all", "--look-for-adds", "--name", name)

    shared, local = mount.mountpoint / "files/darcs", tmp_path / "local"
    darcs(shared.parent, "init", shared.name)
    record(shared, "first")
    darcs(tmp_path, "clone", str(shared), local.name)
    darcs(local, "move", "first", "moved")
    record(local, "pushed")
    record(shared, "pulled")
    darcs(local, "push", "--all")
    darcs(local, "pull", "--all")
    darcs(shared, "optimize", "clean")
    assert b"is consistent" in darcs(shared, "check")
    for one in (shared, local):
        files = {path.name: path.read_text() for path in one.iterdir() if path.is_file()}
        assert files == {"moved": "first\n", "pushed": "pushed\n", "pulled": "pulled\n"}
