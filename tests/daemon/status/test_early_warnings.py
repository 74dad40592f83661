"""The status reports what will fail with time, or at the next start."""

import time
from dataclasses import replace
from unittest.mock import AsyncMock, Mock, patch

import trio

from aspenfs import errors
from aspenfs.backup import schedule
from aspenfs.daemon.options import last_mount
from aspenfs.daemon.options.mount_options import parse_mount
from aspenfs.daemon.status.backups import BackupStatus, ClusterSchedules
from aspenfs.daemon.status.certificates import CertificateExpiry
from aspenfs.daemon.status.next_start import NextStart
from aspenfs.features.secrets.service.expiries import ExpiryMonitor
from aspenfs.features.secrets.service.renewer import CertificateRenewer
from aspenfs.host.state_directory import identity
from aspenfs.host.state_directory.paths import StateDirectory
from aspenfs.host.system import SystemClock, SystemEntropy
from aspenfs.state_machine import levels
from aspenfs.state_machine.memory_store import MemoryStore
from aspenfs.web.certificate import ReloadingCertificate
from tests.support.secrets.cores import Secrets
from tests.support.trio_loop import in_trio
from tests.support.web.self_signed import make

DAY_NS = 86_400 * 10**9


def with_https(state):
    make(state / "web", "localhost")
    words = f"state_dir=/x,http=127.0.0.1:1,http_cert={state}/web.crt,http_key={state}/web.key"
    return replace(parse_mount("demo", "/mnt", [words], environ={}, uid=0), state_dir=str(state))


def test_a_certificate_is_a_warning_before_it_expires_and_a_problem_afterwards(tmp_path):
    options, clock = with_https(tmp_path), Mock()
    served = ReloadingCertificate(*options.tls_files["http"])
    expiry = CertificateExpiry(options, lambda: served, int, clock)
    for days, counts in {0: (0, 0, 0), 0.8: (1, 0, 1), 1.1: (0, 1, 1)}.items():
        clock.time_ns.return_value = time.time_ns() + days * DAY_NS
        assert (
            len(expiry.warnings()),
            len(expiry.problems()),
            expiry.series()["certificates_expiring"],
        ) == counts


@in_trio
async def test_whatever_the_next_start_would_lack_is_named(tmp_path):
    options = replace(with_https(tmp_path), unit="aspenfs@mnt.service")
    identity.write(tmp_path, identity.NodeIdentity(bytes(16), "demo", 1))
    last_mount.write(StateDirectory(tmp_path), last_mount.LastMount.of(options))
    link = f"etc/systemd/system/multi-user.target.wants/{options.unit}"
    for folder in ("run/systemd/system", link):
        (tmp_path / folder).mkdir(parents=True)
    level = Mock(return_value=levels.KNOWN)
    ahead = NextStart(options, lambda: [Mock()], level, tmp_path)
    faults = {
        "web.key: No such file": (tmp_path / "web.key").unlink,
        "peer.json": (tmp_path / "peer.json").touch,
        "logins.json": (tmp_path / "logins.json").touch,
        "mount.json": (tmp_path / "mount.json").unlink,
        "is not enabled": (tmp_path / link).rmdir,
        f"supports only level {levels.KNOWN}": lambda: level.configure_mock(return_value=levels.KNOWN + 1),
    }
    with patch.dict("os.environ", clear=True):
        for count, (words, cause) in enumerate(faults.items()):
            cause()
            await ahead.look()
            assert ahead.figures() == {"next_start_failures": count}
            await ahead.look()
            assert words in str(ahead.warnings())


