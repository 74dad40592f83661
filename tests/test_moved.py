"""Imports that were written against a release. If one fails here, add a line to aspenfs/moved.txt."""

import importlib
import re
import subprocess
import sys
from pathlib import Path

import pytest

from aspenfs import moved
from tests.support import history

COMPAT = Path(__file__).parent / "compat"
RELEASES = [name for name in history.COMMITS if name != "0.1.0"]
# It finds the same names in these releases as `ast` does, which takes seconds.
DEFINITION = re.compile(r"^(?:class|def|async def) ([A-Za-z]\w*)[(:]", re.MULTILINE)


def released(release):
    """Returns the public classes and functions of each module of the release."""
    top = history.built(release)
    found = {}
    for file in top.rglob("*.py"):
        path = str(file.relative_to(top))
        module = path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
        found[module] = DEFINITION.findall(file.read_text())
    return found


def is_found(module, name):
    try:
        return callable(getattr(importlib.import_module(module), name))
    except (ModuleNotFoundError, AttributeError):
        return False


def python(code, *options):
    return subprocess.run([sys.executable, *options, "-c", code], capture_output=True, text=True, check=False)


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.needs("history")
def test_each_released_class_and_function_is_found_or_listed_as_removed():
    missing = {
        f"{module}.{name}"
        for release in RELEASES
        for module, names in released(release).items()
        for name in names
        if not is_found(module, name)
    }
    lines = (COMPAT / "removed-names.txt").read_text().splitlines()
    assert missing == {line for line in lines if not line.startswith("#")}


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_each_line_of_the_table_leads_somewhere_and_no_old_name_has_a_new_meaning():
    for old, new in moved.MODULES.items():
        importlib.import_module(new)
        module = importlib.import_module(old)
        assert old == new or "__file__" not in vars(module) or old == "aspenfs.cluster.raft"
        assert ("__file__" in vars(module)) == (old.removeprefix("aspenfs.") in moved.KEPT), old
        for name in moved.NAMES[old]:
            assert name not in vars(module), f"{old}.{name}"
            getattr(module, name)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("from aspenfs.cluster.raft import Raft", "aspenfs.cluster.raft.node.Raft"),
        ("from aspenfs.blobs.store import BlobStore", "aspenfs.chunks.local.store.ChunkStore"),
        ("from aspenfs.filesystem.check import Problem", "aspenfs.features.check.Problem"),
        (
            "from aspenfs.features.exports.service.session import DRAFTS_MAX",
            "aspenfs.features.client_mounts.service.session.LARGE_SECRETS_MAX",
        ),
        ("from aspenfs.kv.watch import Hub", "aspenfs.state_machine.watch.WatchHub"),
        (
            "from aspenfs.kv import ahead; ahead.Ahead",
            "aspenfs.state_machine.speculative.writes.SpeculativeWrites",
        ),
    ],
)
def test_an_old_name_warns_at_the_line_that_uses_it(old, new):
    done = python(old)
    assert done.returncode == 0
    assert done.stderr.startswith("<string>:1: DeprecationWarning: aspenfs.")
    assert f" is now {new}\n" in done.stderr


def test_an_unknown_name_is_an_import_error():
    assert "ImportError: cannot import name 'Nothing'" in python("from aspenfs.views import Nothing").stderr
    assert "No module named 'aspenfs.views.nothing'" in python("import aspenfs.views.nothing").stderr


def test_the_table_is_read_only_when_an_old_name_is_asked_for():
    done = python(
        """import sys
sys.addaudithook(lambda event, args: event == "open" and "moved.txt" in str(args[0]) and print("read"))
import aspenfs.cli.aspen, aspenfs.cli.mount, aspenfs.client.api, aspenfs.daemon.node
aspenfs.daemon.trees.load_features()
print("started")
from aspenfs.blobs.store import BlobStats, BlobStore"""
    )
    assert done.stdout == "started\nread\n", done.stderr


@pytest.mark.parametrize(
    "module", ["runtime.keyholder.process", "features.secrets.service.keyholder.process"]
)
def test_a_released_daemon_can_start_its_child_by_the_old_name(module):
    command = [sys.executable, "-m", f"aspenfs.{module}", "1"]
    done = subprocess.run(command, input="", capture_output=True, text=True, check=False)
    assert "Socket operation on non-socket" in done.stderr  # its main has run, and wants a socket as input


def test_the_package_imports_no_old_module():
    """The import linter would not see such an import."""
    imported = {
        module
        for file in Path(moved.__file__).parent.rglob("*.py")
        for module in re.findall(r"^ *(?:from|import) (aspenfs\.[\w.]+)", file.read_text(), re.MULTILINE)
    }
    assert imported
    assert not [module for module in imported if not moved._exists(module)]
