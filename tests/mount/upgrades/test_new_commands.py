"""The commands of this release work on a daemon of the previous one, and grant no more than they name."""

import json
import os
import subprocess
from contextlib import closing

import pytest

from tests.support.control.calling import REFUSED, Aspen
from tests.support.mount import releases
from tests.support.mount.mounting import Mount


@pytest.fixture(scope="module")
def release():
    with closing(releases.PREVIOUS()) as release:
        yield release


@pytest.fixture(scope="module")
def old(release):
    with closing(Mount()) as node:
        release.used_by(node)
        aspen = Aspen(node.start().state)
        assert f"release {release.version}" in aspen("status")
        aspen("secrets init")
        yield node


@pytest.fixture
def aspen(old):
    old.extend()
    return Aspen(old.state)


def is_readable(file):
    return not subprocess.call(["cat", file], user=4711, group=4711, extra_groups=[])


def test_a_grant_stays_on_its_hosts(old, aspen):
    def readable():
        return [name for name in "abc" if is_readable(old.mountpoint / "secrets/secret" / name)]

    for name in "abc":
        aspen(f"secrets put secret/{name} value=1")
    aspen("secrets allow 4711 secret/a --host other")
    aspen("secrets allow 4711 secret/b --host '*'")
    rights = sorted(aspen("secrets allow 4711 secret/c").splitlines())
    assert rights == ["4711 may read secret/a, secret/c on other", "4711 may read secret/b"]
    assert readable() == ["b"]
    aspen("secrets disallow 4711 secret/b")
    assert readable() == []
    aspen("secrets policy put user-4711 -", stdin='path "secret/data/a" { capabilities = ["deny"] }')
    aspen("secrets allow 4711 secret/ --host '*'")
    assert readable() == ["b", "c"]


def test_guard_closes_the_named_directory_and_follows_no_link(old, aspen, tmp_path):
    aspen("kv put /service/password hidden")
    os.chown(directory := old.mountpoint / "kv/%empty/service", 4711, 4711)
    assert "no longer belongs to uid 4711" in aspen("secrets guard /service/")
    assert not is_readable(directory / "password")
    aspen("secrets guard /service/ --remove")
    assert is_readable(directory / "password")
    assert "kv/new/below/ is closed" in aspen("secrets guard new/below")
    assert "is a key" in aspen("secrets guard /service/password", REFUSED)
    (old.mountpoint / "kv/link").symlink_to(tmp_path)
    aspen("secrets guard link/outside")  # it is taken as a prefix of keys
    assert not (tmp_path / "outside").exists()


def test_logins_are_linked_and_groups_edited(aspen):
    aspen("secrets write sys/auth/userpass type=userpass")
    for path in ("users", "login"):
        aspen(f"secrets write auth/userpass/{path}/ann password=sesame")
    assert "userpass:ann" in aspen("identity link ann unix:4721 userpass:ann")
    assert "belongs to ann" in aspen("identity link bob unix:4721", REFUSED)
    assert [one["name"] for one in json.loads(aspen("identity list --json"))] == ["ann"]
    aspen("identity link bob unix:4722")
    assert "no group" in aspen("identity group team --remove ann", REFUSED)
    aspen("identity group team --add ann --policies default")
    assert "ann, bob" in aspen("identity group team --add bob")
    assert aspen("identity group team --remove ann") == "members   bob\nalias     -\npolicies  default\n"
    for gid in (4731, 4732):
        assert f"unix:{gid}" in aspen(f"identity group local --alias unix:{gid}")


def test_a_token_for_the_forge_is_made(aspen):
    made = json.loads(aspen("forge token cay --read app --json"))
    assert "forge/app" in aspen(f"secrets policy show {made['policy']}")
    assert made["policy"] in aspen(f"secrets write auth/token/lookup token={made['token']}")
