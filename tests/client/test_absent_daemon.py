"""The error for a missing daemon says so only if this host should have one."""

import os

import pytest

from aspenfs import errors
from aspenfs.client.connection import ControlClient
from aspenfs.host.state_directory import paths


def test_a_host_with_only_a_client_is_sent_to_a_member(tmp_path, monkeypatch):
    monkeypatch.setattr(paths, "ROOT_STATE_DIR", tmp_path / "absent")
    monkeypatch.setattr(paths, "runtime_path", lambda _: tmp_path)
    client = paths.client_directory(os.geteuid(), "/mnt/team").path
    node = paths.StateDirectory(tmp_path / "aspenfs")
    client.mkdir()
    node.path.mkdir()
    (client / "daemon.pid").touch()
    with pytest.raises(errors.Unreachable, match=r"^this host is a client"):
        ControlClient(str(node.control_socket)).call("mute.list")
    node.lock.touch()
    with pytest.raises(errors.Unreachable, match=r"^no daemon answers"):
        ControlClient(str(node.control_socket)).call("mute.list")
