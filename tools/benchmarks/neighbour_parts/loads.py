"""The busy neighbours of `tools/bench neighbours`. Unless its name says otherwise, each uses the follower."""

import io
import os
import random
import shutil
import subprocess
import tarfile
import time
import uuid
from collections.abc import Callable, Iterator
from itertools import count
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlencode

from aspenfs.limits import KIB, MIB
from tests.support.mount.clients import ClientHost, add_client, make_export
from tools.benchmarks.neighbour_parts.lab import BUSY_UID, CLIENT_PLACE, Http, Lab, read, write
from tools.harness.fixtures import DEADLINE_S

Steps = Iterator[object]  # each item is one unit of a thread's work
_PASSWORD = "a long password"
_SOURCE_FILES = 2000
_COMMITS = 300
_GIT = "env", "GIT_CONFIG_NOSYSTEM=1", "GIT_CONFIG_GLOBAL=/dev/null", "no_proxy=*", "git"


def _forever(step: Callable[[], object]) -> Steps:
    while True:
        yield step()


def _git(*words: object) -> None:
    subprocess.run([*_GIT, *map(str, words)], check=True, capture_output=True)


# --- what the neighbours need ---


def _make_tar(lab: Lab) -> None:
    with tarfile.open(lab.folder / "small.tar", "w") as archive:
        for number in range(3000):
            member = tarfile.TarInfo(f"d{number // 50}/f{number}.c")
            member.size = random.randrange(200, 8000)
            archive.addfile(member, io.BytesIO(random.randbytes(member.size)))


def _attach_client(lab: Lab) -> None:
    lab.leader.sh("mkdir kv/client files/client")
    make_export(lab.leader)
    credentials = add_client(lab.leader, "all", "busy", lab.follower)
    client = ClientHost(CLIENT_PLACE, lab.cluster.network, deadline_s=DEADLINE_S)
    lab.keep(client)
    lab.client = client.attach(credentials)


def _make_authority(lab: Lab) -> None:
    vault = lab.vault(lab.leader, lab.root_token)
    vault("/v1/pki/root/generate/internal", {"common_name": "CA", "key_type": "ec", "ttl": "720h"})
    vault("/v1/pki/roles/web", {"allow_any_name": True, "key_type": "rsa", "key_bits": 4096, "ttl": "1h"})


def _make_account(lab: Lab) -> None:
    vault = lab.vault(lab.leader, lab.root_token)
    vault("/v1/sys/auth/userpass", {"type": "userpass"})
    vault("/v1/auth/userpass/users/ann", {"password": _PASSWORD})


def _make_topic(lab: Lab) -> None:
    lab.leader.aspen("topic", "create", "jobs")


def _make_repository(lab: Lab) -> None:
    """Pushes a repository with some history, and 32 MiB of binaries."""
    stream = io.BytesIO()

    def add_file(name: str, content: bytes) -> None:
        stream.write(b"M 644 inline %s\ndata %d\n%s\n" % (name.encode(), len(content), content))

    for commit in range(_COMMITS):
        stream.write(
            b"commit refs/heads/main\ncommitter T <t@example.org> %d +0000\n" % (17 * 10**8 + commit)
        )
        stream.write(b"data 7\nChange\n")
        for number in random.sample(range(_SOURCE_FILES), 5) if commit else range(_SOURCE_FILES):
            lines = (b"value_%d = %d\n" % (line, random.getrandbits(40)) for line in range(40))
            add_file(f"src/m{number // 100}/f{number}.py", b"".join(lines))
        for number in range(0 if commit else 32):
            add_file(f"assets/{number}.bin", random.randbytes(MIB))
    source = lab.folder / "source.git"
    _git("init", "--bare", source)
    subprocess.run([*_GIT, "-C", source, "fast-import", "--quiet"], input=stream.getvalue(), check=True)
    lab.forge_token = lab.leader.aspen("forge", "token", "ci").decode().split()[0]
    lab.leader.aspen("forge", "create", "big", "--writer", "*")
    _git("-C", source, "push", _repository_url(lab), "main")


def _repository_url(lab: Lab) -> str:
    return f"http://ci:{lab.forge_token}@127.0.0.1:{lab.http_ports[lab.follower]}/forge/big.git"


# --- the neighbours: each yields the steps of one thread ---


def _sleep(lab: Lab, thread: int) -> Steps:
    time.sleep(3600)
    yield


def _write_mebibytes(folder: Path) -> Steps:
    """Writes one large file, whose blocks all differ, so that none is deduplicated."""
    block = bytearray(random.randbytes(MIB))
    with open(folder / f"large-{uuid.uuid4()}", "wb", buffering=0) as file:
        while True:
            for offset in range(0, MIB, 64 * KIB):
                block[offset : offset + 16] = os.urandom(16)
            yield file.write(block)


def _write_to_disk(lab: Lab, thread: int) -> Steps:
    with open(lab.folder / "large-local", "wb", buffering=0) as file:
        block = random.randbytes(MIB)
        for number in count(1):
            yield file.write(block)
            if not number % 64:
                os.fdatasync(file.fileno())
                file.seek(0)


def _write_keys(folder: Path, thread: int) -> Steps:
    return (write(folder / str(thread), b"%d" % number) for number in count())


