"""Client mounts as their users meet them: the commands, the trees of an export, tokens, and the status."""

import json
from collections.abc import Iterator

import pytest

from tests.mount.clients import ClientHost, add_client, make_export, open_secrets
from tests.mount.clusters import WAIT_S, Cluster
from tests.mount.mounting import wait_for

SMALL_LOG = True
pytestmark = pytest.mark.mount


@pytest.fixture
def host(cluster: Cluster) -> Iterator[ClientHost]:
    open_secrets(cluster)
    host = ClientHost(4, cluster.network)
    try:
        yield host
    finally:
        host.close()


def test_a_client_sees_its_export_and_nothing_else(cluster: Cluster, host: ClientHost) -> None:
    member = cluster[1]
    member.sh("install -d -o 1000 -g 1000 files/a/b files/a/c kv/app; echo 1 > kv/app/k; echo 2 > kv/other")
    member.aspen("secrets", "put", "secret/ci/db", "value=hunter2")
    member.aspen("secrets", "put", "secret/prod/db", "value=other")
    make_export(member, "part", "files/a/b", "kv/app:ro", "secrets/secret/ci:ro")
    host.attach(add_client(member, "part", "ci-1", cluster[2]))

    assert host.sh(
        "echo x > files/a/b/x; find . -type f | sort; cat kv/app/k secrets/secret/ci/db"
    ).split() == [*("./files/a/b/x", "./kv/app/k", "./secrets/secret/ci/db", "1", "hunter2")]
    assert member.sh("cat files/a/b/x; stat -c %u:%g files/a/b/x").split() == ["x", "1000:1000"]
    for path in ("kv/app/k", "files/a/new", "secrets/secret/ci/db"):
        assert "Read-only file system" in host.sh(f"(echo y > {path}) 2>&1", check=False)
    records = map(json.loads, cluster[2].aspen("audit", "tail", "-n", "1000").splitlines())
    assert [
        record["result"] for record in records if record.get("client") == "ci-1" and record["version"]
    ] == ["ok"]

    member.aspen("client", "revoke", "ci-1")
    assert wait_for(lambda: "Permission denied" in host.sh("cat files/a/b/x 2>&1", check=False), WAIT_S)
