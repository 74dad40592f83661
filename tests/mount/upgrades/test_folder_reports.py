"""Shares and reports on folders, while a member still runs release 0.7.0."""

import json
from contextlib import closing

from tests.support.control.calling import Aspen
from tests.support.mount import releases
from tests.support.mount.clusters import Cluster
from tests.support.sizes import long_only


@long_only
def test_either_member_reports_an_account_that_reads_one_secret_of_a_folder():
    with closing(releases.SEVENTH()) as release, Cluster(2) as cluster:
        release.used_by(cluster[1])
        old, new = (Aspen(node.state) for node in cluster.start())
        made = json.loads(cluster[1].aspen("secrets", "init", "--shares", "1", "--threshold", "1", "--json"))
        new("secrets unseal", stdin=made["keys"][0])
        old("secrets put secret/prod/db value=1")
        old("secrets allow games secret/prod/db")
        assert "games" in old("access who secret/prod/")
        said = new("access who secret/prod")
        assert "games read secret/prod/db" in " ".join(said.split())
        assert "local users of n1 may be missing" in said
