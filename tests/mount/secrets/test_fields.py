"""`aspen secrets patch`, `edit` and `put --from-file`, beside other writers of the same secret."""

import itertools
import json
import os
import re
import shlex
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from aspenfs.client.connection import UNSETTLED
from aspenfs.console.output import Failure
from aspenfs.errors import Reason
from aspenfs.features.secrets.cli import editor, fields
from tests.support.control.calling import REFUSED, USAGE, Aspen
from tests.support.mount.calls import as_user
from tests.support.mount.mounting import BIN, Mount
from tests.support.waiting import DEADLINE_S

SMALL_LOG = True
CONFLICT = 3
STORED = {"user": "app", "password": "hunter2", "port": 5432, "more": {"on": None}}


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
    """The file of secret/db, at version 1."""
    aspen("secrets delete secret/metadata/db")
    aspen("secrets put secret/db -", stdin=json.dumps(STORED))
    return node.mountpoint / "secrets/secret/db"


@pytest.fixture
def edit_by(monkeypatch):
    return lambda script: monkeypatch.setenv("VISUAL", shlex.join(["sh", "-ec", script, "sh"]))


def stored(file):
    return json.loads(file.read_text())


def writing(file, **changed):
    return f"echo '{json.dumps(STORED | changed)}' > {file}; sync {file}"


def test_put_takes_a_file_as_windows_saves_it_and_stores_nothing_of_a_bad_one(aspen, file, tmp_path):
    (tmp_path / ".env.prod").write_text("PIN=007\r\nTLS=no\r\n", "utf-8-sig")
    (tmp_path / "env.yml").write_text("PIN: 007\r\nTLS: no\r\n", "utf-8-sig")
    for name in (".env.prod", "env.yml"):
        aspen(f"secrets put secret/db --from-file {tmp_path / name} of={name}")
        assert stored(file) == {"PIN": "007", "TLS": "no", "of": name}
    put = "secrets put secret/db --from-file -"
    for text, cause in (("A=1\nB", "line 2"), ("", "no fields"), (b"A=\xe4", "iconv")):
        assert cause in aspen(f"{put} --format env", REFUSED, stdin=text)
    for words, cause in (("", "--format"), ("--format env A=2", "twice"), ("--format env B=-", "only once")):
        assert cause in aspen(f"{put} {words}", USAGE, stdin="A=1")
    aspen("secrets put secret/db", USAGE)
    assert stored(file)["of"] == "env.yml"


@pytest.mark.parametrize("verb", ["put", "patch"])
def test_a_reference_is_expanded_or_else_refused(aspen, file, verb):
    command = f"secrets {verb} secret/db --from-file - --format env"
    text = "A=hush\nB=x${A}"
    assert re.search("line 2: .*--expand", aspen(command, REFUSED, stdin=text))
    aspen(command, stdin="B='x${A}'")
    assert stored(file)["B"] == "x${A}"
    assert aspen(f"{command} --expand", stdin=text) == "version 3\n"
    assert "line 1" in aspen(f"{command} --expand", REFUSED, stdin="B=${A}")
    aspen(f"secrets {verb} secret/db B=1 --expand", USAGE)
    assert stored(file)["B"] == "xhush"


@pytest.mark.parametrize("words", ["put", "patch", "put --expand"])
def test_a_reference_without_braces_to_an_earlier_line_is_refused(aspen, file, words):
    command = f"secrets {words} secret/db --from-file - --format env"
    for value in "x$A/y", '"x $A"':
        assert re.search(r"line 2: .*write \$\{NAME\}", aspen(command, REFUSED, stdin=f"A=hush\nB={value}"))
    assert stored(file) == STORED
    aspen(command, stdin="A=$B\nB='$A'\nC=$$A$AB")
    assert stored(file).items() >= {"A": "$B", "B": "$A", "C": "$$A$AB"}.items()


@pytest.mark.parametrize("content", [b"\xfe\xed\xfe\xed\0\n", "é\x1b[0m\r\n".encode()])
def test_get_raw_prints_the_bytes_of_the_file(node, aspen, content):
    (node.mountpoint / "secrets/secret/store").write_bytes(content)
    assert node.aspen("secrets", "get", "secret/store", "--field", "value", "--raw") == content


