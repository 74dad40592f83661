"""aspenfs@.service and its generator, as systemd would run them."""

import glob
import os
import re
import subprocess

import pytest

from aspenfs import errors
from aspenfs.cli import mount
from aspenfs.cli.install_system import SYSTEM_FILES
from aspenfs.daemon.process import exit_code
from aspenfs.daemon.readiness import watchdog_s
from tests.cli.inputs import Place

UNIT = dict(re.findall(r"^(\w+)=(.*)", (SYSTEM_FILES / "aspenfs@.service").read_text(), re.MULTILINE))
FINAL = [int(code) for code in UNIT["RestartPreventExitStatus"].split()]


def arguments(mountpoint, **configuration):
    values = dict(pair.split("=") for pair in UNIT["Environment"].split()) | configuration
    line = UNIT["ExecStart"].replace("%f", str(mountpoint)).replace("%n", "aspenfs@mnt.service")
    return [re.sub(r"\$\{(\w+)\}", lambda found: values[found[1]], word) for word in line.split()[1:]]


@pytest.fixture
def place(tmp_path, monkeypatch):
    place = Place(tmp_path)
    monkeypatch.setenv("ASPEN_STATE_DIR", str(place.state.path))
    return place


def test_without_a_configuration_it_mounts_the_cluster_of_the_state_directory(place):
    options = mount._options(mount._parse_arguments(arguments(place.mountpoint)), foreground=True)
    assert (options.name, options.unit) == ("demo", "aspenfs@mnt.service")


@pytest.mark.parametrize(("given", "mlock"), [("noatime", "required"), ("mlock=optional", "optional")])
def test_it_requires_locked_memory_unless_its_configuration_says_otherwise(place, given, mlock):
    parsed = mount._parse_arguments(arguments(place.mountpoint, ASPEN_OPTIONS=given))
    assert mount._options(parsed, foreground=True).effective_mlock == mlock


@pytest.mark.parametrize(
    ("configuration", "cause"),
    [
        ({"ASPEN_SPEC": "other"}, "holds the cluster 'demo'"),
        ({"ASPEN_OPTIONS": "state_dir=/nonexistent"}, "does not contain a cluster"),
        ({"ASPEN_OPTIONS": "nosiud"}, "unknown option"),
    ],
)
def test_a_mistake_ends_the_restarts(place, capsys, configuration, cause):
    assert mount.main(arguments(place.mountpoint, **configuration)) in FINAL
    assert cause in capsys.readouterr().err


def test_the_daemon_is_started_again_only_if_that_may_help():
    assert exit_code(errors.Busy("the port is taken"), is_unit=True) in FINAL
    assert exit_code(errors.NoQuorum(), is_unit=True) not in FINAL
    assert exit_code(errors.Busy("the port is taken"), is_unit=False) == mount.ExitCode.MOUNT_FAILED


def test_the_watchdog_of_another_process_is_not_fed():
    assert watchdog_s({"WATCHDOG_USEC": "500000", "WATCHDOG_PID": "7"}, 7) == 0.5
    assert watchdog_s({"WATCHDOG_USEC": "500000", "WATCHDOG_PID": "8"}, 7) is None


@pytest.mark.parametrize(
    ("text", "paths"),
    [
        ("ASPEN_STATE_DIR=/old\n#ASPEN_STATE_DIR=/no\nASPEN_STATE_DIR='/srv/a b' \r\n", ["/srv/a b"]),
        ("ASPEN_STATE_DIR=/no\nASPEN_OPTIONS=ro,state_dir=/srv/100%,acl\n", ["/srv/100%%"]),
        ("ASPEN_OPTIONS=ro\n", []),
    ],
)
def test_the_generator_makes_a_unit_wait_for_its_state(tmp_path, text, paths):
    file = tmp_path / "a\\x2db.conf"  # for /a-b
    file.write_text(text)
    environ = {"PATH": os.environ["PATH"], "ASPEN_CONFIGURATION_DIR": str(tmp_path)}
    subprocess.run(["sh", SYSTEM_FILES / "aspenfs-generator", tmp_path], env=environ, check=True)
    made = "".join(path.read_text() for path in tmp_path.glob("aspenfs@a?x2db.service.d/*"))
    assert re.findall('RequiresMountsFor="(.*)"', made) == paths
    (pattern,) = re.findall(r"EnvironmentFile=-([^\\\n]*)\n", made)
    assert glob.glob(pattern) == [str(file)]
