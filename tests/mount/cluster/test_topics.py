"""Topics on three real nodes."""

from typing import Any

import pytest

from aspenfs.cli.client import Client
from tests.mount.clusters import Cluster, Node

pytestmark = pytest.mark.mount


def connect(node: Node) -> Client:
    return Client(str(node.state / "ctl.sock"))


def test_large_message_that_one_host_never_acknowledges_goes_to_another(cluster: Cluster) -> None:
    group: dict[str, Any] = {"topic": "large", "group": "g"}
    payload = bytes(range(251)) * 9_000
    with connect(cluster[1]) as one, connect(cluster[2]) as two, connect(cluster[3]) as three:
        one.call("topic.create", topic="large")
        two.call("topic.create_group", **group, timeout_ms=600_000)
        three.call("topic.publish", topic="large", messages=[{"payload": payload}])
        (first,) = one.call("topic.receive", **group).items
        assert two.call("topic.receive", **group).items == []
        one.call("topic.configure_group", **group, timeout_ms=100)
        one.call("topic.extend", **group, ids=[first["id"]])
        one.call("topic.configure_group", **group, timeout_ms=600_000)
        (second,) = two.call("topic.receive", **group, wait_ms=25_000).items
        assert b"".join(two.call("topic.download", upload=second["upload"]).items) == payload
        assert one.call("topic.ack", **group, ids=[first["id"], second["id"]]).result == [first["id"]]
        cluster[2].aspen("check")
        three.call("topic.delete", topic="large")
