"""Commands find the node that the systemd unit runs, and never another cluster in place of a stopped one."""

import subprocess
from pathlib import Path

import pytest

from aspenfs.host.state_directory import identity, paths
from aspenfs.host.systemd import unit_states


@pytest.mark.parametrize(
    "text",
    [
        "ASPEN_STATE_DIR=/old\r\n ASPEN_STATE_DIR = /srv/a b/ \r\n#ASPEN_STATE_DIR=/not\r\n",
        'ASPEN_OPTIONS=\nASPEN_STATE_DIR="/srv/a b"',
        r'ASPEN_OPTIONS="rw,state_dir=\"/srv/a b\""',
        "ASPEN_OPTIONS=rw,\\\nstate_dir=/srv/a\\ b\n",
        "ASPEN_OPTIONS='rw,state_dir=\"/srv/a b\",noatime'\nASPEN_STATE_DIR=/not",
    ],
)
def test_the_state_directory_is_read_as_systemd_reads_it(tmp_path, text):
    (tmp_path / "mnt.conf").write_text(text)
    (tmp_path / "other.conf").write_text("ASPEN_OPTIONS=noatime")
    assert unit_states(tmp_path) == {Path("/srv/a b")}
    generator = Path(paths.__file__).parents[2] / "system/aspenfs-generator"
    subprocess.run(["env", f"ASPEN_CONFIGURATION_DIR={tmp_path}", "sh", generator, tmp_path], check=True)
    assert '="/srv/a b"' in (tmp_path / "aspenfs@mnt.service.d/state-directory.conf").read_text()


@pytest.mark.parametrize(
    ("nodes", "meant"),
    [
        ({}, "usual"),
        ({"a": "1"}, "a"),
        ({"usual": "1", "a": "1", "b": "2"}, "a"),
        ({"usual": "1", "a": "2"}, "usual"),
        ({"a": "1", "b": "2"}, "usual"),
    ],
)
def test_a_command_follows_the_unit_only_if_there_is_no_doubt(tmp_path_factory, monkeypatch, nodes, meant):
    top = tmp_path_factory.mktemp("u")
    monkeypatch.setattr(paths, "ROOT_STATE_DIR", top / "usual")
    monkeypatch.setattr(paths, "ROOT_CONFIGURATION_DIR", top)
    for name in "ab":
        (top / f"{name}.conf").write_text(f"ASPEN_STATE_DIR={top / name}")
    for name, node in nodes.items():
        (top / name).mkdir()
        (top / name / identity.FILE_NAME).write_text(node)
    assert paths.find_node({}, 0).control_socket == paths.choose_socket({}, 0) == top / meant / "ctl.sock"
    assert paths.find_node({"ASPEN_STATE_DIR": "/named"}, 0).path == Path("/named")
    assert paths.state_directory({}, 0).path == top / "usual", "a mount does not follow another unit"
