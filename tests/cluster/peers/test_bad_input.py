"""Keys, tickets and answers of the wrong kind, and addresses that nobody could reach."""

import socket
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from aspenfs import errors
from aspenfs.cluster.peers import ca, frames, join, settings, tickets
from aspenfs.cluster.peers.addresses import PeerAddress
from tests.cluster.peers.clusters import running_cluster
from tests.support.cluster.nodes import in_trio_without_leaks

KEY: Any = Ed25519PrivateKey.from_private_bytes(bytes(32))


@pytest.mark.parametrize(
    ("call", "cause"),
    [
        (lambda: ca.key_fingerprint(KEY.public_key()), "does not use keys of type"),
        (lambda: ca.load_key(ca.keys_pem([KEY])), "unsupported type of private key"),
        (lambda: frames.read_admitted((2, "c", b"", (), ("member",))), "malformed reply to the join request"),
        (lambda: tickets.decode(tickets.TEXT_PREFIX + "a" * 100_000), "damaged or cut off"),
    ],
)
def test_the_error_names_the_cause(call: Any, cause: str) -> None:
    with pytest.raises(errors.AspenError, match=cause):
        call()


def test_a_listener_on_ipv4_advertises_no_ipv6_address(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(settings, "_source_for", lambda *_: None)
    monkeypatch.setattr(settings, "_interface_addresses", lambda: ["192.0.2.1"])
    monkeypatch.setattr(settings, "_INTERFACES_V6", tmp_path / "if_inet6")
    assert settings._reachable(PeerAddress("", 7)) == ("192.0.2.1:7",)  # a kernel without IPv6
    (tmp_path / "if_inet6").write_text(f"20010db8{1:024} 02 40 00 80 eth0\n")
    assert settings._reachable(PeerAddress("", 7)) == ("192.0.2.1:7", "[2001:db8::1]:7")
    assert settings._reachable(PeerAddress("0.0.0.0", 7)) == ("192.0.2.1:7",)


@pytest.mark.parametrize(
    ("changed", "error"),
    [
        ({"cluster_id": b"another cluster!"}, errors.ForeignCluster),
        ({"log_id": b"short"}, errors.InvalidArgument),
    ],
)
@in_trio_without_leaks
async def test_a_malformed_join_does_not_use_up_its_ticket(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, changed: Any, error: type[Exception]
) -> None:
    encode = frames.encode_join
    async with running_cluster(tmp_path) as running:
        await running.found()
        ticket = await running.make_ticket()
        monkeypatch.setattr(frames, "encode_join", lambda request: encode(request._replace(**changed)))
        with pytest.raises(error):
            await running.join(ticket, "first")
        monkeypatch.undo()
        await running.join(ticket, "second")


@in_trio_without_leaks
async def test_a_join_gives_up_on_a_listener_that_never_answers() -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as silent,
        pytest.raises(errors.PeerUnreachable, match="no answer within"),
    ):
        await join._exchange_over_tls(PeerAddress(*silent.getsockname()), [], Mock(), 0)