def _write_large_values(lab: Lab, thread: int) -> Steps:
    path = lab.follower.mountpoint / f"kv/busy/large{thread}"
    return _forever(lambda: write(path, os.urandom(1_000_000)))


def _reader_of(path: str) -> Callable[[Lab, int], Steps]:
    return lambda lab, thread: _forever(lambda: read(f"{lab.follower.mountpoint}/{path}"))


def _untar(lab: Lab, thread: int) -> Steps:
    while True:
        folder = lab.follower.mountpoint / f"files/busy/{uuid.uuid4()}"
        folder.mkdir()
        command = "stdbuf", "-oL", "tar", "xvf", lab.folder / "small.tar", "-C", folder
        with subprocess.Popen(command, stdout=subprocess.PIPE) as tar:
            yield from tar.stdout


def _read_by_token(lab: Lab, thread: int) -> Steps:
    vault = lab.vault(lab.follower, lab.busy_token)
    return _forever(lambda: vault("/v1/secret/data/hot"))


def _write_by_token(lab: Lab, thread: int) -> Steps:
    vault = lab.vault(lab.follower, lab.busy_token)
    return (vault(f"/v1/secret/data/written/{thread}", {"data": {"value": number}}) for number in count())


def _generate_keys(lab: Lab, thread: int) -> Steps:
    vault = lab.vault(lab.follower, lab.root_token)
    if thread % 2:
        return _forever(lambda: vault(f"/v1/transit/keys/{uuid.uuid4()}", {"type": "rsa-4096"}))
    return _forever(lambda: vault("/v1/pki/issue/web", {"common_name": "www.example.org"}))


def _log_in(lab: Lab, thread: int) -> Steps:
    vault = lab.vault(lab.follower, "")
    return _forever(lambda: vault("/v1/auth/userpass/login/ann", {"password": _PASSWORD}))


def _publish(lab: Lab, thread: int) -> Steps:
    lines = b"".join(b"%08d %s\n" % (number, b"x" * 190) for number in range(1000))
    with open(lab.follower.mountpoint / "topics/jobs/publish", "ab", buffering=0) as file:
        while True:
            yield file.write(lines)


def _clone(lab: Lab, thread: int) -> Steps:
    while True:
        target = lab.folder / f"clone{thread}"
        shutil.rmtree(target, ignore_errors=True)
        yield _git("clone", "--bare", _repository_url(lab), target)


def _view_pages(lab: Lab, thread: int) -> Steps:
    port = lab.http_ports[lab.follower]
    site = Http(port)
    site.headers = {"Origin": f"http://127.0.0.1:{port}"}
    site("/sign-in", urlencode({"token": lab.root_token, "next": "/"}).encode())
    site.headers = {"Cookie": site.response.headers["set-cookie"].partition(";")[0]}
    while True:
        number = random.randrange(_SOURCE_FILES)
        yield site(f"/forge/big/-/log/main/src/m{number // 100}/f{number}.py")
        yield site(f"/forge/big/-/search/main?q=absent{number}")


class Load(NamedTuple):
    steps: Callable[[Lab, int], Steps]
    threads: int
    unit: str  # of its work
    uid: int = 0
    preparation: Callable[[Lab], None] = lambda lab: None


LOADS = {
    "alone": Load(_sleep, 1, ""),
    "disk": Load(_write_to_disk, 1, "MiB"),  # a control, which does not touch aspenfs
    "key-writers": Load(
        lambda lab, thread: _write_keys(lab.follower.mountpoint / "kv/busy", thread), 64, "writes", BUSY_UID
    ),
    "key-readers": Load(_reader_of("kv/hot"), 64, "reads", BUSY_UID),
    "secret-readers": Load(_reader_of("secrets/secret/hot"), 64, "reads", BUSY_UID),
    "one-reader": Load(_reader_of("kv/hot"), 1, "reads", BUSY_UID),
    "tar": Load(_untar, 8, "files", BUSY_UID, _make_tar),
    "token-readers": Load(_read_by_token, 64, "reads"),
    "token-writers": Load(_write_by_token, 64, "writes"),
    "client-keys": Load(
        lambda lab, thread: _write_keys(lab.client.mountpoint / "kv/client", thread),
        64,
        "writes",
        preparation=_attach_client,
    ),
    "rsa": Load(_generate_keys, 4, "keys", preparation=_make_authority),
    "logins": Load(_log_in, 8, "logins", preparation=_make_account),
    "clone": Load(_clone, 2, "clones", preparation=_make_repository),
    "pages": Load(_view_pages, 3, "pages", preparation=_make_repository),
    "publish": Load(_publish, 1, "thousands", preparation=_make_topic),
    "write": Load(
        lambda lab, _: _write_mebibytes(lab.follower.mountpoint / "files/busy"), 1, "MiB", BUSY_UID
    ),
    "write-on-leader": Load(
        lambda lab, _: _write_mebibytes(lab.leader.mountpoint / "files/busy"), 1, "MiB", BUSY_UID
    ),
    "client-write": Load(
        lambda lab, _: _write_mebibytes(lab.client.mountpoint / "files/client"),
        1,
        "MiB",
        preparation=_attach_client,
    ),
    "large-values": Load(_write_large_values, 4, "writes", BUSY_UID),
}
