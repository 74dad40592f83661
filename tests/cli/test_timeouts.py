"""Commands that run for days, through restarts, compaction and outages; answers of any length."""

import threading
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import trio.testing

from aspenfs import errors
from aspenfs.client import locks
from aspenfs.client.connection import ControlClient
from aspenfs.control import notices, protocol
from aspenfs.control.command import Call
from aspenfs.limits import CONTROL_FRAME_BYTES_MAX, CONTROL_ITEMS_MAX
from aspenfs.state_machine.memory_store import MemoryStore
from aspenfs.state_machine.types import put
from tests.support.control.calling import REFUSED, USAGE, Aspen
from tests.support.control.controlled import Daemon, Raw, short_directory
from tests.support.control.scripted import HELLO, failed, scripted
from tests.support.waiting import DEADLINE_S

QUIET = {"start": b"quiet/", "end": b"quiet0"}


@pytest.fixture
def path() -> Iterator[Path]:
    with short_directory() as directory:
        yield directory / "ctl.sock"


def change(daemon: Daemon, key: bytes) -> Any:
    return daemon.run(daemon.store.txn, [], [put(b"k/" + key, b"")]).revision


def test_a_quiet_watch_outlasts_compaction_and_a_restart(path: Path) -> None:
    def lost() -> None:
        daemon.start()
        change(daemon, b"quiet/a")

    with Daemon(path) as daemon, ControlClient(str(path), on_lost=lost) as client:
        watch = client.watch(**QUIET)
        next(watch)
        for _ in range(3):
            change(daemon, b"busy")
        with Raw(path) as other:
            other.ask("kv.compact")
            other.ask("status")
        daemon.run(trio.testing.wait_all_tasks_blocked)
        daemon.stop()
        assert [event.key for event in next(watch)[1]] == [b"quiet/a"]


