"""`aspen secrets sops` as people use it: files, editors, keys where they have them, and the original."""

import os
import signal
import stat
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import Mock

import pytest
from ruamel.yaml import YAML

from aspenfs.features.secrets.cli.editor import memory_directory
from aspenfs.features.secrets.cli.sops_keys import unwrap
from tests.support.control.calling import USAGE, Aspen
from tests.support.mount import forking
from tests.support.mount.mounting import BIN, ROOT
from tests.support.secrets.sops_sealing import KEYS, RECIPIENTS, VECTORS, original, sealed
from tests.support.waiting import wait_for

PLAIN = "# The database\ndb:\n  user: app\n  password: hunter2   # change it\nport: 5432\n"
Run = Callable[..., subprocess.CompletedProcess[str]]


@pytest.fixture
def environment(tmp_path: Path) -> dict[str, str]:
    (tmp_path / "home").mkdir()
    inherited = {name: os.environ[name] for name in ("PATH", "PYTHONPATH") if name in os.environ}
    return {"HOME": str(tmp_path / "home"), "SOPS_AGE_KEY": KEYS[0], **inherited}


@pytest.fixture(scope="module")
def fork_server() -> Iterator[None]:
    with forking.serving():
        yield


@pytest.fixture
def run(tmp_path: Path, environment: dict[str, str], fork_server: None) -> Run:
    """The command, in `tmp_path`; `code` is its exit code. Nothing may ever show a secret key."""

    def run(
        *arguments: str, code: int = 0, given: str = "", **changed: str
    ) -> subprocess.CompletedProcess[str]:
        variables = environment | changed
        if arguments[0] == "exec-env":  # replaces its process, which a forked one cannot report
            line = command(*arguments)
        else:
            variables["PYTHONPATH"] = str(ROOT)
            line = forking.forked([str(BIN / "aspen"), "secrets", "sops", *arguments], variables)
        done = subprocess.run(
            line,
            cwd=tmp_path,
            env=variables,
            input=given,
            text=True,
            capture_output=True,
        )
        assert done.returncode == code, done.stderr
        assert "Traceback" not in done.stderr
        assert "AGE-SECRET-KEY" not in done.stdout + done.stderr
        return done

    return run


def command(*arguments: str) -> list[str]:
    return [sys.executable, "-m", "aspenfs.features.secrets.cli.sops", *arguments]


@pytest.fixture
def secret(tmp_path: Path) -> Path:
    path = tmp_path / "app.yaml"
    path.write_bytes(sealed(PLAIN))
    return path


# --- encrypt and decrypt ---


def test_a_file_is_encrypted_in_place_and_read_by_the_original(run: Run, tmp_path: Path) -> None:
    path = tmp_path / "app.yaml"
    path.write_text(PLAIN)
    path.chmod(0o640)
    run("encrypt", "-i", "--age", RECIPIENTS[0], "app.yaml")
    assert "hunter2" not in path.read_text()
    assert stat.S_IMODE(path.stat().st_mode) == 0o640
    assert YAML(typ="safe").load(original(path.read_bytes(), "decrypt")) == YAML(typ="safe").load(PLAIN)
    assert run("decrypt", "app.yaml").stdout == PLAIN
    assert run("decrypt", "--output", "/dev/stdout", "app.yaml").stdout == PLAIN
    assert "already encrypted" in run("encrypt", "--age", RECIPIENTS[0], "app.yaml", code=1).stderr


def test_stdin_and_other_formats(run: Run, secret: Path) -> None:
    encrypted = run("encrypt", "--input-type", "dotenv", "--age", RECIPIENTS[0], given="A=1\nB=x\n").stdout
    assert run("decrypt", "--filename-override", "x.env", given=encrypted).stdout == "A=1\nB=x\n"
    assert "--input-type" in run("decrypt", given=encrypted, code=2).stderr
    assert run("decrypt", "--output-type", "json", "app.yaml").stdout == (
        '{\n\t"db": {\n\t\t"user": "app",\n\t\t"password": "hunter2"\n\t},\n\t"port": 5432\n}\n'
    )
    assert "db: cannot be written" in run("decrypt", "--output-type", "dotenv", "app.yaml", code=1).stderr
    types = ("--input-type", "yaml", "--output-type", "json")
    as_json = run("encrypt", *types, "--age", RECIPIENTS[0], given="a: [1]\n").stdout
    assert original(as_json.encode(), "decrypt", "json") == b'{\n\t"a": [\n\t\t1\n\t]\n}\n'


