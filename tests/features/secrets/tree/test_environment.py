"""Secrets as environment files, with the parsers of dash, bash, systemd, Node and python-dotenv as judges."""

import io
import itertools
import json
import os
import re
import subprocess
import tempfile
from functools import partial

import dotenv
import pytest

from aspenfs import errors
from aspenfs.features.secrets.core.kv.environment import VARIABLE_BYTES_MAX, environment_file
from tests.features.secrets.tree.user import User, as_root
from tests.support.secrets.systemd_env import by_systemd

VALUES = [
    *("".join(some) for count in range(4) for some in itertools.product("'\"\\\n\r $`#n", repeat=count)),
    *(form.format(chr(code)) for code in range(1, 256) for form in ("{}", "a{}b", "'${}b", "'\\{}")),
    *(
        "$(touch ran)",
        "`touch ran`",
        "'; touch ran; '",
        "a\nB=c",
        "a:~",
        "%h",
        "'$\\\n(touch ran)",
        "'中\"; touch ran; #",
        "${PWD}",
        "\ufeff中\\😀\u2028",
    ),
]
FIELDS = {f"V{number}": value for number, value in enumerate(VALUES)} | {"L": "x" * (VARIABLE_BYTES_MAX - 2)}


def by_shell(shell, path):
    command = [shell, "-c", 'set -a; . "$0"; /usr/bin/env -0', path]
    done = subprocess.run(command, cwd=path.parent, env={}, capture_output=True, check=True)
    assert os.listdir(path.parent) == [path.name]
    return done.stdout.split(b"\0")[:-1]


def by_node(contents):
    """Returns the variables of each file, by the parser of `node --env-file`."""
    if subprocess.check_output(["node", "-p", "typeof util.parseEnv"]) != b"function\n":
        pytest.skip("Node.js has this parser from version 20.12 on")
    script = "JSON.stringify(JSON.parse(fs.readFileSync(0)).map(text => util.parseEnv(text)))"
    with tempfile.TemporaryFile() as output:  # Node.js 22 exits before a pipe has taken all
        subprocess.run(["node", "-p", script], input=json.dumps(contents).encode(), stdout=output, check=True)
        output.seek(0)
        return json.load(output)


def by_dotenv(contents):
    return [dotenv.dotenv_values(stream=io.StringIO(text, newline=None)) for text in contents]


def differences(reader, fields, directory):
    path = directory / "env"
    path.write_bytes(environment_file(fields))
    lines = by_systemd(path) if reader == "systemd" else by_shell(reader, path)
    found = dict(line.decode().split("=", 1) for line in lines)
    return {name: (value, found.get(name)) for name, value in fields.items() if found.get(name) != value}


@pytest.mark.parametrize("reader", ["dash", "bash", "systemd"])
def test_each_value_is_read_back_exactly(reader, tmp_path):
    assert differences(reader, FIELDS, tmp_path) == {}


@pytest.mark.parametrize("shell", ["dash", "bash"])
def test_a_variable_of_the_shell_is_refused_or_read_back(shell, tmp_path):
    fields = {}
    for name in subprocess.check_output(["bash", "-c", "true; compgen -v"], env={}, text=True).split():
        if not environment_file(field := {name: "a[$(>ran)]"}).startswith(b"#"):
            fields |= field
    assert "PATH" in fields
    assert differences(shell, fields, tmp_path) == {}


@pytest.mark.parametrize("readers", [[by_dotenv], [by_dotenv, by_node]], ids=["python-dotenv", "with node"])
def test_other_parsers_get_each_value_that_some_spelling_gives_them_and_the_shells(readers, tmp_path):
    def understood(cases):
        for reader in readers:
            found = reader([text for _, text in cases])
            cases = [case for case, one in zip(cases, found, strict=True) if one == {"V": case[0]}]
        return cases

    served = understood([(value, environment_file({"V": value}).decode()) for value in VALUES])
    # zsh expands $=, $~, $^ and $+, and a shell's locale decides what follows a $ or precedes a backslash.
    failed = {one for one in VALUES if not re.search(r'\$[=~^+]|\$[^\0-\x7f]|中"', one)} - dict(served).keys()
    if by_node not in readers:  # without an apostrophe, the spelling that Node needs comes first
        failed = {one for one in failed if "'" in one}
    missed = []
    for value, text in understood([(one, f"V={text}\n") for one in failed for text in spellings(one)]):
        script = text + 'printf %s "$V"'
        run = partial(subprocess.run, cwd=tmp_path, env={"PATH": "none"}, capture_output=True, input=b"")
        if all(run([shell, "-c", script]).stdout == value.encode() for shell in ("/bin/dash", "/bin/bash")):
            missed.append(text)
    assert "'" in dict(served)
    assert missed == []


