"""When `aspen run` turns from a mount to a login, which may be at another cluster."""

import pytest

from aspenfs.console.output import Failure
from aspenfs.features.secrets.cli.run.command import _check_mount_has_none
from aspenfs.features.secrets.cli.run.variables import Secret


def test_a_mount_that_shows_the_engine_decides_unless_an_address_is_named(tmp_path, monkeypatch):
    monkeypatch.delenv("ASPEN_ADDRESS", raising=False)
    placed = [Secret(f"{tmp_path}/secret/app/db")]
    arguments = [Secret("secret/app/db")], placed, FileNotFoundError(2, "missing", placed[0].path)
    _check_mount_has_none(*arguments)
    (tmp_path / "secret").mkdir()
    with pytest.raises(Failure, match="secret/app/db: missing"):
        _check_mount_has_none(*arguments)
    monkeypatch.setenv("ASPEN_ADDRESS", "localhost:8200")
    _check_mount_has_none(*arguments)