def test_extract(run: Run, secret: Path) -> None:
    assert run("decrypt", "--extract", '["db"]["password"]', "app.yaml").stdout == "hunter2"
    assert run("decrypt", "--extract", "['port']", "app.yaml").stdout == "5432"
    assert run("decrypt", "--extract", '["db"]', "app.yaml").stdout == "user: app\npassword: hunter2\n"
    assert "'pass' was not found" in run("decrypt", "--extract", '["db"]["pass"]', "app.yaml", code=1).stderr
    for wrong in ("db", '["db"', "[__import__('os')]", '["db"]["user"', '["\\x"]', " "):
        run("decrypt", "--extract", wrong, "app.yaml", code=2)


def test_a_changed_file_prints_nothing(run: Run, secret: Path) -> None:
    secret.write_text(secret.read_text().replace("port: ", "extra_unencrypted: 1\nport: "))
    done = run("decrypt", "app.yaml", code=1)
    assert done.stdout == ""
    assert "app.yaml: sops.mac does not match" in done.stderr


def test_creation_rules(run: Run, tmp_path: Path) -> None:
    (tmp_path / "deep").mkdir()
    (tmp_path / ".sops.yaml").write_text(f"""creation_rules:
  - path_regex: ^deep/.*\\.yaml$
    encrypted_regex: ^pass
    shamir_threshold: 2
    key_groups: [{{age: ['{RECIPIENTS[0]}']}}, {{age: ['{RECIPIENTS[1]}']}}]
  - path_regex: kms
    kms: arn:aws:kms:us-east-1:1:key/1
  - path_regex: \\.json$
    age: >-
      {RECIPIENTS[0]},
      {RECIPIENTS[1]}
""")
    (tmp_path / "deep/a.yaml").write_text("user: app\npassword: x\n")
    run("encrypt", "-i", "deep/a.yaml")
    assert (tmp_path / "deep/a.yaml").read_text().startswith("user: app\npassword: ENC[")
    assert (
        "1 of 2 key groups could be decrypted, and 2 are needed"
        in run("decrypt", "deep/a.yaml", code=1).stderr
    )
    both = {"SOPS_AGE_KEY": "\n".join(KEYS[:2])}
    assert run("decrypt", "deep/a.yaml", **both).stdout == "user: app\npassword: x\n"
    run("encrypt", "--filename-override", "x.json", "--output", "x.json", given="{}")
    assert (tmp_path / "x.json").read_text().count("recipient") == 2
    refused = run("encrypt", "--filename-override", "kms.yaml", given="a: 1", code=1).stderr
    assert "creation_rules: rule 2: kms: new files can be encrypted for age recipients only" in refused
    assert (
        "no creation rule matches"
        in run("encrypt", "--filename-override", "x.yaml", given="a: 1", code=1).stderr
    )
    run("encrypt", "--filename-override", "x.yaml", "--age", RECIPIENTS[0], given="a: 1")


def test_nobody_to_encrypt_for(run: Run) -> None:
    assert "no recipients were given" in run("encrypt", "--input-type", "yaml", given="a: 1", code=1).stderr


# --- keys ---


def test_identities_come_from_the_places_of_the_original(run: Run, secret: Path, tmp_path: Path) -> None:
    (tmp_path / "key.txt").write_text(f"# created: today\r\n{KEYS[0]}\r\n")
    (tmp_path / "other.txt").write_text(KEYS[1])
    none = {"SOPS_AGE_KEY": ""}
    refused = run("decrypt", "app.yaml", **none, code=1).stderr
    assert f"no identity was found; it is encrypted for {RECIPIENTS[0]}" in refused
    assert run("decrypt", "app.yaml", **none, SOPS_AGE_KEY_FILE="key.txt").stdout == PLAIN
    assert run("decrypt", "app.yaml", **none, SOPS_AGE_KEY_CMD="cat 'key.txt'").stdout == PLAIN
    assert (
        run("decrypt", "--identity", "other.txt", "--identity", "key.txt", "app.yaml", **none).stdout == PLAIN
    )
    run("decrypt", "--identity", "other.txt", "app.yaml", code=1)
    for below in ("home/.config", "elsewhere"):
        folder = tmp_path / below / "sops/age"
        folder.mkdir(parents=True)
        (folder / "keys.txt").write_text(KEYS[0])
    assert run("decrypt", "app.yaml", **none).stdout == PLAIN
    assert run("decrypt", "app.yaml", **none, XDG_CONFIG_HOME=str(tmp_path / "elsewhere")).stdout == PLAIN


