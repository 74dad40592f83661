"""One secret comes back from a real cluster's backup, without a second cluster."""

import json
import stat
from pathlib import Path

import pytest
from click.testing import CliRunner

from aspenfs.cli.aspen import aspen
from tests.support.mount.clusters import Cluster

SMALL_LOG = True
pytestmark = pytest.mark.needs("mounts")
BINARY = bytes(range(256))


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    """A directory with a backup, the file of its shares, and an opener's key. Its cluster is gone."""
    directory = tmp_path_factory.mktemp("saved")
    with Cluster(1) as cluster:
        (node,) = cluster
        node.init()
        node.sh(f"""set -e
            aspen secrets init --output {directory}/shares
            aspen secrets opener add rescue {directory}/opener.key
            cd {node.mountpoint}/secrets/secret
            mkdir app
            echo old > app/db
            aspen secrets write sys/rotate -f
            echo '{{"user": "app", "password": "hunter2"}}' > app/db
            echo gone > app/deleted
            aspen secrets rm secret/app/deleted
            aspen secrets write sys/mounts/old/v1 type=kv-v1
            aspen secrets write old/v1/token value=abc
            aspen secrets write sys/mounts/signing type=transit
        """)
        (node.mountpoint / "secrets/secret/app/binary").write_bytes(BINARY)
        node.aspen("backup", f"{directory}/backup")
    return directory


@pytest.fixture
def restore(saved, tmp_path, monkeypatch):
    def run(path, *words, code=0, stdin=None):
        done = CliRunner().invoke(aspen, ["restore", f"{saved}/backup", "--path", path, *words], input=stdin)
        assert done.exit_code == code, (done.output, done.exception)
        return done

    monkeypatch.chdir(tmp_path)
    return run


def test_a_secret_goes_to_standard_output_given_the_shares_or_an_opener(restore, saved):
    by_file = restore("secrets/secret/app/db", "--keys", f"{saved}/shares")
    assert json.loads(by_file.stdout) == {"user": "app", "password": "hunter2"}
    assert restore("secrets/secret/app/binary", stdin=(saved / "shares").read_text()).stdout_bytes == BINARY
    assert restore("secrets/old/v1/token", "--keys", f"{saved}/opener.key").stdout == "abc"
    assert not [*Path().iterdir()]


def test_a_secret_goes_into_a_private_file_that_replaces_nothing(restore, saved):
    words = "secrets/secret/app/binary", "--keys", f"{saved}/shares", "--to", "found"
    assert json.loads(restore(*words, "--json").stdout) == {"path": "found/binary", "bytes": 256}
    copy = Path("found/binary")
    assert (copy.read_bytes(), stat.S_IMODE(copy.stat().st_mode)) == (BINARY, 0o600)
    assert "already exists" in restore(*words, code=1).stderr


def test_the_names_of_secrets_are_listed(restore, saved):
    keys = "--list", "--keys", f"{saved}/shares"
    assert {"old/v1/", "secret/"} <= {*restore("secrets", *keys).stdout.split()}
    assert restore("secrets/secret", *keys).stdout.split() == ["app/"]
    assert restore("secrets/secret/app", *keys).stdout.split() == ["binary", "db", "deleted"]


@pytest.mark.parametrize(
    ("path", "cause"),
    [
        ("secret/app/never", "--list --path secrets/secret/app lists"),
        ("secret/app", "--list --path secrets/secret/app lists"),
        ("secret/app/db.d/password", "name --path secrets/secret/app/db,"),
        ("secret/app/db.d", "name --path secrets/secret/app/db,"),
        ("secret/app/deleted", "use an earlier backup"),
        ("signing/keys/a", "only KV secrets"),
        ("nothing/a", "shows its mounts"),
    ],
)
def test_a_secret_that_cannot_be_had_is_explained(restore, saved, path, cause):
    assert cause in restore(f"secrets/{path}", "--keys", f"{saved}/shares", code=1).stderr


def test_too_few_or_wrong_shares_open_nothing(restore, saved):
    lines = [line for line in (saved / "shares").read_text().splitlines() if "share " in line]
    path = "secrets/secret/app/db"
    assert "need 3 key shares" in restore(path, stdin="\n".join(lines[:2]), code=1).stderr
    assert "but got 2" in restore(path, stdin="\n".join([*lines[:2], lines[0]]), code=1).stderr
    assert "do not open" in restore(path, stdin="\n".join([*lines[:2], "ab" * 33]), code=1).stderr
