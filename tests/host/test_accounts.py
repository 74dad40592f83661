"""The accounts of ASPEN_ACCOUNTS_DIR."""

import os
import subprocess

import pytest

from aspenfs.host import accounts


def test_the_files_give_the_answers_of_the_c_library(monkeypatch):
    listed = subprocess.check_output(["getent", "-s", "files", "passwd"], text=True).splitlines()
    users = [field for line in listed for field in line.split(":")[:3:2]] + ["no such user", "4000000000"]
    expected = [*map(accounts.find_account, users)]
    monkeypatch.setenv(accounts.DIRECTORY_VARIABLE, "/etc")
    assert [*map(accounts.find_account, users)] == expected
    assert len(accounts.getpwall()) == len(listed)


def test_a_replaced_file_counts_at_once_and_a_lost_one_forgets_nobody(tmp_path, monkeypatch):
    monkeypatch.setenv(accounts.DIRECTORY_VARIABLE, str(tmp_path))
    (tmp_path / "passwd").write_bytes(
        b"#bob:x:8:8:::\n\n+::0:0:::\nbad:x:y:1:::\nann:x:7:7:\xe9:/:/bin/sh\r\n"
    )
    (tmp_path / "group").write_bytes(b"ops:x:9:joanna\n")
    assert [one.pw_name for one in accounts.getpwall()] == ["ann"]
    assert accounts.find_account("7") == (7, "ann", ("7",))
    with pytest.raises(KeyError):
        accounts.getpwnam("daemon")  # which the image has
    (tmp_path / "new").write_bytes(b"ops:x:9:bo,ann\n")
    os.replace(tmp_path / "new", tmp_path / "group")
    (tmp_path / "passwd").unlink()
    assert accounts.find_account("ann") == (7, "ann", ("7", "9", "ops"))
