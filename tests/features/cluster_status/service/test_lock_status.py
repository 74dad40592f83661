"""The rows of cluster/locks."""

from aspenfs.features.cluster_status.service.lock_status import lock_status_rows
from tests.support.coherence.hosts import Hosts, run
from tests.support.coherence.locks import lock


def test_a_range_shows_its_first_and_its_last_byte() -> None:
    async def test(hosts: Hosts) -> None:
        tree = (await hosts.host(1)).tree
        for ino, wanted in enumerate([lock(), lock(start=5), lock(start=5, end=9)], 100):
            await tree.lock(ino, wanted, waits=False)
        assert [row["bytes"] for row in lock_status_rows(tree.locks, int, {})] == ["all", "5-", "5-9"]

    run(test)
