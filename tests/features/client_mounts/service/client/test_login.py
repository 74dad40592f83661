"""A client's failing login is repeated ever more rarely."""

import time

import pytest
import trio

from aspenfs import errors
from aspenfs.features.client_mounts.core.credentials import ClientLogin
from aspenfs.features.client_mounts.service.client.login import ClientToken


def test_a_failing_login_pauses_ever_longer_and_reads_no_proof_meanwhile(tmp_path):
    token, runs = ClientToken({}), tmp_path / "runs"
    login = ClientLogin("jwt", "jwt", "ci", ("command", f"echo >> {runs}; exit 3"), ())
    for _ in range(2):
        with pytest.raises(errors.AccessDenied, match="exit code 3"):
            trio.run(token.log_in, login, "", (), b"", "builds")
    assert runs.read_text() == "\n"
    for _ in range(20):
        token.failed("again")
    assert 50 < token.retries_at_s - time.time() <= 120
