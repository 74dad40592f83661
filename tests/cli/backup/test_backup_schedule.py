"""`aspen backup schedule`, against a daemon that sends a real backup."""

import json
import shutil
import subprocess
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
from click.testing import CliRunner

from aspenfs.backup import schedule
from aspenfs.cli.aspen import aspen
from aspenfs.cli.backup import backup, backup_timer
from aspenfs.host.state_directory import identity
from tests.support.backup.backed_up import FILES, a_backup, backup_of, damage, on_a_node, taken
from tests.support.control.controlled import Daemon, short_directory

OLD = "demo-00000000-n1-2020010{}T030000Z.aspen.zst.age"


@pytest.fixture(scope="module")
def whole(tmp_path_factory):
    return a_backup(tmp_path_factory.mktemp("node"))


class Host:
    def __init__(self, state, base, data):
        self.state, self.key, self.folder, self.data, self.reported = (
            state,
            base / "key",
            base / "b",
            data,
            [],
        )
        self.shared = []  # the keys that were made the cluster's
        identity.write(state, identity.NodeIdentity(bytes(16), "demo", 1))
        subprocess.run(["age-keygen", "-o", self.key], check=True, capture_output=True)
        subprocess.run(["age-keygen", "-y", "-o", state / "backup-recipients", self.key], check=True)

    async def send(self, call):
        for at in range(0, len(self.data), 100_000):
            await call.item({"data": self.data[at : at + 100_000], "rows_total": 50, "blobs_total": 4})

    async def done(self, call):
        self.reported.append(call.params["created_ns"])

    async def recipients(self, call):
        if named := call.params.get("recipients"):
            self.shared.append(named)
        return schedule.recipients_of(self.state, None)

    def __call__(self, line, code=0):
        done = CliRunner().invoke(aspen, f"--state-dir {self.state} backup schedule {line}")
        assert done.exit_code == code, (done.output, done.exception)
        return done.output

    def names(self):
        return {file.name for file in self.folder.iterdir()}


@pytest.fixture
def host(tmp_path, whole):
    """It keeps two backups, and has one of the day 1."""
    with short_directory() as state:
        host = Host(state, tmp_path, whole)
        methods = {"backup": host.send, "backup.done": host.done, "backup.recipients": host.recipients}
        with Daemon(state / "ctl.sock", extra=methods):
            (first,) = json.loads(host(f"{host.folder} --no-timer --keep 2 --json"))["backups"]
            Path(first).rename(host.folder / OLD.format(1))
            yield host


def test_age_opens_the_first_backup_and_a_repetition_changes_only_what_it_names(host, whole):
    line = f"age -d -i {host.key} {host.folder}/* | zstd -d"
    assert subprocess.check_output(line, shell=True) == whole
    shown = json.loads(host(f"{host.folder} --at 4:30 --json"))["schedule"]
    assert (shown["keep"], shown["at"], len(host.reported)) == (2, "04:30", 1)
    assert "no backups are scheduled" in host("--off")
    assert host.names() == {OLD.format(1)}


def test_a_repetition_does_not_make_a_replaced_key_the_clusters_again(host):
    [key] = schedule.recipients_of(host.state, None)
    for _ in range(2):
        host(f"--encrypt-to {key}")
    assert host.shared == [key]


def test_a_run_prunes_only_its_own_oldest_backups_and_leftovers(host):
    oldest = OLD.format(0)
    foreign = {"manual.aspen", f"{oldest}.kept", oldest.replace("n1", "n2"), oldest.replace("-00", "-ff")}
    for name in (*foreign, OLD.format(2), f"..{oldest}.unverified.x.partial"):
        (host.folder / name).touch()
    newest = Path(json.loads(host("--run --json"))["backups"][-1]).name
    assert host.names() == {*foreign, OLD.format(2), newest}
    assert "2 of other or former members" in host("")


@pytest.mark.parametrize("address", ["s3://bucket/backups", "root@nas:/srv/backups", "nas:backups"])
def test_a_remote_address_is_refused_unless_it_is_a_directory_already(host, tmp_path, monkeypatch, address):
    monkeypatch.chdir(tmp_path)
    assert "aspen backup continuous" in host(address, 1)
    assert not [*tmp_path.glob("*:*")]
    host(f"./{address}")
    host("--off")
    assert "stay on this host" in host(f"{address} --no-timer")


@pytest.mark.parametrize(
    ("file", "is_remote"), [("root@nas:demo", True), ("./nas:demo", False), ("demo-2027-01-02T03:00", False)]
)
def test_a_single_backup_refuses_a_remote_address(host, tmp_path, monkeypatch, file, is_remote):
    monkeypatch.chdir(tmp_path)
    done = CliRunner().invoke(aspen, f"--state-dir {host.state} backup --quiet {file}")
    assert (done.exit_code, (tmp_path / file).exists()) == ((2, False) if is_remote else (0, True))


def test_a_backup_that_the_disk_has_damaged_replaces_nothing(host):
    def spoil(folder):
        with next(folder.glob(".*.unverified")).open("r+b") as file:
            file.seek(-40, 2)
            file.write(bytes(20))

    host("--keep 1")
    # With small pieces, as in a large backup, opening the file does not reach the damage.
    with patch.object(backup, "sync_directory", spoil), patch("aspenfs.backup.encoding.MIB", 4096):
        host("--run", 1)
    assert (host.names(), len(host.reported)) == ({OLD.format(1)}, 1)
    assert "damaged" in schedule.read(host.state).failure
    host("--run")
    assert not schedule.read(host.state).failure