def spellings(value):
    return f"'{value}'", f'"{value}"', '"' + re.sub(r'["\\$`]', r"\\\g<0>", value) + '"'


@pytest.mark.parametrize("reader", [by_dotenv, by_node])
def test_an_awkward_field_does_not_change_the_others(reader):
    awkward = [{"V": value} for value in VALUES] + [{"a='": ""}]
    others = {"B": "it's", "C": "", "D": "a b"}
    contents = [environment_file(one | others).decode() for one in awkward]
    found = zip(contents, reader(contents), strict=True)
    assert [text for text, one in found if not others.items() <= one.items()] == []


def test_a_field_that_is_no_variable_is_left_out_and_a_comment_has_the_reason(tmp_path):
    cases = [
        *((name, "", "needs a name") for name in ("", "a-b", "1a", "ä", "a\nB=\\", "$(a)", "\ud800")),
        *((name, "$(a)", "has the name") for name in ("PS4", "BASH_ENV", "ENV")),
        *(("A", value, "contains NUL") for value in ("\0", "\ud800", "\ufdd0", "\U0001ffff")),
        ("A", "x" * VARIABLE_BYTES_MAX, "exceeds"),
    ]

    async def main(root: User):
        for name, value, reason in cases:
            await root.write("secret/a", json.dumps({"GOOD": "hunter2", name: value}).encode())
            (path := tmp_path / "env").write_bytes(content := await root.read(".env/secret/a"))
            assert (await root.stat(".env/secret/a")).size == len(content)
            assert re.fullmatch(
                f"# The field .* is left out. It {reason}.*\nGOOD=hunter2\n", content.decode()
            )
            assert by_systemd(path) == [b"GOOD=hunter2"]

    as_root(main)


@pytest.mark.parametrize("mount", ["secret", "old"])
def test_the_file_has_the_rights_of_its_secret_and_is_read_only(mount):
    async def main(root: User):
        await root.api("update", "sys/mounts/old", {"type": "kv-v1"})
        await root.write(f"{mount}/a", b'{"ENV": "a b", "PORT": 80, "ON": [true]}')
        path, content = f".env/{mount}/a", b"ENV='a b'\nPORT=80\nON='[true]'\n"
        reader = await root.other({"secret/data/a": "read", "old/a": "read"})
        assert (await reader.read(path), (await reader.stat(path)).size) == (content, len(content))
        lister = await root.other({"*": "list"})
        assert (await lister.names(f".env/{mount}"), (await lister.stat(path)).size) == (["a"], 0)
        for refused in (lister.read, root.write, root.unlink):
            with pytest.raises(errors.AccessDenied):
                await refused(path)
        with pytest.raises(errors.NotFound):
            await root.stat(f"{path}.d")

    as_root(main)


def test_a_successor_serves_the_version_that_was_opened():
    async def main(root: User):
        await root.write("secret/a", b'{"A": "1"}')
        file = await root.open(".env/secret/a", os.O_RDONLY)
        await root.write("secret/a", b'{"A": "2"}')
        inherited = root.tree.reopen((await root.stat(".env/secret/a")).ino, file.describe())
        assert await inherited.read(0, 99) == b"A=1\n"

    as_root(main)


def test_an_engine_that_is_mounted_at_the_name_keeps_it():
    async def main(root: User):
        await root.api("update", "sys/mounts/.env", {"type": "kv-v1"})
        await root.write(".env/secret", b"mine")
        assert (await root.names(".env"), await root.read(".env/secret")) == (["secret"], b"mine")

    as_root(main)
