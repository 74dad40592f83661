"""What `aspen backup continuous` prints for a daemon's answer. `tests/mount/backup/` has real daemons."""

from unittest.mock import Mock

import pytest

from aspenfs.cli.backup import backup_continuous

AMAZON = ""
OWN_STORE = "https://s3.example.net"


@pytest.mark.parametrize(
    ("former", "present", "shell"),
    [
        (OWN_STORE, OWN_STORE, ""),
        (OWN_STORE, AMAZON, f" with the AWS settings for {OWN_STORE}"),
        (AMAZON, OWN_STORE, " with the AWS settings for Amazon"),
    ],
)
def test_the_way_back_to_another_provider_names_its_settings(former, present, shell, capsys):
    left = {"url": "s3://backups/demo", "endpoint": former}
    client = Mock()
    client.call.return_value.result = {"request": 2, "has_new_key": False, "left": left}
    backup_continuous._start(client, {"endpoint": present})
    assert f"to return, run{shell}: aspen backup continuous s3://backups/demo" in capsys.readouterr().err
