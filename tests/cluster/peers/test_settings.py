"""`peer.json`, and what is guessed where nobody said."""

import json
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from aspenfs import errors
from aspenfs.cluster.peers import settings as peer_settings
from aspenfs.cluster.peers.settings import PeerSettings, current, decide, effective
from tests.support.machine import require
from tests.support.waiting import DEADLINE_S

SAID = PeerSettings("db1", "192.0.2.7:7421", ("db1.example.net:7421", "[2001:db8::7]:7420"), False)


def test_what_is_written_is_read_and_nobody_else_may_read_it(tmp_path: Path) -> None:
    assert peer_settings.read(tmp_path) is None
    peer_settings.write(tmp_path, SAID)
    assert peer_settings.read(tmp_path) == SAID
    assert (tmp_path / "peer.json").stat().st_mode & 0o077 == 0


@pytest.mark.parametrize(
    "body",
    [
        "",
        "[]",
        "{}",
        json.dumps({"format": 1, "name": "a", "listen": "x:y:z", "advertise": ["a:1"]}),
        json.dumps({"format": 1, "name": "a", "listen": "*:1", "advertise": []}),
        json.dumps({"format": 1, "name": "a", "listen": "*:1", "advertise": 7}),
        json.dumps({"format": 1, "name": "a", "listen": "*:1", "advertise": "db1"}),
        '{"format": 1, "name": "a", "listen": "*:1", "advertise": ["a:1"], "advertise": ["b:1"]}',
        json.dumps({"format": 1, "name": 7, "listen": "*:1", "advertise": ["a:1"]}),
        json.dumps({"format": 2, "name": "a", "listen": "*:1", "advertise": ["a:1"]}),
    ],
)
def test_what_is_no_settings_is_refused_with_the_name_of_the_file(tmp_path: Path, body: str) -> None:
    (tmp_path / "peer.json").write_text(body)
    with pytest.raises(errors.Corrupt, match=r"peer\.json"):
        peer_settings.read(tmp_path)


def test_who_listens_at_one_address_advertises_it() -> None:
    assert decide("a", "192.0.2.7:9").advertise == ("192.0.2.7:9",)
    assert decide("a", "db1.example.net").advertise == ("db1.example.net:7420",)


def test_who_listens_everywhere_advertises_what_others_may_reach() -> None:
    settings = decide("a")
    assert settings.listen == "*:7420"
    assert settings.advertise
    assert all(address.endswith(":7420") and "*" not in address for address in settings.advertise)


def test_a_port_that_is_chosen_later_cannot_be_guessed() -> None:
    with pytest.raises(errors.InvalidArgument, match="--advertise"):
        decide("a", "*:0")
    assert decide("a", "*:0", ["192.0.2.7:9"]).advertise == ("192.0.2.7:9",)


@pytest.mark.parametrize("name", ["a b", "7", "x" * 65, "a\nb"])
def test_names_that_could_be_mistaken_are_refused(name: str) -> None:
    with pytest.raises(errors.InvalidArgument, match="node name"):
        decide(name, "192.0.2.7:9")


def test_mount_options_override_the_file(tmp_path: Path) -> None:
    assert effective(tmp_path, None, ()) is None
    assert effective(tmp_path, "192.0.2.9:1", ()) == decide("", "192.0.2.9:1")
    peer_settings.write(tmp_path, SAID)
    assert effective(tmp_path, None, ()) == SAID
    assert effective(tmp_path, None, ["x:1"]) == SAID._replace(advertise=("x:1",))
    # Who listens elsewhere is not found where it was.
    assert effective(tmp_path, "192.0.2.9:1", ()) == decide("db1", "192.0.2.9:1")
    assert effective(tmp_path, "*:1", ["x:1"]) == PeerSettings("db1", "*:1", ("x:1",), False)


def test_addresses_that_nobody_chose_are_looked_up_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_settings, "_interface_addresses", lambda: ["192.0.2.8"])  # there may be none
    now = decide("a")
    moved = now._replace(advertise=("192.0.2.9:7420",))
    assert current(moved) == now
    chosen = moved._replace(found=False)
    assert current(chosen) == chosen
    of_an_earlier_release = moved._replace(found=None)
    assert current(of_an_earlier_release).advertise == ("192.0.2.9:7420", *now.advertise)


