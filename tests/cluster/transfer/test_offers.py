"""Snapshots that must not be fetched or served."""

from typing import Any
from unittest.mock import Mock

import pytest

from aspenfs import errors
from aspenfs.cluster.transfer import client
from aspenfs.cluster.transfer.server import StateTransferServer
from tests.support.trio_loop import in_trio

OFFER = {
    "id": b"a",
    "index": 5,
    "term": 1,
    "digest": vars(client)["DIGEST"],
    "rows": 0,
    "bytes": 0,
    "configuration": None,
}


@pytest.mark.parametrize(
    ("changed", "cause"),
    [({"digest": "other"}, "digest algorithm other"), ({"index": 4}, "entry 5 was requested")],
)
def test_an_offer_that_is_too_old_or_cannot_be_verified_is_refused(changed: Any, cause: str) -> None:
    assert client._source(2, OFFER, 5).index == 5
    with pytest.raises(errors.AspenError, match=cause):
        client._source(2, OFFER | changed, 5)


@in_trio
async def test_a_node_in_quarantine_gives_no_digest() -> None:
    with pytest.raises(errors.Diverged):
        await StateTransferServer(Mock(), Mock(), int, errors.Diverged).digest(2, {})
