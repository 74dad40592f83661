"""Only the user's own file can say what a login reads or runs."""

import msgpack
import pytest

from aspenfs import errors
from aspenfs.features.client_mounts.core import credentials
from aspenfs.features.client_mounts.core.credentials import ClientCredentials, ClientLogin
from aspenfs.features.client_mounts.service.client import credentials_file
from aspenfs.formats import pasted_text

LOGIN = ClientLogin("jwt", "jwt", "ci", ("command", "true"), ())
MADE = ClientCredentials("demo", "builds", "", "", ("a:1",), (bytes(32),), False, LOGIN)


def test_a_pasted_line_cannot_carry_a_login():
    line = pasted_text.encode(credentials.PREFIX, msgpack.packb(tuple(MADE)))
    assert credentials.decode(line.encode()) == MADE._replace(login=None)


def test_a_login_is_refused_from_a_file_that_others_can_write(tmp_path):
    credentials_file.write(path := tmp_path / "client", MADE)
    assert credentials_file.read(path) == MADE
    path.chmod(0o620)
    with pytest.raises(errors.InvalidArgument, match="writable by other users"):
        credentials_file.read(path)
