"""A mount of one folder of kv/ stays with it through a rename, and follows a removal in its place."""

import itertools
import os
from contextlib import closing, suppress

import pytest

from tests.support.mount.calls import error
from tests.support.mount.clients import ClientHost, add_client, make_export, open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.waiting import DEADLINE_S, wait_for
from tools.harness.fixtures import Loopback

SMALL_LOG = True
pytestmark = pytest.mark.mount
CHECKS_S = 2.5  # a daemon looks for a new folder once a second
_numbers = itertools.count()


@pytest.fixture(scope="module")
def cluster():
    with Cluster(2, network=Loopback(3)) as cluster:
        open_secrets(cluster.start())
        cluster[1].sh("mkdir kv/app")
        make_export(cluster[1], "app", "kv/app")
        yield cluster


class Site:
    """A member and a client that mount the implicit folder `live`, which has the key `cert`."""

    def __init__(self, cluster, client):
        name = f"site{next(_numbers)}"
        self.deployer, self.member = cluster
        self.client = client
        self.top = f"app/{name}"
        self.deployer.aspen("kv", "put", f"{self.top}/live/cert", "1")
        self.member.stop()
        self.member.start(spec=f"demo:/kv/{self.top}/live")
        client.attach(
            add_client(self.deployer, "app", name, self.deployer), "--subtree", f"/kv/{self.top}/live"
        )
        assert self.certs() == ["1", "1"]

    def deploy(self, script):
        self.deployer.sh(f"cd kv/{self.top}; {script}")

    def certs(self):
        return [cert_of(host) for host in (self.member, self.client)]

    def wait_for(self, cert):
        assert wait_for(lambda: self.certs() == [cert, cert], DEADLINE_S), self.certs()


def cert_of(host):
    with suppress(OSError):
        return (host.mountpoint / "cert").read_text()
    return None


@pytest.fixture
def site(cluster):
    cluster.extend()
    with closing(ClientHost(3, cluster.network)) as client:
        yield Site(cluster, client)


def test_a_mount_shows_each_folder_in_the_place_of_its_own_until_that_is_renamed(site):
    site.deployer.aspen("kv", "delete", f"{site.top}/live/cert")
    site.wait_for(None)
    site.deployer.aspen("kv", "put", f"{site.top}/live/cert", "2")
    site.wait_for("2")
    site.deploy("mkdir new; printf 3 > new/cert; rm -r live; mv new live")
    site.wait_for("3")
    site.deploy("rm -r live; mkdir live; printf 4 > live/cert")
    site.wait_for("4")

    site.deploy("mkdir new; printf 5 > new/cert; mv live old; mv new live")
    assert site.certs() == ["4", "4"]
    site.deploy("rm -r old")
    assert not wait_for(lambda: "5" in site.certs(), CHECKS_S), site.certs()
    for host in site.member, site.client:
        assert error(os.unlink, host.mountpoint / "cert") == "ENOENT"


def test_a_mount_that_has_missed_the_rename_gives_estale_until_it_is_mounted_again(site):
    site.client.pause()
    site.deployer.restart()  # this ends the client's connection
    site.deploy("mkdir new; printf 2 > new/cert; mv live old; mv new live")
    site.client.resume()
    cert = site.client.mountpoint / "cert"
    assert wait_for(lambda: error(cert.read_text) == "ESTALE", DEADLINE_S)
    assert not wait_for(lambda: "2" in site.certs(), CHECKS_S), site.certs()
    site.client.stop()
    assert cert_of(site.client.start(spec=f"demo:/kv/{site.top}/live")) == "2"
