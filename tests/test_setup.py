"""What `tools/setup/lib.sh` does about packages that another tool has changed, or that it cannot install."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

LIBRARY = Path(__file__).parents[1] / "tools/setup/lib.sh"


def run(checkout, script, **variables):
    shutil.copy(LIBRARY.parents[2] / ".python-version", checkout)
    command = ["bash", "-euo", "pipefail", "-c", f'. "$0"; {script}', LIBRARY]
    environment = {"PATH": os.environ["PATH"], "TOOL": "tools/test", "ROOT": str(checkout), **variables}
    return subprocess.run(command, env=environment, capture_output=True, text=True)


@pytest.mark.parametrize(
    ("change", "is_restored"),
    [
        ("mv trio-1.0.dist-info trio-1.0.1.dist-info", True),
        ("rmdir trio-1.0.dist-info", True),
        ("mkdir ipdb-1.0.dist-info", False),
    ],
)
def test_a_replaced_or_removed_package_is_noticed(tmp_path, change, is_restored):
    packages = tmp_path / ".venv/lib/python3.15/site-packages"
    for name in ("click-1.0", "trio-1.0"):
        (packages / f"{name}.dist-info").mkdir(parents=True)
    script = f"""
        environment_digest() {{ echo locks; }}
        mark_filled run
        cd {packages}; {change}
        notice_changed_packages
        is_filled run
    """
    process = run(tmp_path, script)
    assert (bool(process.returncode), "such as uv" in process.stdout) == (is_restored, is_restored)


@pytest.mark.parametrize("everything", ["", "1"])
def test_only_a_run_of_everything_ends_for_a_program_that_cannot_be_installed(tmp_path, everything):
    script = """
        can_be_root() { false; }
        apt_may_have() { true; }
        install_test_programs "present has sh" "absent has sh no-such-program"
    """
    process = run(tmp_path, script, ASPEN_TEST_EVERYTHING=everything)
    assert process.returncode == (1 if everything else 0)
    assert process.stdout.endswith("the tests that need them: absent\n") != bool(everything)
    assert "absent" in process.stderr


@pytest.mark.parametrize("knows_c23", [True, False])
def test_only_a_compiler_without_c23_is_replaced(tmp_path, knows_c23):
    gcc = tmp_path / "aspenfs/gcc-16"
    gcc.mkdir(parents=True)
    (gcc / "complete").touch()
    compiler = "true" if knows_c23 else "false"
    process = run(tmp_path, "need_c23_compiler; printenv CC", CC=compiler, XDG_CACHE_HOME=str(tmp_path))
    assert process.stdout.strip() == (compiler if knows_c23 else f"{gcc}/bin/gcc --sysroot=/")
