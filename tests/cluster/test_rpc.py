"""Methods for members and certificates on a node that cannot carry them out."""

from unittest.mock import AsyncMock, Mock

import pytest
import trio

from aspenfs import errors
from aspenfs.cluster.rpc import ClusterControl
from aspenfs.control.command import Call


def control(peering: Mock) -> ClusterControl:
    unused = Mock()
    return ClusterControl(unused, unused, unused, unused, peering, unused, unused, unused)


def test_a_node_without_a_network_finds_no_members() -> None:
    call = Call({"addresses": ["127.0.0.1:1"]}, b"", 0, AsyncMock(), lambda: None)
    with pytest.raises(errors.NotSupported, match="no network"):
        trio.run(control(Mock(network=None)).member_find, call)
