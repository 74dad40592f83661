"""The PYTHONPATH of an application does not replace the libraries of aspenfs' programs."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from aspenfs.host.processes import python_child

BIN = Path(sys.executable).parent


@pytest.fixture
def vendor(tmp_path, monkeypatch):
    for module in ("click", "msgpack", "json"):
        (tmp_path / f"{module}.py").write_text(f"raise SystemExit('the {module} of an application')")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    return tmp_path


def test_aspen_run_uses_its_own_libraries_and_passes_the_variable_on(vendor):
    command = [BIN / "aspen", "run", "--watch", vendor / "json.py", "--", "printenv", "PYTHONPATH"]
    assert subprocess.check_output(command, text=True) == f"{vendor}\n"


@pytest.mark.parametrize("module", ["mount", "git_remote", "keeper", "daemon"])
def test_the_other_programs_use_their_own_libraries(vendor, module):
    subprocess.run([sys.executable, "-c", f"import aspenfs.cli.{module}, msgpack"], check=True)


def test_a_child_uses_its_own_libraries(vendor):
    (vendor / "probe.py").write_text("import json, msgpack, sys; print(json.dumps(sys.argv[1:]))")
    assert json.loads(subprocess.check_output(**python_child.prepare("probe", "word"))) == ["word"]


def test_an_application_that_imports_the_client_keeps_its_order(tmp_path):
    script = "import sys; before = sys.path[:]; import aspenfs.client.api; assert sys.path == before"
    subprocess.run([sys.executable, "-c", script], env=os.environ | {"PYTHONPATH": str(tmp_path)}, check=True)


def test_a_python_that_ignores_the_variables_starts_children_that_do_so_too(vendor):
    script = (
        "import subprocess; from aspenfs.host.processes import python_child; "
        "subprocess.run(**python_child.prepare('this'), check=True)"
    )
    environment = os.environ | {"PYTHONHOME": str(vendor)}
    subprocess.run([sys.executable, "-I", "-c", script], env=environment, check=True, stdout=subprocess.PIPE)
