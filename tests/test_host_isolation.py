"""The tests see neither the settings of the user who runs them, nor a node on that machine."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
# Runs its second argument with sh, after isolating itself as pytest does.
ISOLATED = """
import pathlib, subprocess, sys
from tests.support import host_isolation
host_isolation.isolate(pathlib.Path(sys.argv[1]))
print(host_isolation.environment_for_downloads().get("https_proxy"), flush=True)
subprocess.run(["sh", "-ec", sys.argv[2]], check=True)
"""


def test_the_settings_of_the_user_reach_only_a_package_manager(tmp_path: Path) -> None:
    home, scratch = tmp_path / "home", tmp_path / "scratch"
    home.mkdir()
    scratch.mkdir()
    (home / ".gitconfig").write_text("[user]\nname = theirs\n")
    names = "ASPEN_ADDRESS VAULT_TOKEN GIT_DIR XDG_CONFIG_HOME LANGUAGE ALL_PROXY https_proxy ASPEN_TEST_LONG"
    environment = {"PATH": os.environ["PATH"], "HOME": str(home), **dict.fromkeys(names.split(), "theirs")}
    script = "umask; cd /; git config --list; env | grep =theirs"
    command = [sys.executable, "-c", ISOLATED, scratch, script]
    printed = subprocess.check_output(command, cwd=ROOT, env=environment, umask=0o077, text=True)
    assert printed.split() == ["theirs", "0022", "ASPEN_TEST_LONG=theirs"]


@pytest.mark.mount
def test_an_installed_node_is_neither_seen_nor_changed(tmp_path: Path) -> None:
    files = "/var/lib/aspenfs/lock /run/aspenfs-users/a.sock /run/systemd/system /usr/local/bin/aspen"
    inside = f"""
        for file in {files}; do test ! -e $file; done
        test -e /usr/local/bin/other
        echo changed > /var/lib/aspenfs/lock
    """
    host = f"""
        for directory in /var/lib /run /usr/local/bin; do mount -nt tmpfs none $directory; done
        for file in {files} /usr/local/bin/other; do mkdir -p $(dirname $file); echo kept > $file; done
        "$@"
        cat {files}
    """
    command = [
        "unshare",
        "--mount",
        "sh",
        "-ec",
        host,
        "sh",
        sys.executable,
        "-c",
        ISOLATED,
        tmp_path,
        inside,
    ]
    assert subprocess.check_output(command, cwd=ROOT, text=True).split()[1:] == ["kept"] * 4