def test_put_if_changed_adds_only_a_version_that_makes_a_difference(aspen, file):
    put = "secrets put secret/db --if-changed"
    assert json.loads(aspen(f"{put} a=1 b=2 --json"))["changed"]
    assert re.fullmatch("unchanged: .*\nversion 2\n", aspen(f"{put} b=2 a=1"))
    assert aspen(f"{put} a=1") == "version 3\n"
    aspen(f"{put} a=1 --cas 2", REFUSED)
    aspen("secrets rm secret/db")
    aspen("secrets write secret/metadata/db delete_version_after=1h")
    assert aspen(f"{put} a=1") == "version 4\n"
    assert aspen(f"{put} a=1") == "version 5\n"  # which expires later
    aspen("secrets write sys/mounts/plain type=kv-v1")
    assert aspen("secrets put plain/db a=1 --if-changed") == ""
    assert "unchanged:" in aspen("secrets put plain/db a=1 --if-changed")


def test_patch_changes_only_the_named_fields(aspen, file):
    assert aspen("secrets patch secret/db password=- pin=007 --remove user", stdin="new") == "version 2\n"
    assert aspen("secrets patch secret/db pin=007").endswith("already\nversion 2\n")
    assert "no field 'pinn'" in aspen("secrets patch secret/db a=1 --remove pinn", REFUSED)
    assert "no such secret" in aspen("secrets patch secret/bd a=1", REFUSED)
    aspen("secrets patch secret/db a=1 --cas 1", CONFLICT)
    assert stored(file) == {"password": "new", "port": 5432, "more": {"on": None}, "pin": "007"}
    file.write_text("bare")
    assert "bare value" in aspen("secrets patch secret/db a=1", REFUSED)
    assert file.read_text() == "bare"
    assert "now holds JSON" in aspen("secrets patch secret/db a=1 value=bare")


def test_put_refuses_the_whole_answer_of_a_read_and_an_encrypted_file(aspen, file, tmp_path):
    answer = aspen("secrets get secret/db --json")
    for text in (answer, f'{{"lease_id": "", "lease_duration": 0, "data": {answer}}}'):
        assert "full response" in aspen(
            "secrets put secret/db --from-file - --format json", REFUSED, stdin=text
        )
    recipient = aspen(f"secrets keygen {tmp_path}/key").strip()
    for path, text in (tmp_path / "a.env", "A=1\n"), (tmp_path / "a.yaml", "a: b\n"):
        path.write_text(text)
        aspen(f"secrets sops encrypt --in-place --age {recipient} {path}")
        assert "sops decrypt" in aspen(f"secrets put secret/db --from-file {path}", REFUSED)
    assert stored(file) == STORED


def test_allow_warns_of_a_path_that_is_written_as_in_a_policy(aspen):
    assert "write secret/other" in aspen("secrets allow 4003 secret/data/other")
    assert "warning" not in aspen("secrets allow 4003 secret/other")


def test_patch_keeps_a_write_just_before_its_own_and_outlasts_a_lost_answer(aspen, file, monkeypatch):
    real, writes = fields.ask, itertools.count()

    def ask(settings, operation, *rest):
        if operation == "update" and next(writes) == 0:
            file.write_text(json.dumps(STORED | {"user": "theirs"}))
        answer = real(settings, operation, *rest)
        if operation == "update":
            raise Failure(UNSETTLED, reason=Reason.UNSETTLED)
        return answer

    monkeypatch.setattr(fields, "ask", ask)
    assert aspen("secrets patch secret/db password=mine") == "version 3\n"
    assert stored(file) == STORED | {"user": "theirs", "password": "mine"}


def test_vim_leaves_no_copy_even_if_its_settings_ask_for_some(aspen, file, tmp_path, monkeypatch):
    (tmp_path / ".vimrc").write_text("set undofile undodir=~ backup backupskip= backupdir=~ directory=~\n")
    (tmp_path / "keys").write_text("/^password\nyyf Da 007\x1b:call writefile([@%], $HOME . '/place')\n:wq\n")
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("VISUAL", f"vim --not-a-term -T dumb -s {tmp_path}/keys")
    assert aspen("secrets edit secret/db") == "version 2\n"
    assert stored(file) == STORED | {"password": "007"}
    assert [one for one in tmp_path.rglob("*") if one.is_file() and b"hunter2" in one.read_bytes()] == []
    directory = Path((tmp_path / "place").read_text()).parent
    assert not directory.exists()
    assert subprocess.check_output(["stat", "-fc%T", directory.parent]) == b"tmpfs\n"


