"""What programs get that download archives and raw files."""

import io
import tarfile
from contextlib import closing

import pytest

from tests.support.forge.gits import commit, git, make, run
from tests.support.mount.mounting import Mount
from tests.support.mount.smart_http import EVERYTHING, Server

SMALL_LOG = True


@pytest.fixture(scope="module")
def server():
    with closing(Mount()) as mount:
        server = Server(mount)
        mount.start(server.options)
        server.init_secrets()
        yield server
        mount.assert_healthy()


def download(server, path, password):
    """Like wget, curl with --anyauth sends its password only after a challenge."""
    options = "-sS", "--fail", "--anyauth", "--cacert", server.certificate, "--user", f"ann:{password}"
    done = run(server.mount.base, "curl", *options, f"https://localhost:{server.port}/forge/{path}")
    assert not done.returncode, done.stdout
    return done.stdout


def pushed(server, work):
    name = server.create()
    git(work, "remote", "add", "origin", server.mount.mountpoint / f"forge/{name}.git")
    git(work, "push", "origin", "main")
    return name


def test_the_first_lfs_file_changes_no_earlier_archive(server, tmp_path):
    work = make(tmp_path / "work")
    plain = commit(work, "as long as a pointer", "x" * 130)
    pointer = f"version https://git-lfs.github.com/spec/v1\noid sha256:{'0' * 64}\nsize 5\n"
    without_object = commit(work, "kept elsewhere", pointer)
    name = pushed(server, work)
    token = server.token("ann")
    paths = [f"{name}/-/archive/{plain}.tar.gz", f"{name}/-/archive/{without_object}.zip"]
    before = [download(server, path, token) for path in paths]
    git(work, "lfs", "install", "--local")
    git(work, "lfs", "track", "*.psd")
    commit(work, "logo.psd", "picture")
    git(work, "push", "origin", "main")
    assert [download(server, path, token) for path in paths] == before
    with tarfile.open(
        fileobj=io.BytesIO(download(server, f"{name}/-/archive/main.tar.gz", token))
    ) as archive:
        [logo] = [one for one in archive if one.name.endswith("logo.psd")]
        assert archive.extractfile(logo).read() == b"picture"


def test_a_program_is_asked_for_its_password_and_a_browser_is_not(server, tmp_path):
    path = pushed(server, make(tmp_path / "work")) + "/-/raw/main/f"
    server.write("sys/auth/userpass", type="userpass")
    server.write("sys/policies/acl/git", policy=EVERYTHING)
    server.write("auth/userpass/users/ann", password="correct horse battery", policies=["git"])
    assert download(server, path, "correct horse battery") == b"0\n"
    with pytest.raises(AssertionError, match="error: 401"):
        download(server, path, "wrong")
    for browser in ({"Sec-Fetch-Dest": "image"}, {"Accept": "text/html", "User-Agent": "Mozilla/5.0"}):
        with closing(server.connect()) as connection:
            connection.request("GET", f"/forge/{path}", headers=browser)
            assert connection.getresponse().getheader("WWW-Authenticate") == "Bearer"
