"""JSON that is edited through the mount keeps its fields, or loses them only with a warning."""

import itertools
import os
import re
import subprocess
from contextlib import closing

import pytest

from tests.support.control.calling import Aspen
from tests.support.mount.calls import as_user, error
from tests.support.mount.mounting import BIN, Mount

SMALL_LOG = True
BROKEN = '{"user": "app", "password": "hush",}'
NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def node():
    with closing(Mount()) as node:
        Aspen(node.start().state)("secrets init")
        yield node


@pytest.fixture
def aspen(node):
    node.extend()
    return Aspen(node.state)


@pytest.fixture
def file(node, aspen):
    """A secret with fields, in a folder of its own whose name needs quotes."""
    path = f"secret/my app {next(NUMBERS)}/db"
    aspen(f"secrets put '{path}' user=app password=old")
    node.new_log()
    return node.mountpoint / "secrets" / path


def password(file):
    return (file.parent / "db.d/password").read_text()


def shell(file, script):
    environment = os.environ | {"BROKEN": BROKEN}
    return subprocess.run(["sh", "-ec", script], cwd=file.parent, env=environment, capture_output=True)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_json_with_a_byte_order_mark_has_its_fields_and_keeps_its_bytes(node, aspen, file, encoding):
    content = '{"password": "geändert"}\r\n'.encode(encoding)
    file.write_bytes(content)
    assert (password(file), file.read_bytes()) == ("geändert", content)
    assert aspen(f"secrets get '{file}' --field password") == "geändert\n"
    run = [BIN / "aspen", "run", "--env", file, "printenv", "password"]
    assert subprocess.check_output(run, env=node.environment, text=True) == "geändert\n"


def test_a_rename_of_broken_json_over_fields_is_refused_and_keeps_its_source(node, file):
    assert shell(file, """sed -i 's/"old"/"hush",/' db""").returncode
    draft = file.with_name("draft")
    draft.write_text(BROKEN)
    assert error(draft.rename, file) == "EPERM"
    assert (password(file), draft.read_text()) == ("old", BROKEN)
    log = node.new_log()
    assert log.count("refused a rename over 'secret/my app") == 2
    assert "hush" not in log

    draft.write_text(BROKEN.replace(",}", "}"))
    draft.rename(file)
    assert password(file) == "hush"


def test_json_lines_that_are_saved_by_a_rename_can_grow_beyond_one_line(file):
    lines = '{"user": "app"}\n{"user": "backup"}\n'
    draft = file.with_name("draft")
    draft.write_text(lines)
    draft.rename(file)
    assert file.read_text() == lines


def test_a_user_who_may_not_change_the_target_does_not_learn_of_its_fields(node, aspen, file):
    folder = file.parent.relative_to(node.mountpoint / "secrets")
    aspen(f"secrets allow 4711 '{folder}/draft' --write")
    aspen(f"secrets allow 4711 '{folder}/db'")
    draft = file.with_name("draft")
    draft.write_text(BROKEN)
    assert error(as_user, 4711, lambda: draft.rename(file)) == "EACCES"
    assert "refused a rename" not in node.new_log()


@pytest.mark.parametrize(
    "script",
    [
        'echo "$BROKEN" > db',
        "echo hush >> db",
        ': > db; sync db; echo "$BROKEN" >> db',
        'mv db db~; echo "$BROKEN" > db; rm db~',  # as Vim saves
        'rm db; echo "$BROKEN" > db',  # as mv(1) does from another file system
        'echo "$BROKEN" > draft; rm db; mv draft db',
        'exec 3> draft; mv draft db; echo "$BROKEN" >&3',
    ],
)
def test_broken_json_that_is_stored_is_logged_with_a_rollback_that_works(node, aspen, file, script):
    assert shell(file, f"{script}; sync db").returncode == 0
    assert "hush" in file.read_text()
    log = node.new_log()
    assert "hush" not in log
    (rollback,) = re.findall(r"WARNING.* has lost its fields .* run: aspen (.*)", log)
    aspen(rollback)
    assert password(file) == "old"


def test_the_warning_names_no_rollback_where_no_version_is_kept(node, aspen):
    aspen("secrets write sys/mounts/flat type=kv-v1")
    file = node.mountpoint / "secrets/flat/db"
    file.write_text('{"password": "old"}')
    file.write_text(BROKEN)
    assert file.read_text() == BROKEN
    assert re.search("flat/db has lost its fields .* the former version is not kept", node.new_log())


def test_other_text_replaces_fields_and_broken_json_replaces_text_without_a_warning(node, file):
    draft = file.with_name("draft")
    for text in ("{SHA}hush", BROKEN, f"{BROKEN}\n"):
        draft.write_text(text)
        draft.rename(file)
        assert file.read_text() == text
    assert "WARNING" not in node.new_log()
