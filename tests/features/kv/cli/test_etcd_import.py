"""`aspen kv import` from a model of etcd's JSON gateway. `tools/stress etcd-import` uses a real etcd."""

import json
import socket
import threading
from base64 import b64decode, b64encode
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from aspenfs.client.connection import ControlClient
from aspenfs.features.kv.cli.etcd_import import command, source
from aspenfs.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX
from tests.features.kv.cli.shell import Shell
from tests.support.control.controlled import short_directory


class Etcd(HTTPServer):
    """Has the keys of each revision in `history`, where None is a compacted one."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Gateway)
        self.history, self.leased, self.password, self.token = [None, {}], set(), None, 0
        self.after_page = lambda: None
        self.address = f"http://127.0.0.1:{self.server_port}"

    def answer(self, path, token, request):
        if path == "/v3/auth/authenticate":
            if request["password"] != self.password:
                return {"message": "etcdserver: authentication failed, invalid user ID or password"}
            return {"token": str(self.token)}
        if self.password and token != str(self.token):
            return {"message": f"etcdserver: {'invalid auth token' if token else 'user name is empty'}"}
        if (keys := self.history[request["revision"] or -1]) is None:
            return {"message": "etcdserver: mvcc: required revision has been compacted"}
        start, end = b64decode(request["key"]), b64decode(request["range_end"])
        found = [key for key in sorted(keys) if start <= key and (end == b"\0" or key < end)]
        page = [
            {"key": b64encode(key).decode(), "lease": str(int(key in self.leased))}
            | ({"value": b64encode(keys[key]).decode()} if keys[key] else {})
            for key in found[: request["limit"]]
        ]
        header = {"revision": str(len(self.history) - 1)}
        self.after_page()
        return {"header": header, "kvs": page, "count": str(len(found)), "more": len(page) < len(found)}


class Gateway(BaseHTTPRequestHandler):
    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        answer = self.server.answer(self.path, self.headers["Authorization"], request)
        self.send_response_only(400 if "message" in answer else 200)
        self.end_headers()
        self.wfile.write(json.dumps(answer).encode())


@pytest.fixture
def etcd():
    with Etcd() as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


@pytest.fixture
def shell():
    with short_directory() as directory, (shell := Shell(directory)).daemon:
        yield shell


MANY = {b"/k/%03d" % number: b"%d" % number for number in range(300)}


def stored(shell):
    with ControlClient(str(shell.directory / "ctl.sock")) as client:
        return {record.key: record.value for record in client.range(b"", b"")}


def imported(shell, etcd, *options, **more):
    (report,) = shell.json("kv", "import", etcd.address, "--json", *options, **more)
    return {name: report[name] for name in command.OUTCOMES if report[name]}


def test_all_keys_arrive_and_a_repetition_writes_nothing(shell, etcd):
    largest = {bytes([byte]) * KEY_BYTES_MAX: bytes(VALUE_BYTES_MAX) for byte in b"yz"}
    etcd.history.append(keys := MANY | {b"\0": b"", b"\xff\xff": b"\xff"} | largest)
    assert imported(shell, etcd, "--dry-run") == {"imported": 304}
    assert not stored(shell)
    assert imported(shell, etcd, "--prefix", "/k/1") == {"imported": 100}
    assert imported(shell, etcd) == {"imported": 204, "unchanged": 100}
    assert stored(shell) == keys
    revision = shell.daemon.store.revision
    assert imported(shell, etcd) == {"unchanged": 304}
    assert shell.daemon.store.revision == revision


def test_each_key_that_is_not_copied_is_named(shell, etcd):
    long = b"z" * (KEY_BYTES_MAX + 9)
    etcd.history.append({b"big": bytes(VALUE_BYTES_MAX + 1), b"both": b"there", b"leased": b"1", long: b""})
    etcd.leased.add(b"leased")
    for key in ("a", "both", "~"):
        shell("kv", "put", key, "here")
    *notes, summary = shell.out("kv", "import", etcd.address, code=1).splitlines()
    named = [b"failed   big", b"differs  both", b"failed   leased", b"failed   " + long]
    assert [note.partition(b":")[0] for note in notes] == named
    assert summary == b"revision 2: 1 differs, 3 failed, 2 only here"
    assert stored(shell) == dict.fromkeys([b"a", b"both", b"~"], b"here")
    assert imported(shell, etcd, "--prefix", "bo", code=1) == {"differs": 1}
    assert imported(shell, etcd, "--prefix", "bo", "--overwrite") == {"replaced": 1}
    assert imported(shell, etcd, "--prefix", "l", "--leased", "skip") == {"skipped": 1}
    assert imported(shell, etcd, "--prefix", "l", "--leased", "permanent") == {"imported": 1}
    assert stored(shell) == {b"a": b"here", b"both": b"there", b"leased": b"1", b"~": b"here"}


@pytest.mark.parametrize("compacts", [False, True])
def test_the_copy_is_of_one_revision_although_etcd_changes(shell, etcd, compacts):
    later = dict.fromkeys(list(MANY)[1:], b"new")

    def change():
        etcd.history[2:] = [None if compacts else MANY, later]

    etcd.history.append(MANY)
    etcd.after_page = change
    imported(shell, etcd)
    assert stored(shell) == (later if compacts else MANY)


def test_an_etcd_that_always_compacts_leaves_nothing_here(shell, etcd):
    etcd.history = [None, MANY]
    etcd.after_page = lambda: etcd.history.insert(0, None)
    assert "nothing was written" in shell("kv", "import", etcd.address, code=1).stderr
    assert not stored(shell)


def test_a_key_that_is_written_here_meanwhile_stays(shell, etcd, monkeypatch):
    def rival_first(client, *arguments, **options):
        txn(client, [], [{"op": "put", "key": b"b", "value": b"rival"}])
        return txn(client, *arguments, **options)

    txn = ControlClient.txn
    monkeypatch.setattr(ControlClient, "txn", rival_first)
    etcd.history.append({b"a": b"1", b"b": b"2"})
    assert imported(shell, etcd, "--overwrite", code=1) == {"imported": 1, "differs": 1}
    assert stored(shell) == {b"a": b"1", b"b": b"rival"}


def test_the_copy_is_read_back_and_what_stays_behind_is_named(shell, etcd, monkeypatch):
    def rival_last(client, *arguments, **options):
        answer = txn(client, *arguments, **options)
        txn(client, [], [{"op": "put", "key": b"b", "value": b"rival"}])
        etcd.history.append({})
        return answer

    txn = ControlClient.txn
    monkeypatch.setattr(ControlClient, "txn", rival_last)
    etcd.history.append({b"a": b"1", b"b": b"2"})
    etcd.leased, etcd.password = {b"a"}, "secret"
    options = "--leased=permanent", "--user=ann", "--password-file=-"
    said = shell("kv", "import", etcd.address, *options, stdin=b"secret", code=1).output
    for text in ("differs  b", "1 of 2 keys are equal", "leases of keys (1)", "revision 3 now", "mode 0600"):
        assert text in said


def test_a_listing_that_is_shorter_than_its_count_is_refused(shell, etcd):
    etcd.history.append(MANY)
    etcd.answer = lambda *request: Etcd.answer(etcd, *request) | {"more": False}
    assert "reported 300 keys but sent 16" in shell("kv", "import", etcd.address, code=1).stderr
    assert not stored(shell)


def test_an_answer_that_is_too_large_is_requested_in_smaller_pages(shell, etcd, monkeypatch):
    monkeypatch.setattr(source, "_LIMITS", source._LIMITS._replace(answer_bytes_max=4_000))
    etcd.history.append(MANY)
    assert imported(shell, etcd) == {"imported": 300}
    etcd.history.append({b"a": bytes(4_000)})
    assert "for one key" in shell("kv", "import", etcd.address, code=1).stderr


def test_a_user_logs_in_again_when_the_token_expires(shell, etcd):
    etcd.history.append(MANY)
    etcd.password, etcd.after_page = "se cret", lambda: setattr(etcd, "token", etcd.token + 1)
    login = ("--user", "ann", "--password-file", "-")
    assert "specify --user" in shell("kv", "import", etcd.address, code=1).stderr
    assert "invalid user" in shell("kv", "import", etcd.address, *login, stdin=b"wrong", code=1).stderr
    assert (
        "not contain a password"
        in shell("kv", "import", etcd.address, "--user", "ann:se cret", code=2).stderr
    )
    assert imported(shell, etcd, *login, stdin=b"se cret\n") == {"imported": 300}
    assert {record.attributes["mode"] for _, record in shell.daemon.store.scan(b"k/", b"k0")} == {0o600}


def test_a_failed_connection_is_reported_in_plain_words(shell, etcd, monkeypatch):
    monkeypatch.setattr(source, "_LIMITS", source._LIMITS._replace(attempts_max=1))
    monkeypatch.setattr(Gateway, "handle", lambda self: self.wfile.write(b"HTTP/1.1 400 Bad Request\r\n\r\n"))
    assert "http://" in shell("kv", "import", etcd.address.replace("http", "https"), code=1).stderr
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        address = f"http://127.0.0.1:{unused.getsockname()[1]}"
        assert f"{address}: Connection refused" in shell("kv", "import", address, code=1).stderr