def test_only_a_watch_that_asks_for_progress_gets_it(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("aspenfs.features.kv.service.rpc.CONTROL_PROGRESS_SECONDS", 0.01)
    with Daemon(path) as daemon, Raw(path) as released, Raw(path) as asking:
        for client, more in (released, {}), (asking, {"progress": True}):
            client.send({"id": 1, "method": "kv.watch", "params": QUIET | more})
            client.receive()
        revision = change(daemon, b"busy")
        assert asking.receive() == {"id": 1, "item": {"revision": revision, "events": [], "last": True}}
        revision = change(daemon, b"quiet/a")
        for client in released, asking:
            item = (client.receive() or {})["item"]
            assert (item["revision"], len(item["events"])) == (revision, 1)


@pytest.mark.parametrize("command", ["kv watch", "election observe a"])
def test_a_watch_can_fail_on_a_node_without_a_leader(
    path: Path, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    monkeypatch.setattr(notices, "_LOOK_SECONDS", 0.01)
    monkeypatch.setattr(notices, "CONTROL_LEADERLESS_SECONDS", 0.02)
    with Daemon(path, has_leader=lambda: False), Raw(path) as released:
        assert "has no leader" in Aspen(path.parent)(f"{command} --require-leader", REFUSED)
        assert "result" in released.ask("status"), "a client that did not ask for notices gets none"


def test_a_watch_reports_an_outage_and_its_end_and_goes_on(path: Path) -> None:
    def item(number: int, *events: Any) -> dict[str, Any]:
        return {"id": number, "item": {"events": events, "revision": 5, "last": True}}

    lost, found = ({"notice": {"has_leader": has_leader}} for has_leader in (False, True))
    first = [HELLO, item(1), lost, found, failed(1, errors.Diverged("its state differs"))]
    full = [{"error": protocol.encode_error(errors.Overloaded("full"))}]
    with scripted(path, first, full, [HELLO, item(3, [b"a"]), failed(3, errors.Compacted(9))]):
        lines = Aspen(path.parent)("kv watch", REFUSED).splitlines()
    expected = ["watching from", "no leader", "leader again", "state differs", "5 delete a", "compacted"]
    assert all(words in line for words, line in zip(expected, lines, strict=False)), lines


class Troubled(MemoryStore):
    failures: Iterator[Exception | None]

    async def lease_keepalive(self, lease: int) -> int:
        if failure := next(self.failures):
            raise failure
        return 3_000


def test_keepalive_ends_only_with_its_lease(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("aspenfs.features.kv.cli.lease.time", SimpleNamespace(sleep=lambda _: None))
    troubles = [errors.NoQuorum("alone"), errors.OutcomeUnknown(), errors.NoSpace(), errors.Closed()]
    with Daemon(path, store=Troubled) as daemon:
        failures = [*troubles, None, *troubles, None, errors.LeaseNotFound("ended"), *troubles]
        daemon.store.failures = iter(failures)  # type: ignore[attr-defined]
        output = Aspen(path.parent)("kv lease keepalive 7", REFUSED)
        assert (output.count("has 3 s"), output.count("trying again"), "ended" in output) == (2, 2, True)
        assert "alone" in Aspen(path.parent)("kv lease keepalive --once 7", REFUSED)


def test_a_holder_renews_its_lease_on_the_connection_of_its_watch(path: Path) -> None:
    with Daemon(path) as daemon, ControlClient(str(path)) as client:
        lease = client.call("lease.grant", ttl_ms=60_000).result["lease"]
        with pytest.raises(errors.Unreachable):
            client.call_during_watch("lease.keepalive", lease=lease)
        watch = client.watch(**QUIET)
        next(watch)
        reading = threading.Thread(target=next, args=[watch])
        reading.start()
        try:
            assert client.call_during_watch("lease.keepalive", lease=lease) == {"ttl_ms": 60_000}
            with pytest.raises(errors.LeaseNotFound):
                client.call_during_watch("lease.keepalive", lease=lease + 1)
            assert daemon.server.figures()["control_connections"] == 1
        finally:
            change(daemon, b"quiet/a")
            reading.join(DEADLINE_S)


def test_a_holder_at_the_bound_of_connections_asks_ever_more_rarely(monkeypatch: pytest.MonkeyPatch) -> None:
    pauses = list[float]()
    monkeypatch.setattr(
        "aspenfs.client.connection.time", SimpleNamespace(sleep=pauses.append, monotonic=float)
    )
    client = ControlClient("")
    monkeypatch.setattr(client, "call", Mock(side_effect=[*[errors.Overloaded()] * 20, KeyError]))
    with pytest.raises(KeyError):
        next(locks.follow(client, b"l/", is_patient=True))
    assert pauses[0] < 0.1
    assert all(5 < pause <= 10 for pause in pauses[10:])


@pytest.mark.parametrize("count", [CONTROL_ITEMS_MAX + 1, CONTROL_FRAME_BYTES_MAX // 100])
def test_lists_and_maps_of_any_length_arrive(path: Path, count: int) -> None:
    names = [f"{number:0120}" for number in range(count)]

    async def long(call: Call) -> Any:
        await call.item(dict.fromkeys(names))
        return {"data": {"keys": names}}

    with Daemon(path, extra={"long": long}), ControlClient(str(path)) as client:
        assert client.call("long") == ({"data": {"keys": names}}, [dict.fromkeys(names)])
        assert client.call("status").result == {}


@pytest.mark.parametrize(
    "line",
    ["kv watch --from-revision N", "kv get a --revision N", "kv ls --limit N", "kv put a b --lease N",
     "kv lease grant N", "kv lease grant 1s --id N", "kv lease revoke N", "kv lease keepalive N",
     "lock a --ttl N", "lock a --timeout N", "ticket create --ttl N"],
)  # fmt: skip
def test_a_huge_number_is_wrong_usage(path: Path, line: str) -> None:
    assert "the limit is" in Aspen(path.parent)(line.replace("N", str(2**63)), USAGE)


def test_an_endless_timeout_is_a_long_one(path: Path) -> None:
    with Daemon(path):
        assert Aspen(path.parent)("--timeout inf kv ls") == ""
        assert "must be a number" in Aspen(path.parent)("--timeout nan kv ls", USAGE)
