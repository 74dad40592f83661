"""The kernel caches the names of folders inside an engine, and neither their user nor a guest can tell."""

import os
import stat
import time
from pathlib import Path

import pytest

from aspenfs.client.connection import ControlClient
from tests.support.mount.fleets import Fleet, exporting_cluster
from tests.support.mount.users import acting_as

SMALL_LOG = True
ANN, BOB, EVE = 4311, 4312, 4313


@pytest.fixture
def node():
    """Each test has its own, since a guest ends the caching for a minute."""
    with exporting_cluster(1) as cluster, Fleet(cluster, "m1") as fleet:
        fleet[1].aspen("secrets", "allow", str(ANN), "secret/team/", "--write")
        fleet[1].aspen("secrets", "allow", str(BOB), "secret/team/app/db")
        yield fleet[1]


def make(node, path):
    """Stores a secret below team/, and returns its file."""
    node.aspen("secrets", "put", f"secret/team/{path}", "value=hunter2")
    return node.mountpoint / "secrets/secret/team" / path


def keep_using(path):
    """Looks a path up until the last change is too old to keep its folders out of the cache."""
    end_s = time.monotonic() + 0.15
    while time.monotonic() < end_s:
        path.stat()


@pytest.fixture
def request_api(node):
    """Sends a request past the mount. Starting a command would outlast the kernel's timeout."""
    with ControlClient(str(node.state / "ctl.sock")) as client:
        yield lambda operation, path, **data: client.call(
            "secrets.request", operation=operation, path=path, data=data
        )


def test_the_time_of_a_cached_folder_shows_a_new_secret_at_once(node, request_api, monkeypatch):
    make(node, "times/db")
    monkeypatch.chdir(node.mountpoint / "secrets/secret/team")
    for number in range(3):
        keep_using(Path("times/db"))
        before_ns = os.stat("times").st_mtime_ns
        request_api("update", f"secret/data/team/times/{number}", data={"value": "new"})
        assert os.stat("times").st_mtime_ns > before_ns


def test_a_secret_that_replaces_a_cached_folder_is_read_at_once(node, request_api):
    for number in range(3):
        name = f"replaced{number}"
        secret = make(node, f"{name}/db")
        keep_using(secret)
        request_api("delete", f"secret/metadata/team/{name}/db")
        request_api("update", f"secret/data/team/{name}", data={"value": "new"})
        assert secret.parent.read_bytes() == b"new"


def test_a_withdrawn_right_hides_a_cached_folder_at_once(node, request_api):
    secret = make(node, "withdrawn/db")
    rule = 'path "secret/data/team/withdrawn/*" { capabilities = ["read"] }'
    request_api("update", "sys/policies/acl/eve", policy=rule)
    request_api("update", "auth/unix/users/eve", uid=EVE, policies="eve")
    with acting_as(EVE):
        keep_using(secret)
    request_api("delete", "sys/policies/acl/eve")
    with acting_as(EVE), pytest.raises(FileNotFoundError):
        os.open(secret.parent, os.O_PATH)


def test_a_guest_in_a_directory_finds_none_of_the_folders_that_its_owner_uses(node):
    make(node, "app/db")
    hidden = make(node, "closed/key")
    with acting_as(ANN):
        inherited = os.open(hidden.parent.parent, os.O_PATH)
    try:
        for _ in range(2):  # the guest arrives, and then is known
            with acting_as(ANN):
                keep_using(hidden)
            with acting_as(BOB):
                with pytest.raises(FileNotFoundError):
                    os.open("closed", os.O_PATH, dir_fd=inherited)
                assert stat.S_ISREG(os.stat("app/db", dir_fd=inherited).st_mode)
    finally:
        os.close(inherited)