def test_edit_refuses_a_host_without_a_tmpfs(aspen, file, edit_by, monkeypatch):
    edit_by("true")
    monkeypatch.setattr(editor, "memory_directory", lambda _: None)
    assert "XDG_RUNTIME_DIR" in aspen("secrets edit secret/db", REFUSED)


@pytest.mark.parametrize(
    ("script", "code", "message"),
    [
        ("echo '# note' >> $1", 0, "nothing was changed"),
        ("echo 'a: b: c' >> $1", REFUSED, "line 7"),
        ("echo 'a: b' >> $1; exit 1", REFUSED, "exited with code 1"),
        (": > $1", REFUSED, "cannot remove all fields"),
    ],
)
def test_an_edit_without_a_valid_change_makes_no_version(aspen, file, edit_by, script, code, message):
    edit_by(script)
    assert message in aspen("secrets edit secret/db", code)
    assert json.loads(aspen("secrets history secret/db --json"))["current_version"] == 1


def test_an_edit_undoes_no_concurrent_change(aspen, file, edit_by):
    edit_by(f"sed -i s/5432/5433/ $1; {writing(file, user='theirs')}")
    assert "'user' meanwhile; both changes are kept" in aspen("secrets edit secret/db")
    assert stored(file) == STORED | {"user": "theirs", "port": 5433}
    edit_by(f"sed -i /hunter2/d $1; {writing(file, password='theirs')}")
    assert "'password' meanwhile" in aspen("secrets edit secret/db", CONFLICT)
    assert stored(file)["password"] == "theirs"
    edit_by(f"echo 'a: b' >> $1; rm -f {file}")
    assert "deleted meanwhile" in aspen("secrets edit secret/db", CONFLICT)
    aspen("secrets edit secret/db")
    assert stored(file) == {"a": "b"}


def test_at_a_terminal_neither_a_typo_nor_a_conflict_loses_the_edit(node, file, edit_by):
    edit_by(
        "if grep -q hunter2 $1; then sed -i s/hunter2/*mine/ $1; "
        f"{writing(file, user='theirs', password='theirs')}; else sed -i 's/[*]//' $1; fi"
    )
    command = [BIN / "aspen", "--state-dir", node.state, "secrets", "edit", "secret/db"]
    keyboard, terminal = (open(one, "r+b", buffering=0) for one in os.openpty())  # noqa: SIM115 – see below
    with keyboard, terminal:
        keyboard.write(b"y\ny\n")
        done = subprocess.run(command, stdin=terminal, capture_output=True, timeout=DEADLINE_S, check=True)
    assert done.stderr.count(b"Edit it again") == 2
    assert stored(file) == STORED | {"user": "theirs", "password": "mine"}


def test_users_change_fields_within_their_rights(aspen, file, edit_by):
    def change(code):
        edit_by(f"sed -i 's/^port.*/port: {os.getuid()}/' $1")
        aspen("secrets edit secret/db", code)
        aspen("secrets patch secret/db --from-file - --format env", code, stdin=f"user={os.getuid()}")

    aspen("secrets allow 4001 secret/db --write")
    aspen("secrets allow 4002 secret/db")
    change(0)
    as_user(4001, lambda: change(0))
    as_user(4002, lambda: change(REFUSED))
    assert stored(file) == STORED | {"user": "4001", "port": 4001}


@pytest.mark.parametrize("steps", [("rm {}", "rollback {}"), ("put {} a=2", "put {} a=2")])
def test_a_rollback_stops_at_a_repeated_version_and_names_the_way_back(aspen, file, steps):
    for step in ("put {} a=2", *steps):
        aspen(f"secrets {step.format('secret/db')}")
    advised = re.search(r"--version \d+", aspen("secrets rollback secret/db", REFUSED))[0]
    assert stored(file) == {"a": "2"}
    aspen(f"secrets rollback secret/db {advised}")
    assert stored(file) == STORED