def found_with(*commands: str) -> list[str]:
    """What a host advertises whose network these commands have made."""
    require("networks")
    script = "from aspenfs.cluster.peers import settings; print(*settings.decide('a').advertise)"
    lines = "; ".join(["ip link set lo up", *commands, f'{shlex.quote(sys.executable)} -c "{script}"'])
    command = ["unshare", "--net", "--map-root-user", "sh", "-ec", lines]
    done = subprocess.run(command, capture_output=True, text=True, check=True, timeout=DEADLINE_S)
    return done.stdout.split()


def interface(name: str, *addresses: str) -> list[str]:
    wire = [f"ip link add {name} type veth peer name {name}-end", f"ip link set {name}-end up"]
    added = [f"ip address add {address} dev {name}" for address in addresses]
    return [*wire, *added, f"ip link set {name} up"]


def test_a_host_without_a_default_route_advertises_the_addresses_that_it_has() -> None:
    closed = [*interface("san0", "10.9.0.7/24", "fd00::7/64"), *interface("san1", "10.8.0.7/24")]
    assert sorted(found_with(*closed)) == ["10.8.0.7:7420", "10.9.0.7:7420", "[fd00::7]:7420"]
    assert found_with(*closed, "ip route add default via 10.8.0.1") == ["10.8.0.7:7420"]
    assert found_with() == ["127.0.0.1:7420"]


def test_an_address_of_this_host_alone_is_known_as_such() -> None:
    assert not decide("a", "127.0.0.1:1").is_reachable
    assert decide("a", "*:1", ["127.0.0.1", "db1.example.net"]).is_reachable


def test_a_node_listens_by_iroh_if_it_advertises_such_an_address() -> None:
    assert decide("a", "*:7421", ["db1"]).listeners == ("*:7421",)
    assert decide("a", "iroh:127.0.0.1").listeners == ("iroh:127.0.0.1:7420",)
    both = decide("a", "*:7421", ["db1", "iroh:db1:443+https://relay.example"])
    assert both.listeners == ("*:7421", "iroh:*:7421+https://relay.example")
    with pytest.raises(errors.InvalidArgument, match="cannot accept TCP"):
        decide("a", "iroh:*", ["db1"])


def test_own_addresses_of_iroh_get_the_key_of_the_state_directory(tmp_path: Path) -> None:
    file, wanted = tmp_path / "iroh.key", decide("a", "*", ["db1", "iroh:db1"])
    assert peer_settings.with_key(SAID, tmp_path) == SAID
    assert not file.exists()
    first = peer_settings.with_key(wanted, tmp_path)
    assert peer_settings.with_key(wanted, tmp_path) == peer_settings.with_key(first, tmp_path) == first
    assert file.stat().st_mode & 0o077 == 0
    file.write_text("9d61b19deffd5a60ba844af492ec2cc44449c5697b326919703bac031cae7f60")  # RFC 8032 §7.1
    public = "d75a980182b10ab7d54bfed3c964073a0ee172f3daa62325af021a68f707511a"
    assert peer_settings.with_key(wanted, tmp_path).advertise == ("db1:7420", f"iroh:{public}@db1:7420")
    with pytest.raises(errors.InvalidArgument, match=r"does not match .*; use iroh:db1:7420"):
        peer_settings.with_key(first, tmp_path)
    file.write_text("9d61")
    with pytest.raises(errors.Corrupt, match="remove the file"):
        peer_settings.with_key(wanted, tmp_path)


def test_an_edit_of_the_detected_addresses_takes_effect(tmp_path: Path) -> None:
    peer_settings.write(tmp_path, peer_settings.decide("db1", "127.0.0.1:7420"))
    assert peer_settings.read(tmp_path).found
    path = tmp_path / peer_settings.FILE_NAME
    path.write_text(json.dumps(json.loads(path.read_text()) | {"advertise": ["192.0.2.9:17420"]}))
    assert peer_settings.effective(tmp_path, None, ()).advertise == ("192.0.2.9:17420",)
