"""A node that has used secrets/ alone gets its first peer."""

from tests.support.mount.clusters import Cluster


def test_kept_names_expire_although_a_directory_of_secrets_was_never_listed() -> None:
    with Cluster(2) as cluster:
        first, second = cluster
        first.init()
        first.aspen("secrets", "init")
        first.sh("echo 1 > secrets/secret/a")
        second.join(cluster.ticket())
        log = first.state / "daemon.log"
        cluster.wait_for(lambda: "names that the kernel had kept" in log.read_text(), 25)
