"""What a node gives to the parts that connect it with the other members."""

from unittest.mock import MagicMock, Mock

from aspenfs.daemon import cluster_parts
from tests.support.state_machine.subject import FakeClock
from tests.support.wrong_clock import a_year_ahead


def test_a_member_whose_clock_is_ahead_checks_certificates_by_the_time_of_the_majority(tmp_path, monkeypatch):
    monkeypatch.setattr(cluster_parts, "PeerService", service := MagicMock())
    clock, unused = FakeClock(), MagicMock()
    wrong = a_year_ahead(clock, voter_count=3)
    wrong.join = Mock()  # it keeps its voters
    cluster_parts.ClusterParts(
        options=Mock(listen="", advertise=()),
        path=tmp_path,
        disk=unused,
        store=unused,
        chunks=unused,
        peers=unused,
        clock=wrong,
        incarnation=unused,
    )
    assert service.call_args.kwargs["clock"].time_ns() == clock.time_ns()
