"""Secrets as environment files, with dash, bash and systemd's own parser as the judges."""

import ctypes
import itertools
import json
import os
import subprocess
from pathlib import Path

import pytest

from aspenfs import errors
from aspenfs.features.secrets.core.kv.environment import VARIABLE_BYTES_MAX, environment_file
from tests.features.secrets.tree.user import User, as_root

VALUES = [
    *("".join(some) for count in range(4) for some in itertools.product("'\"\\\n\r $`#a", repeat=count)),
    *(form.format(chr(code)) for code in range(1, 256) for form in ("{}", "a{}b")),
    *(
        "$(touch ran)",
        "`touch ran`",
        "'; touch ran; '",
        "a\nB=c",
        "a:~",
        "%h",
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


def by_systemd(path):
    """Calls the two functions by which the service manager reads an EnvironmentFile=."""
    library = ctypes.CDLL(str(max(Path("/usr/lib").glob("*/systemd/libsystemd-shared-*.so"))))
    found = ctypes.POINTER(ctypes.c_char_p)()
    assert library.load_env_file(None, bytes(path), ctypes.byref(found)) >= 0
    library.strv_env_clean_with_callback(found, None, None)
    return list(itertools.takewhile(bool, found))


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
        try:
            environment_file(field := {name: "a[$(>ran)]"})
        except errors.InvalidArgument:
            continue
        fields |= field
    assert "PATH" in fields
    assert differences(shell, fields, tmp_path) == {}


def test_a_field_that_is_no_variable_fails_the_open_and_the_log_has_the_reason(caplog):
    cases = [
        *((name, "", "needs a name") for name in ("", "a-b", "1a", "ä", "a\n", "$(a)")),
        *((name, "$(a)", "has the name") for name in ("PS4", "BASH_ENV", "ENV")),
        *(("A", value, "contains NUL") for value in ("\0", "\ud800", "\ufdd0", "\U0001ffff")),
        ("A", "x" * VARIABLE_BYTES_MAX, "exceeds"),
    ]

    async def main(root: User):
        for name, value, reason in cases:
            await root.write("secret/a", json.dumps({"GOOD": "hunter2", name: value}).encode())
            assert (await root.stat(".env/secret/a")).size == 0
            with pytest.raises(errors.InvalidArgument):
                await root.open(".env/secret/a", os.O_RDONLY)
            assert f"'secret/a' is no environment file: field 2 of 2 {reason}" in caplog.text
            assert "hunter2" not in caplog.text
            caplog.clear()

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
