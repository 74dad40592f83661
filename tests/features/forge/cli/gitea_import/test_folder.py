"""The folder of `--save-to` is private, holds only whole files, and no name or link leads out of it."""

import os
import subprocess

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from aspenfs.console.output import Failure
from aspenfs.features.forge.cli.gitea_import.folder import file_name, private_folder


@pytest.fixture
def folder(tmp_path):
    with private_folder(str(tmp_path / "saved")) as top, top.locked(["app"]) as own:
        yield own


def files_in(path):
    return {str(one.relative_to(path)): one.read_bytes() for one in path.rglob("*") if one.is_file()}


@given(st.text(max_size=300))
@example("..")
@example("a/../b\0\ud800")
@example("é" * 255)
def test_any_text_becomes_the_name_of_one_visible_file(text):
    name = file_name(text)
    assert 0 < len(name.encode()) <= 255
    assert name.isprintable()
    assert "/" not in name
    assert not name.startswith(".")
    assert file_name(name) == name


def test_an_ordinary_name_is_kept_and_a_long_one_keeps_its_extension():
    assert file_name("Größe 100% (2).tar.gz") == "Größe 100% (2).tar.gz"
    assert file_name("字" * 200 + ".tar.gz").endswith("字.tar.gz")


def test_no_part_of_a_path_leaves_the_folder(folder, tmp_path):
    folder.write(["..", "../../a"], [b"a"])
    folder.link(["..", "../../a"], [f"{tmp_path}/b"])
    assert files_in(tmp_path) == {
        "saved/app/_./_._.._a": b"a",
        f"saved/app/{str(tmp_path).replace('/', '_')}_b": b"a",
    }


def test_only_the_caller_has_access_whatever_the_umask(tmp_path):
    former = os.umask(0)
    try:
        with private_folder(str(tmp_path / "saved")) as top, top.locked(["app"]) as own:
            own.write(["a", "b"], [b"b"])
    finally:
        os.umask(former)
    modes = {one.name: one.stat().st_mode & 0o777 for one in tmp_path.rglob("*")}
    assert modes == {"saved": 0o700, "app": 0o700, "a": 0o700, "b": 0o600}


@pytest.mark.parametrize("mode", [0o750, 0o701, 0o1777])
def test_a_folder_that_is_open_to_others_is_refused_and_keeps_its_mode(tmp_path, mode):
    tmp_path.chmod(mode)
    with pytest.raises(Failure, match="accessible to other users") as raised, private_folder(str(tmp_path)):
        pass
    assert f"chmod 700 {tmp_path}" in raised.value.advice
    assert tmp_path.stat().st_mode & 0o7777 == mode


@pytest.mark.needs("root")
def test_a_folder_of_another_user_is_refused(folder, tmp_path):
    theirs = tmp_path / "saved/app/theirs"
    theirs.mkdir(0o700)
    os.chown(theirs, 65534, 65534)
    with pytest.raises(Failure, match="theirs belongs to another user"), private_folder(str(theirs)):
        pass
    with pytest.raises(Failure, match="theirs belongs to another user"):
        folder.write(["theirs", "a"], [b"a"])


def test_no_symbolic_link_is_followed(folder, tmp_path):
    outside = tmp_path / "outside"
    outside.mkdir(0o700)
    (outside / "file").write_bytes(b"outside")
    for name, target in (("folder", outside), ("file", outside / "file"), ("linked", outside / "file")):
        (tmp_path / "saved/app" / name).symlink_to(target)
    with pytest.raises(Failure, match="symbolic link"), private_folder(f"{tmp_path}/saved/app/folder/"):
        pass
    with pytest.raises(Failure, match="app/folder is a symbolic link"):
        folder.write(["folder", "file"], [b"new"])
    assert (folder.read(["file"]), folder.sizes([])) == (None, {})
    folder.update(["file"], b"new")
    folder.link(["file"], ["linked"])
    assert files_in(outside) == {"file": b"outside"}
    assert (tmp_path / "saved/app/linked").read_bytes() == b"new"


def test_a_file_has_its_name_only_when_it_is_whole(folder, tmp_path):
    def interrupted():
        yield bytes(100_000)
        assert (tmp_path / "saved/app/a").read_bytes() == b"old"
        raise KeyboardInterrupt

    folder.write(["a"], [b"old"])
    with pytest.raises(KeyboardInterrupt):
        folder.write(["a"], interrupted())
    assert files_in(tmp_path) == {"saved/app/a": b"old"}


def test_a_second_import_of_the_repository_is_kept_out_and_one_of_another_is_not(folder, tmp_path):
    with private_folder(str(tmp_path / "saved")) as top:
        with pytest.raises(Failure, match="another import"), top.locked(["app"]):
            pass
        with top.locked(["lib"]) as other:
            other.write(["a"], [b"a"])
    assert files_in(tmp_path) == {"saved/lib/a": b"a"}


@pytest.mark.mount
def test_a_full_disk_is_named_and_gets_its_space_back(tmp_path):
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m,mode=700", "none", tmp_path], check=True)
    try:
        with private_folder(str(tmp_path)) as top, top.locked(["app"]) as own:
            with pytest.raises(Failure, match=f"cannot save to {tmp_path}/app/large: No space") as raised:
                own.write(["large"], [bytes(2 << 20)])
            assert "free some space" in raised.value.advice
            assert files_in(tmp_path) == {}
    finally:
        subprocess.run(["umount", "-l", tmp_path], check=True)
