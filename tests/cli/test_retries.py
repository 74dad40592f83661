"""Where a command resumes after an error of the cluster, and when it gives up."""

from itertools import islice
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from aspenfs import errors
from aspenfs.client import locks
from aspenfs.client.connection import ControlClient
from aspenfs.client.topics import TopicClient


@pytest.mark.parametrize(
    ("follow", "failure", "resumed"),
    [
        (lambda client: client.watch(b"", b""), errors.Lagged("slow", 8), {"from_revision": 8}),
        (lambda client: client.events("", [], None), errors.NoQuorum(), {"position": [8, 0]}),
    ],
)
def test_a_watch_resumes_after_its_last_item(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, follow: Any, failure: Any, resumed: Any
) -> None:
    def exchange(method: str, params: Any, **_: Any) -> Any:
        requests.append(dict(params))
        yield {"events": [[b"a"]], "last": True, "revision": 7, "position": [8, 0]}
        raise failure

    client, requests = ControlClient(str(tmp_path / "none")), list[Any]()
    monkeypatch.setattr(client, "_exchange", exchange)
    monkeypatch.setattr(client, "_reconnect", Mock())
    monkeypatch.setattr("aspenfs.client.connection._PAUSE_SECONDS_MAX", 0)
    assert len(list(islice(follow(client), 2))) == 2
    assert requests[1] == requests[0] | resumed


@pytest.mark.parametrize("error", [errors.AlreadyExists, errors.OutcomeUnknown])
def test_no_claim_is_made_on_a_lease_that_may_not_be_its_own(error: type[Exception]) -> None:
    client = Mock(repeated=False, timeout_s=-1, call=Mock(side_effect=[error]))
    with pytest.raises(error):
        locks.LockClaim(Mock(), b"locks/a/", b"me", 1000)._enter(client)
    client.txn.assert_not_called()


def test_a_producer_gives_up_after_its_timeout() -> None:
    client = Mock(timeout_s=-1, call=Mock(side_effect=[errors.NoQuorum]))
    with pytest.raises(errors.NoQuorum):
        TopicClient(client, "t")._call("publish")