def test_what_is_wrong_with_the_keys_is_said_by_place(run: Run, secret: Path, tmp_path: Path) -> None:
    (tmp_path / "key.txt").write_text(f"\n{KEYS[0][:-1]}\n")
    for variables, cause in (
        ({"SOPS_AGE_KEY": KEYS[0][:-1]}, "SOPS_AGE_KEY: line 1: malformed identity"),
        ({"SOPS_AGE_KEY_FILE": "key.txt"}, "key.txt: line 2: malformed identity"),
        ({"SOPS_AGE_KEY_FILE": "none.txt"}, "none.txt: No such file"),
        ({"SOPS_AGE_KEY_CMD": "false"}, "SOPS_AGE_KEY_CMD exited with code 1"),
        ({"SOPS_AGE_KEY_CMD": "no-such-program"}, "cannot run SOPS_AGE_KEY_CMD"),
    ):
        assert cause in run("decrypt", "app.yaml", **variables, code=1).stderr


def test_identities_behind_a_passphrase(run: Run, tmp_path: Path) -> None:
    saved = VECTORS / "getsops-age"
    recipient = (saved / "mockRecipient.txt").read_text().strip()
    run("encrypt", "--age", recipient, "--input-type", "yaml", "--output", "a.yaml", given="a: 1\n")
    done = run(
        "decrypt",
        "-I",
        str(saved / "mockEncryptedIdentity.txt"),
        "a.yaml",
        given=(saved / "mockIdentityPassphrase.txt").read_text(),
    )
    assert done.stdout.endswith("a: 1\n")


@pytest.fixture
def gpg_home() -> Iterator[str]:
    """With the keys for which the original's own files are encrypted. gpg's sockets need a short path."""
    with TemporaryDirectory(prefix="g", dir="/tmp") as home:
        environment = os.environ | {"GNUPGHOME": home}
        key = VECTORS / "getsops/pgp/sops_functional_tests_key.asc"
        subprocess.run(
            ["gpg", "--batch", "--quiet", "--import", key], env=environment, check=True, capture_output=True
        )
        yield home
        subprocess.run(["gpgconf", "--kill", "all"], env=environment, check=True)


def test_files_for_pgp_keys_are_read_through_gpg(run: Run, gpg_home: str) -> None:
    files = [
        path
        for path in sorted((VECTORS / "getsops").rglob("*"))
        if path.is_file() and b"ENC[" in path.read_bytes()
    ]
    assert len(files) == 15
    for path in files:
        if path.name == "no_mac.yaml":
            assert "sops.mac is missing" in run("decrypt", str(path), GNUPGHOME=gpg_home, code=1).stderr
        else:
            assert "ENC[" not in run("decrypt", str(path), GNUPGHOME=gpg_home).stdout
    refused = run("decrypt", str(files[0]), SOPS_GPG_EXEC="/nonexistent", code=1).stderr
    assert "it is encrypted for" in refused
    assert "pgp FBC7B9E2A4F9289AC0C1D4843D16CEE4A27381B4" in refused


# --- rotate ---


def test_rotate_changes_the_data_key_and_who_can_open(run: Run, secret: Path, tmp_path: Path) -> None:
    before = secret.read_text()
    run("rotate", "-i", "--add-age", RECIPIENTS[1], "--rm-age", RECIPIENTS[0], "app.yaml")
    assert not set(secret.read_text().splitlines()) & {line for line in before.splitlines() if "ENC[" in line}
    run("decrypt", "app.yaml", code=1)
    assert run("decrypt", "app.yaml", SOPS_AGE_KEY=KEYS[1]).stdout == PLAIN
    again = run("rotate", "--rm-age", RECIPIENTS[0], "app.yaml", SOPS_AGE_KEY=KEYS[1], code=1)
    assert f"the file is not encrypted for {RECIPIENTS[0]}" in again.stderr
    alone = run("rotate", "--rm-age", RECIPIENTS[1], "app.yaml", SOPS_AGE_KEY=KEYS[1], code=1)
    assert "no recipients were given" in alone.stderr


# --- exec-env ---


