"""The check before an upgrade names each file that a daemon reads by itself and could no longer decode."""

import os
import subprocess

import pytest

from aspenfs.cli.unattended_files import decoding_errors
from aspenfs.daemon.mount_options import parse_mount
from aspenfs.features.client_mounts.core.credentials import ClientCredentials, ClientLogin
from aspenfs.features.client_mounts.service import credentials_file
from aspenfs.host.paths import StateDirectory


@pytest.fixture
def state(tmp_path):
    """Holds all files. The daemon's environment names the identity, relative to its working directory."""
    (tmp_path / "backup-recipients").write_text("age1x\n")
    (tmp_path / "hooks.toml").write_text(f'webhook.ca_file = "{tmp_path}/ca.pem"\r\n', "utf-8-sig")
    (tmp_path / "boot.yaml").write_text("sops: {}\n")
    for name in ("ca.pem", "age.key", "proof"):
        (tmp_path / name).write_text("hush\n")
    login = ClientLogin("jwt", "jwt", "ci", ("file", f"{tmp_path}/proof"), ())
    saved = ClientCredentials("demo", "all", "", "", ("a:1",), (bytes(32),), login=login)
    credentials_file.write(tmp_path / "client", saved)
    environment = {**os.environ, "SOPS_AGE_KEY_FILE": "age.key"}
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, cwd=tmp_path, env=environment) as daemon:
        StateDirectory(tmp_path).pid.write_text(str(daemon.pid))
        yield tmp_path


def found(state):
    messages = []
    for words in (f"hooks={state}/hooks.toml,unseal={state}/boot.yaml", f"client={state}/client"):
        options = parse_mount("demo", "/mnt/demo", [f"{words},state_dir={state}"], environ={}, uid=0)
        messages += decoding_errors(StateDirectory(state), options)
    return messages


@pytest.mark.parametrize(
    "name", ["backup-recipients", "hooks.toml", "ca.pem", "boot.yaml", "age.key", "client", "proof"]
)
def test_a_file_in_utf_16_is_named_with_its_remedy(state, name):
    assert found(state) == []
    (state / name).write_text((state / name).read_text(), "utf-16")
    (message,) = found(state)
    assert message.startswith(f"{state}/{name}: not UTF-8 text")
    assert "iconv" in message


def test_files_that_are_missing_unused_or_pipes_do_not_count(state):
    (state / "backup-recipients").unlink()
    (state / "ca.pem").unlink()
    os.mkfifo(state / "ca.pem")
    (state / "boot.yaml").write_text("AGE-SECRET-KEY-1X\n")
    (state / "age.key").write_text("unused", "utf-16")
    assert found(state) == []
