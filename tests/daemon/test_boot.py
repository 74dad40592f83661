"""A boot goes on while its mount waits for the cluster. `tools/stress boot` has the real systemd."""

from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
import trio
import trio.testing

from aspenfs import errors
from aspenfs.daemon import boot, client, node
from aspenfs.host import systemctl, systemd

LOGINS, REMOTE_FS = "systemd-user-sessions.service", "remote-fs.target"
SERVICE = "aspenfs@mnt.service"


@pytest.fixture
def manager(monkeypatch):
    manager = Mock(spec=systemctl)
    manager.is_booting.return_value = True
    manager.related.return_value = {SERVICE, "srv-www.mount"}
    manager.jobs.return_value = {SERVICE}

    async def without_thread(function, *arguments):  # the clock would jump while a thread runs
        return function(*arguments)

    monkeypatch.setattr(trio.to_thread, "run_sync", without_thread)
    monkeypatch.setattr(boot, "systemctl", manager)
    monkeypatch.setattr(systemd, "is_running", lambda: True)
    monkeypatch.setattr("os.geteuid", lambda: 0)
    return manager


def after(seconds, manager, unit=SERVICE):
    """Returns whether the mount still waits then, the units that were let through, and the notifications."""
    notes = []

    async def main():
        start = boot.Boot(notes.append)
        async with trio.open_nursery() as nursery:
            await nursery.start(start.run, Mock(unit=unit, mountpoint="/mnt"))
            await trio.sleep(seconds)
            waits = start.waits_for_cluster
            start.end()
        return waits

    manager.start_out_of_order.reset_mock()
    waits = trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    return waits, [call.args[0] for call in manager.start_out_of_order.call_args_list], notes


def test_logins_go_first_and_other_services_only_after_more_than_ten_minutes(manager):
    assert after(1, manager) == (True, [], [])
    assert after(660, manager)[:2] == (True, [LOGINS])
    waits, started, notes = after(3600, manager)
    assert (waits, started) == (True, [LOGINS, REMOTE_FS])
    assert sum(note.startswith("EXTEND_TIMEOUT_USEC=") for note in notes) > 100


def test_a_bind_mount_without_nofail_keeps_the_other_services_waiting(manager):
    manager.jobs.return_value = {SERVICE, "srv-www.mount"}
    assert after(3600, manager)[:2] == (True, [LOGINS])


def test_the_mount_gives_up_waiting_if_nobody_could_log_in(manager):
    manager.start_out_of_order.side_effect = OSError("Access denied")
    assert not after(60, manager)[0]


def test_a_start_after_the_boot_does_not_wait(manager):
    manager.is_booting.return_value = False
    assert after(60, manager) == (False, [], [])


@pytest.mark.parametrize(
    ("group", "timeout", "waits"),
    [("mnt.mount", "infinity", True), ("mnt.mount", "10min", False), ("ssh.service", "infinity", False)],
)
def test_a_line_in_fstab_waits_only_if_systemd_will_not_kill_it(manager, monkeypatch, group, timeout, waits):
    monkeypatch.setattr(Path, "read_bytes", lambda _: f"0::/system.slice/{group}\n".encode())
    manager.value.return_value = timeout
    assert after(1, manager, unit=None)[0] == waits


def connect_client(monkeypatch, *, is_booting, refusal=None):
    """Returns the export that a client without `bg` gets from a cluster that is back after an hour."""
    monkeypatch.setattr(client, "Export", Mock(from_fields=str))
    daemon = Mock(_facts={}, _options=Mock(bg=False, unit=SERVICE))
    daemon._disconnected.return_value = daemon._refused.return_value = ("cause", "advice")
    daemon._link = link = Mock(refusal=refusal, credentials=Mock(addresses=(), login=None))
    link.attached.export = "web"
    progress = Mock(waits_at_boot=lambda: is_booting)

    async def main():
        back_s = trio.current_time() + 3600
        link.connect = AsyncMock(side_effect=lambda: trio.current_time() > back_s)
        return await client.Client._first_export(daemon, progress)

    return trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_a_client_waits_for_its_cluster_only_at_a_boot_and_never_after_a_refusal(monkeypatch):
    assert connect_client(monkeypatch, is_booting=True) == "web"
    with pytest.raises(errors.PeerUnreachable):
        connect_client(monkeypatch, is_booting=False)
    with pytest.raises(errors.AccessDenied):
        connect_client(monkeypatch, is_booting=True, refusal="revoked")


def test_a_member_waits_for_a_quorum_only_until_it_learns_of_its_removal():
    daemon = Mock(store=Mock(barrier=AsyncMock(side_effect=errors.NoQuorum("alone"))))
    clock = trio.testing.MockClock(autojump_threshold=0)
    daemon.cluster.is_removal_final = lambda: clock.current_time() > 60
    progress = Mock(waits_at_boot=lambda: clock.current_time() < 3600)
    trio.run(node.Node._wait_for_quorum_at_boot, daemon, progress, clock=clock)
    assert 60 < clock.current_time() < 70
