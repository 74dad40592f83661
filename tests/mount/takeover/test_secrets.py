"""secrets/ across a restart and a crash: the keys, what programs hold, and what the keeper must not have."""

import errno
import json
import os
import re
import socket
import subprocess
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from tests.support.mount.mounting import read_pid
from tests.support.mount.needles import Needles

NAME = "canary-cage"  # in the ledger and in the state: it shows that the search looks at the right places
ZEROS = bytes(4096)


def without_zeros(parts):
    pages = (part[at : at + len(ZEROS)] for part in parts for at in range(0, len(part), len(ZEROS)))
    return b"".join(page for page in pages if page != ZEROS)


def memory_of(pid):
    """What the process can have written, without the slots and the ledger."""
    parts = []
    with open(f"/proc/{pid}/mem", "rb", buffering=0) as memory:
        for start, end in re.findall(
            r"^(\w+)-(\w+) rw-p", Path(f"/proc/{pid}/maps").read_text(), re.MULTILINE
        ):
            with suppress(OSError):  # unmapped meanwhile
                parts.append(os.pread(memory.fileno(), int(end, 16) - int(start, 16), int(start, 16)))
    return without_zeros(parts)


def data_of(path):
    """The bytes of a sparse file, without its holes."""
    parts, end = [], 0
    with path.open("rb", buffering=0) as file, suppress(OSError):  # ENXIO after the last data
        while True:
            start = file.seek(end, os.SEEK_DATA)
            end = file.seek(start, os.SEEK_HOLE)
            parts.append(os.pread(file.fileno(), end - start, start))
    return without_zeros(parts)


def descriptors_of(pid):
    return {path: os.readlink(path) for path in Path(f"/proc/{pid}/fd").iterdir()}


def state_of(mount):
    return b"".join(map(data_of, filter(Path.is_file, mount.state.rglob("*"))))


def root_key(mount, share):
    nonce, sealed = re.findall(rb"\xa4root\xc4\x3c(.{12})(.{48})", state_of(mount), re.DOTALL)[0]
    return AESGCM(bytes.fromhex(share)).decrypt(nonce, sealed, b"aspenfs secrets root key 1")


def kept_by(mount, keeper, needles):
    os.statvfs(mount.mountpoint)  # a slot is wiped after its reply, and before the next request is read
    found = {}
    for path, target in descriptors_of(keeper).items():
        if memfd := re.match(r"/memfd:aspenfs-(\w+)", target):
            found[memfd[1]] = needles.names_in(data_of(path))
    return found


def errno_of(call, *arguments):
    with pytest.raises(OSError) as raised:  # noqa: PT011 – the caller checks which
        call(*arguments)
    return raised.value.errno


def test_secrets_stay_open_at_a_restart_are_sealed_by_a_crash_and_never_reach_the_keeper(own_mount):
    mount, secrets = own_mount, own_mount.mountpoint / "secrets"
    keeper = read_pid(mount.state / "keeper.pid")
    (share,) = json.loads(mount.aspen("secrets", "init", "--shares=1", "--threshold=1", "--json"))["keys"]
    value, secret, bound = os.urandom(16).hex().encode(), secrets / "secret" / NAME, mount.base / "bound"
    needles, key = Needles(), root_key(mount, share)
    for name, needle in {"value": value, "share": bytes.fromhex(share), "root": key, "name": NAME}.items():
        needles.add(name, needle)
    clean = {"slots": set(), "ledger": {"name"}}
    secret.write_bytes(value * 300)  # more than a page
    (small := secrets / "secret/small").write_bytes(value)
    assert {small.read_bytes() for _ in range(20)} == {value}  # which the tap serves
    (secrets / "secret/empty").mkdir()
    (secrets / "transit/k").mkdir()
    bound.touch()
    with ExitStack() as stack:
        subprocess.run(["mount", "--bind", secret, bound], check=True)
        stack.callback(subprocess.run, ["umount", "-l", bound], check=True)
        shell = stack.enter_context(subprocess.Popen(["cat"], stdin=subprocess.PIPE, cwd=secrets / "secret"))
        reader, empty = os.open(secret, os.O_RDONLY), os.open(secrets / "secret/empty", os.O_RDONLY)
        stack.callback(os.close, reader)
        stack.callback(os.close, empty)
        assert os.read(reader, 32) == value
        secret.write_bytes(value)
        kept, lost = (os.open(secret, os.O_WRONLY | os.O_TRUNC) for _ in range(2))
        request = os.open(secrets / "transit/k/encrypt", os.O_RDWR)
        for descriptor in (kept, lost, request):
            os.write(descriptor, value[:-1] + b"-" + value)
        held, number = descriptors_of(keeper), secret.stat().st_ino
        assert kept_by(mount, keeper, needles) == clean

        # The first successor gets the key, and fails. The second one must find it too.
        with socket.create_server(("127.0.0.1", 0)) as taken:
            mount.aspen("restart", "-o", f"http=127.0.0.1:{taken.getsockname()[1]}", check=False)
        mount.await_successor()
        assert (secret.read_bytes(), bound.read_bytes(), secret.stat().st_ino) == (value, value, number)
        assert os.pread(reader, 1 << 20, 32) == value * 299
        assert os.listdir(empty) == []
        os.write(request, b"more")
        with (secrets / "transit/k/decrypt").open("r+b", buffering=0) as decrypt:
            decrypt.write(os.read(request, 4096))
            assert decrypt.read(4096) == value[:-1] + b"-" + value + b"more"
        os.close(kept)
        assert secret.read_bytes() == value[:-1] + b"-" + value
        secret.write_bytes(value)
        assert kept_by(mount, keeper, needles) == clean
        assert len(descriptors_of(keeper)) == len(held)  # the socket with the key is closed
        assert key not in memory_of(mount.pid)
        needles.add("directory", mount.base.name)
        assert needles.names_in(memory_of(keeper)) == {"directory"}

        mount.crash()
        assert "run `aspen secrets unseal`" in mount.new_log()
        status = b" ".join(mount.aspen("status").split())
        assert b"run `aspen secrets unseal`" in status
        assert b"failed after its last write" in status
        assert errno_of(os.write, lost, b"more") == errno_of(os.close, lost) == errno.EIO
        assert errno_of(os.write, request, b"more") == errno_of(os.close, request) == errno.EIO
        for call in (secret.read_bytes, bound.read_bytes, secret.parent.stat, lambda: os.pread(reader, 1, 0)):
            assert errno_of(call) == errno.ENOKEY
        assert os.readlink(f"/proc/{shell.pid}/cwd") == str(secret.parent)  # not "(deleted)"
        (secrets / "sys/unseal").write_text(share)
        assert (bound.read_bytes(), os.pread(reader, 1 << 20, 32)) == (value, value * 299)
        assert kept_by(mount, keeper, needles) == clean
    trail = (mount.state / "audit/0000000000000001.jsonl").read_text()
    assert re.findall(r'"sys/(\w+over)"', trail) == ["handover", "takeover", "takeover"]
    assert needles.names_in(state_of(mount)) == {"name", "directory"}
