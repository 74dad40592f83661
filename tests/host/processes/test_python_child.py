"""What a Python child inherits."""

import json
import os
import subprocess

from aspenfs.host.processes import python_child


def test_a_child_has_its_parents_code_but_no_credentials_or_modules_of_its_directory(tmp_path, monkeypatch):
    (tmp_path / "code").mkdir()
    (tmp_path / "code/probe.py").write_text("import json, os; print(json.dumps([os.getsid(0), *os.environ]))")
    (tmp_path / "data").mkdir()
    (tmp_path / "data/json.py").write_text("raise SystemExit(1)")
    monkeypatch.chdir(tmp_path)
    for name in ("PYTHONPATH", "AWS_SECRET_ACCESS_KEY", "HOMEBREW_TOKEN", "PROBE_TRACE"):
        monkeypatch.setenv(name, "code")
    child = python_child.prepare("probe", variables=["PROBE_"], cwd=tmp_path / "data")
    session, *names = json.loads(subprocess.check_output(**child))
    assert session != os.getsid(0)
    assert {"AWS_SECRET_ACCESS_KEY", "HOMEBREW_TOKEN", "PROBE_TRACE"} & {*names} == {"PROBE_TRACE"}