def test_an_incomplete_backup_is_kept_and_fails_and_never_displaces_the_last_complete_one(host, tmp_path):
    whole = host.data

    async def take(node):
        damage(node, tmp_path / "node", FILES[b"two"])
        host.data, _ = await taken(backup_of(node, tmp_path / "node"), skip_damaged=True)

    on_a_node(tmp_path / "node", take)
    (host.folder / OLD.format(0)).touch()
    (host.folder / OLD.format(2).replace("Z.", "Z.incomplete.")).touch()
    assert "complete except for 1 chunks" in host("--run", 1)
    assert "aspen check" in host("--keep 1", 1)
    (incomplete,) = host.names() - {OLD.format(1)}
    assert (".incomplete." in incomplete, len(host.names()), len(host.reported)) == (True, 2, 1)
    assert incomplete in schedule.read(host.state).failure
    host("--off")
    assert "aspen check" in host(f"{host.folder} --no-timer", 1)
    host.data = whole
    host("--run")
    assert not [name for name in host.names() if "incomplete" in name]


def test_fewer_backups_can_be_kept_while_they_fail_for_lack_of_room(host, monkeypatch):
    host("--keep 3")
    for day in (2, 3):
        shutil.copy(host.folder / OLD.format(1), host.folder / OLD.format(day))
    needed = backup.NODE_FREE_BYTES_MIN + (host.folder / OLD.format(1)).stat().st_size
    monkeypatch.setattr(backup, "is_on_state_disk", lambda *_: True)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: Mock(free=needed + 2 - len(host.names())))
    host("--run", 1)
    failure = schedule.read(host.state).failure
    assert (str(host.folder) in failure, "--keep COUNT" in failure, len(host.names())) == (True, True, 3)
    host("--keep 2")
    assert (schedule.read(host.state).failure, len(host.names()), len(host.reported)) == ("", 2, 2)


def test_a_backup_that_outgrows_the_nodes_disk_ends_before_it_is_full(host, monkeypatch):
    monkeypatch.setattr(backup, "_HARMLESS_BYTES", 1000)
    monkeypatch.setattr(backup, "NODE_FREE_BYTES_MIN", 1 << 60)
    before = set(host.state.iterdir())
    done = CliRunner().invoke(aspen, f"--state-dir {host.state} backup {host.state}/large.aspen")
    assert (done.exit_code, "write it to another disk" in done.stderr) == (1, True)
    assert set(host.state.iterdir()) == before


def test_a_shorter_period_needs_the_number_of_backups_to_keep(host):
    assert "--keep 48 keeps the former span" in host("--every hour", code=1)
    host("--every hour --keep 48")
    host("--every day")


def test_what_cannot_work_is_refused_and_the_schedule_stays(host):
    before = schedule.read(host.state)
    assert "would be lost with the cluster" in host(f"{host.state}/b", 1)
    assert "time of day" in host("--at 24:00", 2)
    (host.state / "backup-recipients").unlink()
    assert "no encryption key found" in host(f"{host.folder}2", 1)
    assert schedule.read(host.state) == before
    schedule.write(host.state, before._replace(disk=str(host.folder)))
    assert "no longer on the disk" in host("--run", 1)


def test_a_repetition_accepts_a_newly_mounted_disk_but_not_a_missing_one(host):
    with patch("aspenfs.cli.backup.backup_schedule._disk_of", str):  # a share is mounted at the folder
        host(str(host.folder))
    on_share = schedule.read(host.state)
    assert on_share.disk == str(host.folder)
    shutil.rmtree(host.folder)
    assert "--off" in host(str(host.folder), 1)
    assert schedule.read(host.state) == on_share
    assert not host.folder.exists()
    host("--off")
    host(f"{host.folder} --no-timer")


def test_backups_from_a_clock_that_was_ahead_displace_no_others_and_hide_no_delay(host):
    future = OLD.format(1).replace("2020", "2220")
    (host.folder / future).touch()
    host("--run")
    assert host.names() > {OLD.format(1), future}
    assert schedule.read(host.state).is_overdue(0)


def test_the_timer_follows_a_moved_state_directory_and_leaves_other_nodes_alone(tmp_path, monkeypatch):
    units, old, new, other = (tmp_path / name for name in ("units", "old", "new", "other"))
    (units / "timers.target.wants").mkdir(parents=True)
    monkeypatch.setattr(backup_timer, "UNITS", units)
    monkeypatch.setattr(backup_timer, "systemctl", systemctl := Mock())
    monkeypatch.setattr("aspenfs.host.systemd.is_running", lambda: True)
    monkeypatch.setattr("os.geteuid", int)
    for node, state in enumerate((old, other), 1):
        state.mkdir()
        identity.write(state, identity.NodeIdentity(bytes(16), "demo", node))
        schedule.write(state, plan := schedule.BackupSchedule("/srv/backups", "/"))
        backup_timer.install(state, plan)
    shutil.copytree(old, new)
    assert backup_timer.follow_move(new) == ""
    assert {file.stem for file in units.glob("*.timer")} == {*map(backup_timer.name, (new, other))}
    systemctl.reset_mock()
    assert (backup_timer.follow_move(new), systemctl.called) == ("", False)
