"""`aspen kv import` from a real etcd: with TLS, a certificate and a password, and while it compacts.

It needs FUSE, openssl, and `etcd` and `etcdctl` on the PATH.
"""

import argparse
import json
import subprocess
import threading
from base64 import b64decode
from collections.abc import Iterator
from functools import partial
from typing import Any

from aspenfs.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX
from tests.support.mount.mounting import Mount
from tests.support.waiting import wait_for
from tools.harness.fixtures import connect, new_mount, scratch
from tools.stress_runs.etcd_comparison import servers

QUICK = "--keys 1000"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--keys", type=int, default=50_000, help="small keys in etcd")


def run(arguments: argparse.Namespace) -> int:
    mount = new_mount().start()
    findings = [*_copies(mount, arguments.keys), *_logins(mount)]
    print(*(f"FINDING {text}" for text in findings), f"findings: {len(findings)}", sep="\n")
    return 1 if findings else 0


def _import(mount: Mount, *words: str, stdin: bytes = b"") -> dict[str, Any]:
    """The report of an import; empty if it was refused."""
    report = json.loads(mount.aspen("kv", "import", "--json", *words, stdin=stdin, check=False) or "{}")
    print({name: value for name, value in report.items() if value and name != "notes"} or "refused")
    return report


def _stored(mount: Mount) -> dict[bytes, bytes | None]:
    with connect(mount) as client:
        return {record.key: record.value for record in client.range(b"", b"")}


def _copies(mount: Mount, count: int) -> Iterator[str]:
    etcd = servers.etcd()
    address = f"http://{etcd.address}"

    def put(keys: dict[bytes, bytes], **more: Any) -> None:
        puts = [{"request_put": {"key": key, "value": value, **more}} for key, value in keys.items()]
        assert etcd.ask("kv/txn", {"success": puts})["succeeded"]

    keys = {b"/k/%07d" % number: b"%d" % number * 10 for number in range(count)}
    pairs = list(keys.items())
    for first in range(0, count, 128):
        put(dict(pairs[first : first + 128]))
    odd = {
        b"\0": b"",
        b"\xff": b"\xff\0",
        b"a": b"1",
        b"/a": b"2",
        b"l" * KEY_BYTES_MAX: bytes(VALUE_BYTES_MAX),
    }
    put(odd)
    put(beyond := {b"big": bytes(VALUE_BYTES_MAX + 1), b"m" * 5000: b""})
    put({b"leased": b"1"}, lease=etcd.ask("lease/grant", {"TTL": 3600})["ID"])

    first, second = _import(mount, address), _import(mount, address)
    if _stored(mount) != keys | odd:
        yield "the keys here are not those of etcd"
    if (named := {note["key"].encode() for note in first["notes"]}) != {*beyond, b"leased"}:
        yield f"other keys are named than those that were left out: {named}"
    if first["compared"] != {"keys": len(keys | odd) + len(named), "equal": len(keys | odd)}:
        yield f"the comparison counts {first['compared']}"
    if second["unchanged"] != len(keys | odd) or second["imported"] or second["replaced"]:
        yield "the second import writes something"

    def compact() -> None:
        """Changes the first and the last key together, and compacts, for the first seconds of an import."""
        for number in range(4):
            put(dict.fromkeys([pairs[0][0], pairs[-1][0]], b"%d" % number))
            etcd.ask("kv/compaction", {"revision": etcd.ask("kv/range", {"key": b"a"})["header"]["revision"]})
            done.wait(1)

    done = threading.Event()
    (thread := threading.Thread(target=compact)).start()
    third = _import(mount, address, "--prefix", "/k/", "--overwrite")
    done.set()
    thread.join()
    if not third or len({_stored(mount)[pairs[index][0]] for index in (0, -1)}) != 1:
        yield "the copy beside compactions failed, or is not of one revision"
    _import(mount, address, "--prefix", "/k/", "--overwrite")
    last = etcd.ask("kv/range", {"key": pairs[-1][0]})["kvs"][0]
    if mount.aspen("kv", "get", pairs[-1][0].decode()) != b64decode(last["value"]):
        yield "--overwrite did not bring the newest value"


def _logins(mount: Mount) -> Iterator[str]:
    cert, key = (str(scratch() / name) for name in ("cert.pem", "key.pem"))
    make = "openssl req -x509 -newkey ed25519 -nodes -subj /O=test -addext subjectAltName=IP:127.0.0.1"
    subprocess.run([*make.split(), "-out", cert, "-keyout", key], check=True, capture_output=True)
    files = (f"--cert-file={cert}", f"--key-file={key}", f"--trusted-ca-file={cert}")
    address = f"https://{servers.etcd(*files, '--client-cert-auth', scheme='https').address}"
    etcdctl = partial(
        servers.etcdctl, f"--endpoints={address}", f"--cacert={cert}", f"--cert={cert}", f"--key={key}"
    )
    assert wait_for(lambda: not etcdctl("put", "/app/a", "1").returncode, 120), etcdctl("get", "a").stderr
    for line in (
        "user add root:root",
        "user grant-role root root",
        "user add ann:secret",
        "role add app",
        "role grant-permission app read /app/ --prefix",
        "user grant-role ann app",
        "auth enable",
    ):
        etcdctl(*line.split()).check_returncode()
    right = {"--ca": cert, "--cert": cert, "--key": key, "--prefix": "/app/"}
    right |= {"--user": "ann", "--password-file": "-"}
    for without, password, works in (
        (["--ca"], b"secret", False),
        (["--cert", "--key"], b"secret", False),
        (["--user", "--password-file"], b"", False),
        (["--prefix"], b"secret", False),
        ([], b"wrong", False),
        ([], b"secret\n", True),
    ):
        words = [f"{name}={value}" for name, value in right.items() if name not in without]
        if _import(mount, address, *words, stdin=password).get("imported", 0) != works:
            yield f"without {without}, and with the password {password!r}, it {'fails' if works else 'works'}"
