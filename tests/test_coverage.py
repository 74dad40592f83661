"""tools/coverage, on a small project of its own: which lines count, and which processes."""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.sizes import long_only
from tools.line_coverage.environment import drop_reached_probes

TOOLS = Path(__file__).resolve().parents[1] / "tools"
PRODUCT = '''"""The module."""
from __future__ import annotations
import os
TYPE_CHECKING = False
if TYPE_CHECKING:
    import nothing

def main():
    """The function."""
    global number
    try:
        number = 1 // 0
        number = 2  # line 13
    except ZeroDivisionError:
        number = 3
    match number:
        case 3:
            os.kill(os.getpid(), 9)
            print("survived")  # line 19
        case _:
            pass  # line 21

def declared(): ...

if __name__ == "__main__": main()
'''
AFTER_MAIN = "aspenfs/cli/aspen.py: 13, 19-21\n"
UNTOUCHED = "aspenfs/cli/aspen.py: 3-25\n"
MAIN = ("-m", "aspenfs.cli.aspen")


@pytest.fixture
def project() -> Iterator[Path]:
    """Not in tmp_path, which other users cannot enter."""
    with tempfile.TemporaryDirectory() as name:
        root = Path(name)
        root.chmod(0o755)
        for package in ("tools", "aspenfs", "aspenfs/cli"):
            (root / package).mkdir()
            (root / package / "__init__.py").touch()
        shutil.copy(TOOLS / "coverage", root / "tools")
        shutil.copytree(TOOLS / "line_coverage", root / "tools/line_coverage")
        (root / "aspenfs/cli/aspen.py").write_text(PRODUCT)
        yield root


def python(project: Path, *arguments: str, exit_code: int = 0) -> str:
    done = subprocess.run(
        [sys.executable, *arguments],
        cwd=project,
        env={},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    assert done.returncode == exit_code, done.stdout
    return done.stdout


def coverage(project: Path, *arguments: str, exit_code: int = 0) -> str:
    return python(project, "tools/coverage", *arguments, exit_code=exit_code)


def test_lines_count_up_to_an_exception_or_a_kill_and_no_further(project: Path) -> None:
    coverage(project, "run", *MAIN, exit_code=-signal.SIGKILL)
    assert coverage(project, "missing") == AFTER_MAIN


@long_only
def test_report_includes_files_that_nothing_imports(project: Path) -> None:
    (project / "aspenfs/unused.py").write_text("a = 1\nb = 2\n")
    coverage(project, "run", *MAIN, exit_code=-signal.SIGKILL)
    rows = [" ".join(row.split()) for row in coverage(project, "report").splitlines()]
    assert rows[1:] == ["(top level) 2 2 0.0 %", "cli 14 3 78.5 %", "total 16 5 68.7 %"]
    assert coverage(project, "missing", "aspenfs/cli") == AFTER_MAIN
    assert "no measured file in cli" in coverage(project, "missing", "cli", exit_code=1)


@long_only
def test_child_of_another_user_with_an_empty_environment_counts(project: Path) -> None:
    user = 65534 if os.geteuid() == 0 else None
    parent = f"import subprocess, sys; subprocess.run([sys.executable, *{MAIN}], env={{}}, user={user})"
    assert coverage(project, "run", "-c", parent) == ""
    assert coverage(project, "missing") == AFTER_MAIN


@long_only
def test_installed_command_counts(project: Path) -> None:
    (project / "aspenfs/cli/start.py").write_text("from aspenfs.cli.aspen import main\n")
    parent = "import subprocess, sys; subprocess.run([sys.prefix + '/bin/aspen'], env={'PYTHONPATH': '.'})"
    assert coverage(project, "run", "-c", parent) == ""
    assert coverage(project, "missing") == "aspenfs/cli/aspen.py: 13, 19-21, 25\n"


@long_only
def test_earlier_runs_and_copies_of_the_source_do_not_count(project: Path) -> None:
    shutil.copytree(project / "aspenfs", project / "copy/aspenfs")
    coverage(project, "run", *MAIN, exit_code=-signal.SIGKILL)
    script = "import os; os.chdir('copy'); from aspenfs.cli.aspen import main; main()"
    coverage(project, "run", "-c", script, exit_code=-signal.SIGKILL)
    assert coverage(project, "missing") == UNTOUCHED


@long_only
def test_docstrings_stay_and_only_the_measured_python_has_probes(project: Path) -> None:
    script = "import aspenfs.cli.aspen as m; print(m.__doc__, m.main.__doc__, '_coverage_0' in vars(m))"
    assert coverage(project, "run", "-c", script) == "The module. The function. True\n"
    assert python(project, "-c", script) == "The module. The function. False\n"


@long_only
def test_remaining_probes_count_after_the_reached_ones_are_dropped(project: Path) -> None:
    (project / "aspenfs/before.py").write_text("a = 1\nb = 2\n")
    coverage(project, "run", "-c", "import aspenfs.cli.aspen")
    drop_reached_probes(project, project / ".venv/coverage")
    script = "import aspenfs.cli.aspen as m; assert '_coverage_0' not in vars(m); m.main()"
    subprocess.run([project / ".venv/coverage/bin/python", "-c", script], cwd=project, env={}, check=False)
    assert coverage(project, "missing") == "aspenfs/before.py: 1-2\naspenfs/cli/aspen.py: 13, 19-21, 25\n"


@long_only
def test_file_edited_during_the_run_runs_as_edited_and_is_named(project: Path) -> None:
    script = "open('aspenfs/cli/aspen.py', 'w').write('print(7)'); import aspenfs.cli.aspen"
    assert coverage(project, "run", "-c", script) == "7\n"
    assert "changed since the run began: aspenfs/cli/aspen.py" in coverage(project, "report")


@long_only
def test_second_run_is_refused_while_the_first_goes_on(project: Path) -> None:
    second = [sys.executable, "tools/coverage", "run", "-c", "pass"]
    assert "another run" in coverage(project, "run", "-c", f"import subprocess; subprocess.run({second})")