@in_trio
async def test_a_member_remembers_the_backup_of_another_and_warns_when_it_is_old(tmp_path):
    answers = [errors.NotSupported("an older release"), 100 * DAY_NS, 999 * DAY_NS]
    peers, clock = Mock(connected=lambda: {2, 3, 4}, request=AsyncMock(side_effect=answers)), Mock()
    clock.time_ns.return_value = 102 * DAY_NS
    await BackupStatus(tmp_path, peers, clock).ask_members()
    status = BackupStatus(tmp_path, peers, clock)
    assert status.figures() == {"backup_last_timestamp_seconds": 100 * 86_400, "backup_overdue": 0}
    clock.time_ns.return_value = 109 * DAY_NS
    assert "9 days old" in status.warnings()[0][0]
    for failure, words in (("", "overdue"), ("no space", "no space")):
        schedule.write(tmp_path, schedule.BackupSchedule(last_ns=107 * DAY_NS, failure=failure))
        assert words in status.warnings()[0][0]


@in_trio
async def test_every_member_warns_when_a_schedule_is_late_or_has_lost_its_host(tmp_path):
    store, members, clock = MemoryStore(SystemClock(), SystemEntropy(), trio.Event), {1, 2}, Mock()

    def host(node, cluster_id=bytes(16), is_continuous=False):
        (state := tmp_path / str(node)).mkdir(exist_ok=True)
        own = Mock(wraps=store, node_id=node)
        schedules = ClusterSchedules(
            state, own, cluster_id, lambda: f"n{node}", members.__contains__, lambda: is_continuous
        )
        return schedules, BackupStatus(state, Mock(connected=set), clock, schedules)

    (schedules, status), (of_other, _) = host(1), host(2)
    schedule.write(tmp_path / "2", schedule.BackupSchedule("/srv/backups"))
    await of_other.publish()
    clock.time_ns.return_value = 100 * DAY_NS
    await status.handle(Mock(params={"created_ns": 99 * DAY_NS}))
    assert (status.warnings(), schedules.removal_warnings(1)) == ([], [])
    assert [one["member"] for one in await schedules.handle(Mock(params={}))] == ["n2"]
    assert "no member takes backups" in str(host(1, b"restored" * 2)[1].warnings())
    clock.time_ns.return_value = 101 * DAY_NS
    assert "of n2 is overdue" in str(status.warnings())
    assert "/srv/backups, and no other member does" in str(schedules.removal_warnings(2))
    assert "continuous backups go on" in str(host(1, is_continuous=True)[0].removal_warnings(2))
    members.remove(2)
    await schedules.publish()
    assert "no member takes backups" in str(status.warnings())
    assert (await schedules.handle(Mock(params={"changed": True})), status.warnings()) == ([], [])


@in_trio
async def test_long_lived_tokens_and_issuers_are_counted_without_their_names():
    secrets = await Secrets().init()
    monitor = ExpiryMonitor(secrets.core, CertificateRenewer(secrets.core, tuple))

    async def create(ttl):
        wanted = {"ttl": ttl, "policies": ["default"], "display_name": "payroll"}
        return (await secrets("update", "auth/token/create", wanted, token=secrets.root_token)).auth

    async def after(days):
        secrets.clock.now_ns += int(days * DAY_NS)
        await monitor.look()
        return monitor.series()["tokens_expiring"], monitor.series()["issuers_expiring"]

    await secrets("update", "sys/mounts/payroll", {"type": "pki"})
    await secrets(
        "update", "payroll/root/generate/internal", {"common_name": "a", "key_type": "ec", "ttl": "10d"}
    )
    token = await create("10d")
    assert await after(7.5) == (0, 0)
    await create("1d")
    assert await after(0.9) == (1, 1)
    assert ["payroll" in str(one) for one in monitor.warnings()] == [False, False]
    await secrets("update", "auth/token/renew-self", token=token["client_token"])
    assert await after(0) == (0, 1)


@in_trio
async def test_a_missing_address_for_metrics_is_named(tmp_path):
    ahead = NextStart(replace(with_https(tmp_path), metrics="[::1]:9420"), tuple, int, tmp_path)
    with patch("aspenfs.daemon.status.next_start.is_own_address", "::1".__ne__):
        await ahead.look()
        await ahead.look()
    assert "metrics would fail" in str(ahead.warnings())
