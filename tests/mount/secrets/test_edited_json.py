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
UNFINISHED = '{"user": "app", "password": "hush"'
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
    environment = os.environ | {"BROKEN": BROKEN, "UNFINISHED": UNFINISHED}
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


@pytest.mark.parametrize("text", ['user: app\npassword: "{{ pw }}"\n', '{"user": 1}\n{"user": 2}\n'])
def test_a_configuration_file_and_json_lines_replace_fields_in_place(file, text):
    with file.open("wb", 0) as stream:
        for byte in text.encode():
            stream.write(bytes([byte]))
    assert file.read_text() == text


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
        'printf %s "$BROKEN" > db',
        "echo hush >> db",
        "sed -i '1i # Ansible managed' db",
        "sed -i 's/^{//' db",
        """sed -i "s/\\"user\\"/'user'/" db""",
        "vim -u NONE -i NONE -N -n -es -c 'set backupskip= backupdir=. backupcopy=no' -c 's/}/,}/' -c wq db",
    ],
)
def test_a_slip_fails_its_command_and_the_way_that_the_log_names_stores_it(
    node, aspen, file, script, tmp_path
):
    assert shell(file, script).returncode
    assert password(file) == "old"
    log = node.new_log()
    assert "hush" not in log
    (tmp_path / "text").write_text(f"{BROKEN}\n")
    command = re.findall(r"WARNING.* refused a .* on purpose, run: aspen (.*)", log)[-1]
    aspen(command.replace("FILE", str(tmp_path / "text")))
    assert file.read_text() == f"{BROKEN}\n"


@pytest.mark.parametrize(
    "script",
    [
        "sed -i.bak 's/}/,}/' db",
        'mv db db~; echo "$BROKEN" > db',
        "vim -u NONE -i NONE -N -n -es -c 'set backupskip= backupdir=. backupcopy=no' -c 's/}/,}/' -c wq db",
    ],
)
def test_a_refusal_brings_back_a_secret_that_was_set_aside_with_its_versions(aspen, file, script):
    history = f"secrets history '{file}'"
    before = aspen(history)
    assert shell(file, script).returncode
    assert (password(file), aspen(history)) == ("old", before)


@pytest.mark.parametrize("program", ["mv", "install"])
def test_a_file_that_is_created_after_a_removal_stores_a_slip(node, aspen, file, tmp_path, program):
    edit = tmp_path / "edit"
    edit.write_text(BROKEN)
    assert not shell(file, f"{program} {edit} db").returncode
    assert file.read_text() == BROKEN
    (rollback,) = re.findall(r"WARNING.* has lost its fields .* run: aspen (.*)", node.new_log())
    aspen(rollback)
    assert password(file) == "old"
    assert not shell(file, 'echo x > db; echo "$BROKEN" > db').returncode  # as the manual advises


@pytest.mark.parametrize("name", ["#db#", "db.bak", ".db.swp"])
def test_a_copy_takes_any_text_without_a_warning(node, file, name):
    script = f"""cp db '{name}'; echo "$BROKEN" > '{name}'; cp db '{name}'; sed -i 's/}}/,}}/' '{name}'"""
    assert not shell(file, script).returncode
    assert "WARNING" not in node.new_log()


def test_a_refusal_confirms_no_field_to_a_writer_who_may_not_read(aspen, file):
    path = f"secret/{file.parent.name}/db"
    policy = f'path "secret/data/{file.parent.name}/db" {{ capabilities = ["update"] }}'
    aspen("secrets policy put blind -", stdin=policy)
    aspen("secrets write auth/unix/users/blind uid=4712 policies=blind")
    assert error(as_user, 4712, lambda: file.write_text(BROKEN)) == "EINVAL"
    as_user(4712, lambda: file.write_text('# guess\n{"password": 1}\n'))
    assert "guess" in aspen(f"secrets get '{path}' --field value")


@pytest.mark.parametrize(
    "script",
    [
        'echo "$UNFINISHED" > db',
        ': > db; sync db; echo "$UNFINISHED" >> db',
        'mv db db~; echo "$UNFINISHED" > db; rm db~',  # as Vim saves
        'exec 3> draft; mv draft db; echo "$UNFINISHED" >&3',
        'rm db; echo "$UNFINISHED" > db',  # as mv(1) does from another file system
        'echo "$BROKEN" > draft; rm db; mv draft db',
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
    file.write_text(UNFINISHED)
    assert file.read_text() == UNFINISHED
    assert re.search("flat/db has lost its fields .* the former version is not kept", node.new_log())


def test_other_text_replaces_fields_and_broken_json_replaces_text_without_a_warning(node, file):
    draft = file.with_name("draft")
    for text in ("{SHA}hush", BROKEN, f"{BROKEN}\n"):
        draft.write_text(text)
        draft.rename(file)
        assert file.read_text() == text
    assert "WARNING" not in node.new_log()
