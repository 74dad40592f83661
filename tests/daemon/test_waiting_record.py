"""The record of the files whose writes wait in an outage."""

import shutil

import pytest

from aspenfs.daemon import waiting_record
from aspenfs.daemon.waiting_record import FileList
from aspenfs.host import paths


@pytest.mark.parametrize("uid", [0, 1000])
def test_the_record_of_a_client_outlasts_a_reboot_until_it_is_removed(tmp_path, monkeypatch, uid):
    monkeypatch.setattr("os.geteuid", lambda: uid)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setattr(paths, "ROOT_STATE_DIR", tmp_path / "lib/aspenfs")
    monkeypatch.setattr(paths, "runtime_path", lambda _: tmp_path / "run")
    own, other = (paths.client_directory(uid, mountpoint).path for mountpoint in ("/mnt/a", "/srv/a"))
    files = FileList(["files/report"])
    own.mkdir(parents=True)
    waiting_record.write(own, files)
    shutil.rmtree(tmp_path / "run")
    assert waiting_record.read(own) == files
    assert waiting_record.read(other) is None
    waiting_record.write(own, None)
    assert waiting_record.read(own) is None
