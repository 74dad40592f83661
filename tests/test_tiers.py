"""The quick tier has each feature on a real mount, and with the tier `rest` it makes up all tests."""

import subprocess
import sys

from aspenfs.features import records
from tests.support.tiers import QUICK, TESTS, is_quick

ENTRIES = [entry for table in QUICK.values() for entries in table.values() for entry in entries]


def collected(*arguments):
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-p", "no:anyio", *arguments]
    done = subprocess.run(command, cwd=TESTS.parent, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return [line for line in done.stdout.splitlines() if "::" in line]


def test_each_feature_has_a_test_on_a_real_mount_in_the_quick_tier():
    mounted = {
        name for name, its in QUICK["features"].items() if any(one.startswith("mount/") for one in its)
    }
    assert mounted == {record.name for record in records()}


def test_each_entry_of_the_quick_tier_names_tests_that_exist():
    assert [entry for entry in ENTRIES if not (TESTS / entry.partition("::")[0]).exists()] == []
    assert collected(*(f"tests/{entry}" for entry in ENTRIES if "::" in entry))


def test_each_test_is_in_one_tier_and_shuffling_changes_only_the_order():
    every = collected("tests/mount/kv")
    quick, rest = (collected("tests/mount/kv", f"--tier={tier}", "--shuffle=1") for tier in ("quick", "rest"))
    assert sorted(quick + rest) == sorted(every)
    assert quick
    assert rest != [one for one in every if one in rest]


def test_the_quick_tier_takes_no_whole_file_that_needs_a_browser():
    """It installs none, which goes unnoticed on a machine that has one."""
    files = [one for one in TESTS.glob("mount/**/test_*.py") if b"chromium" in one.read_bytes()]
    assert files
    assert [one.name for one in files if is_quick(str(one.relative_to(TESTS.parent)))] == []