def test_exec_env_gives_values_by_the_environment_alone(run: Run, tmp_path: Path) -> None:
    (tmp_path / "a.env").write_bytes(sealed("TOKEN=the canary\nexport N=5\nLINES=a\\nb\n# note\n", "dotenv"))
    shown = run(
        "exec-env", "a.env", 'printf "%s|" "$TOKEN" "$N" "$LINES"; tr "\\0" " " < /proc/$$/cmdline'
    ).stdout
    assert shown.startswith("the canary|5|a\nb|")
    assert "canary" not in shown.partition("b|")[2]
    assert run("exec-env", "a.env", "printenv", "TOKEN").stdout == "the canary\n"
    alone = run("exec-env", "--pristine", "a.env", "/usr/bin/env", "-u", "PWD").stdout
    assert sorted(alone.splitlines()) == ["LINES=a", "N=5", "TOKEN=the canary", "b"]
    run("exec-env", "a.env", "exit 7", code=7)


def test_exec_env_refuses_what_is_no_variable(run: Run, secret: Path, tmp_path: Path) -> None:
    assert (
        "db: a variable cannot hold a list or a mapping" in run("exec-env", "app.yaml", "true", code=1).stderr
    )
    (tmp_path / "b.yaml").write_bytes(sealed('a: "x\\0y"\n'))
    assert "'a': invalid name or value" in run("exec-env", "b.yaml", "true", code=1).stderr


# --- edit ---


@pytest.fixture
def edit(run: Run, tmp_path: Path) -> Run:
    """`edit` with an editor that runs `script` on the file $1."""

    def edit(script: str, *arguments: str, **options: object) -> subprocess.CompletedProcess[str]:
        program = tmp_path / "the editor"
        program.write_text(f"#!/bin/sh -e\n{script}\n")
        program.chmod(0o755)
        return run("edit", *(arguments or ("app.yaml",)), EDITOR=f"'{program}' --wait", **options)

    return edit


LAST = 'for last; do :; done; set -- "$last"; '


def leftovers() -> set[Path]:
    return set(Path(memory_directory(os.environ) or "/tmp").glob("aspen-sops-*"))


def test_edit_keeps_what_was_not_changed(edit: Run, run: Run, secret: Path) -> None:
    before, there = secret.read_text().splitlines(), leftovers()
    secret.chmod(0o640)
    edit(LAST + 'sed -i s/hunter2/hunter3/ "$1"; touch "$1~" "$(dirname "$1")/.swp"')
    after = secret.read_text().splitlines()
    assert run("decrypt", "app.yaml").stdout == PLAIN.replace("hunter2", "hunter3")
    changed = {line.split(":")[0].strip() for line in after if line not in before}
    assert changed - {"lastmodified"} == {"password", "mac"}
    assert stat.S_IMODE(secret.stat().st_mode) == 0o640
    assert leftovers() <= there


def test_the_text_is_private_and_in_memory(edit: Run, secret: Path, tmp_path: Path) -> None:
    edit(
        LAST
        + f'stat -c "%a %n" "$1" "$(dirname "$1")" > {tmp_path}/seen; stat -f -c %T "$1" >> {tmp_path}/seen'
    )
    file, directory, kind = (tmp_path / "seen").read_text().splitlines()
    assert file.startswith("600 ")
    assert file.endswith("/app.yaml")
    assert directory.startswith("700 ")
    if memory_directory(os.environ):
        assert kind == "tmpfs"


@pytest.mark.parametrize(
    ("script", "code", "cause"),
    [
        ("true", 0, "nothing was changed"),
        ('sed -i s/hunter2/lost/ "$1"; exit 3', 1, "the editor exited with code 3: nothing was written"),
        ('echo "a: b: c" >> "$1"', 1, "app.yaml: nothing was written"),
        ('echo "sops: mine" >> "$1"', 1, "already encrypted"),
        (': > "$1"', 1, "the file is empty"),
        ('rm "$1"', 1, "No such file"),
    ],
)
def test_nothing_is_written_if_nothing_changed_or_something_failed(
    edit: Run, secret: Path, script: str, code: int, cause: str
) -> None:
    before, there = (secret.read_bytes(), secret.stat().st_mtime_ns), leftovers()
    assert cause in edit(LAST + script, code=code).stderr
    assert (secret.read_bytes(), secret.stat().st_mtime_ns) == before
    assert leftovers() <= there


def test_a_file_that_somebody_else_changes_meanwhile_is_not_overwritten(
    edit: Run, run: Run, secret: Path
) -> None:
    other = sealed("other: 1\n").decode()
    refused = edit(LAST + f"sed -i s/hunter2/mine/ \"$1\"; cat > '{secret}' <<'END'\n{other}END", code=1)
    assert (
        "app.yaml was changed meanwhile; your text was encrypted and saved as app.yaml.edited"
        in refused.stderr
    )
    assert run("decrypt", "app.yaml").stdout == "other: 1\n"
    assert run("decrypt", "app.yaml.edited", "--input-type", "yaml").stdout == PLAIN.replace(
        "hunter2", "mine"
    )


