"""A client sends attributes behind only from feature level 13, since it may replay them at any member."""

from contextlib import closing

import pytest

from tests.support.mount import releases
from tests.support.mount.clients import ClientHost, add_client, make_export, open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.evaluating import Caller
from tests.support.mount.networks import usable_network
from tests.support.waiting import DEADLINE_S

pytestmark = pytest.mark.mount


def test_a_new_files_mode_follows_its_client_to_a_member_of_the_previous_release(unforked):
    with (
        Cluster(3, network=usable_network(4)) as cluster,
        closing(releases.PREVIOUS()) as release,
        closing(ClientHost(4, cluster.network)) as host,
    ):
        for node in cluster:
            release.used_by(node)
        upgraded, *older = cluster.start()
        upgraded.stop()
        releases.upgrade(upgraded)
        upgraded.start()
        cluster.wait_leader()
        open_secrets(cluster)
        make_export(upgraded, "all", "files")
        host.attach(add_client(upgraded, "all", "laptop", upgraded, *older))
        with closing(Caller(host.mountpoint / "files", DEADLINE_S)) as caller:
            host.left.append(caller.process)
            caller.prepare("f = open('new', O_WRONLY | O_CREAT)")
            cluster.isolate(upgraded)  # so it commits neither change
            assert caller("write(f, b'one') and fchmod(f, 0o640)") == "ok"
            upgraded.kill()
            assert caller("close(f)") == "ok"
        assert older[0].sh("cat files/new; stat -c ' %a' files/new") == "one 640\n"
