"""`tools/bench` and `tools/stress`: every run loads, and an interrupted one leaves nothing behind."""

import os
import signal
import subprocess

import pytest

from tools.harness.dispatch import ROOT, load, summaries


@pytest.mark.parametrize("tool", ["bench", "stress"])
def test_every_listed_run_loads_and_has_its_help(tool):
    listing = subprocess.run([ROOT / "tools" / tool], capture_output=True, text=True, check=True).stdout
    assert summaries(tool)
    for name, summary in summaries(tool).items():
        module, parser = load(tool, name)
        assert f"  {name} " in listing
        assert summary in parser.format_help()
        assert callable(module.run)


def test_the_top_of_tools_has_only_commands_and_folders():
    assert not [path.name for path in (ROOT / "tools").iterdir() if not os.access(path, os.X_OK)]


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_benchmark_reports_and_removes_its_files(tmp_path, number):
    command = [ROOT / "tools/bench", "files", f"--dir=disk={tmp_path}", "--only=stat_hot", "--rounds=100000"]
    with subprocess.Popen(
        ["env", "--default-signal", *command], stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout.readline().startswith("round 1")
        assert list(tmp_path.iterdir())
        process.send_signal(number)
        assert "| stat_hot" in process.communicate()[0]
    assert not list(tmp_path.iterdir())