def test_edit_makes_a_new_file_and_follows_a_link(edit: Run, run: Run, secret: Path, tmp_path: Path) -> None:
    edit(LAST + 'echo "a: 1" > "$1"', "--age", RECIPIENTS[0], "new.yaml")
    assert run("decrypt", "new.yaml").stdout == "a: 1\n"
    (tmp_path / "link.yaml").symlink_to("app.yaml")
    edit(LAST + 'echo "b: 2" > "$1"', "link.yaml")
    assert (tmp_path / "link.yaml").is_symlink()
    assert run("decrypt", "app.yaml").stdout == "b: 2\n"


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_nothing_is_left_if_the_command_is_asked_to_end(
    secret: Path, tmp_path: Path, environment: Mapping[str, str], number: signal.Signals
) -> None:
    before = secret.read_bytes()
    program = tmp_path / "editor"
    program.write_text(
        f'#!/bin/sh\necho "$1" > {tmp_path}/path.new; mv {tmp_path}/path.new {tmp_path}/path; exec sleep 60\n'
    )
    program.chmod(0o755)
    process = subprocess.Popen(command("edit", str(secret)), env={**environment, "EDITOR": str(program)})
    assert wait_for(lambda: (tmp_path / "path").exists())
    text = Path((tmp_path / "path").read_text().strip())
    assert text.exists()
    process.send_signal(number)
    assert process.wait(30) == 128 + number
    assert not text.parent.exists()
    assert secret.read_bytes() == before


def test_there_has_to_be_an_editor(run: Run, secret: Path, tmp_path: Path) -> None:
    assert "no editor was found" in run("edit", "app.yaml", PATH=str(tmp_path), code=1).stderr
    assert "cannot run the editor none" in run("edit", "app.yaml", EDITOR="none", code=1).stderr


def test_options_choose_what_is_encrypted_and_the_owner_stays(tmp_path: Path) -> None:
    aspen, path = Aspen(tmp_path), tmp_path / "app.yaml"
    path.write_text(PLAIN)
    owner = (4711, 4712) if os.geteuid() == 0 else (os.geteuid(), os.getegid())
    os.chown(path, *owner)
    line = f"secrets sops encrypt -i --age {RECIPIENTS[0]} --encrypted-regex ^pass --mac-only-encrypted"
    assert "cannot be combined" in aspen(f"{line} {path} --output {tmp_path}/other", USAGE)
    assert "--in-place cannot be used with stdin" in aspen(f"{line} --input-type yaml -", USAGE, PLAIN)
    aspen(f"{line} {path}")
    found = YAML(typ="safe").load(path)
    assert (found["db"]["user"], found["db"]["password"][:4]) == ("app", "ENC[")
    assert found["sops"]["mac_only_encrypted"]
    assert (path.stat().st_uid, path.stat().st_gid) == owner


def test_rotate_does_not_guess_the_key_group_of_a_new_recipient(run: Run, tmp_path: Path) -> None:
    group = f"{{age: [{RECIPIENTS[0]}]}}"
    (tmp_path / ".sops.yaml").write_text(f"creation_rules: [{{key_groups: [{group}, {group}]}}]")
    (tmp_path / "app.yaml").write_text(PLAIN)
    run("encrypt", "-i", "app.yaml")
    assert "several key groups" in run("rotate", "--add-age", RECIPIENTS[1], "app.yaml", code=1).stderr


def test_gpg_gets_only_keys_of_its_own_kind(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SOPS_GPG_EXEC", "/bin/echo")
    assert unwrap(Mock(kind="pgp", wrapped=""))
    assert unwrap(Mock(kind="kms", wrapped="")) is None


def test_the_case_of_an_ending_counts_as_in_sops_and_former_files_still_open(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SOPS_AGE_KEY", KEYS[0])
    aspen = Aspen(tmp_path)
    for name in ("app.YAML", "app.JSON"):
        (path := tmp_path / name).write_text('{"a": 1}\n')
        aspen(f"secrets sops encrypt -i --age {RECIPIENTS[0]} {path}")
        assert original(path.read_bytes(), "decrypt", "binary") == b'{"a": 1}\n'
        assert aspen(f"secrets sops decrypt {path}") == '{"a": 1}\n'
    (path := tmp_path / "former.YAML").write_bytes(sealed(PLAIN))
    assert aspen(f"secrets sops decrypt {path}") == PLAIN
