"""Methods for members and certificates on a node that cannot carry them out."""

from collections.abc import Callable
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


def test_a_failed_rotation_sends_its_progress_and_then_its_error() -> None:
    async def rotate(progress: Callable[[str], object]) -> None:
        progress("making a new CA")
        raise errors.Conflict("another rotation")

    item, peering = AsyncMock(), Mock(certificates=Mock(rotate=rotate))
    with pytest.raises(errors.Conflict, match="another rotation"):
        trio.run(control(peering).ca_rotate, Call({}, b"", 0, item, lambda: None))
    item.assert_awaited_once_with("making a new CA")
