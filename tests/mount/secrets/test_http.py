"""Vault's API of a real mount, as its users reach it: hvac, node-vault and curl, by TCP and unix socket."""

import json
import os
import shutil
import socket
import subprocess
import threading
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import hvac
import hvac.exceptions
import pytest
import requests
from requests.adapters import HTTPAdapter
from urllib3.connection import HTTPConnection
from urllib3.connectionpool import HTTPConnectionPool

from aspenfs import errors
from aspenfs.client.connection import ControlClient
from tests.mount.secrets.vault_api import Api
from tests.support.control.calling import Aspen
from tests.support.host_isolation import environment_for_downloads
from tests.support.mount.mounting import Mount
from tests.support.mount.networks import free_port
from tests.support.sizes import long_only
from tests.support.waiting import DEADLINE_S, wait_for
from tests.support.web.self_signed import make

# After a change of its package.json: npm install --package-lock-only --omit-lockfile-registry-resolved
NODE_VAULT: Final = Path(__file__).with_name("node_vault")


@pytest.fixture(scope="module")
def shared_api() -> Iterator[Api]:
    api = Api()
    try:
        yield api
    finally:
        api.mount.close()


@pytest.fixture
def api(shared_api: Api) -> Iterator[Api]:
    shared_api.mount.extend()
    shared_api.mount.new_log()
    yield shared_api
    shared_api.mount.rest()
    shared_api.mount.assert_healthy()


def read(client: hvac.Client, path: str, **options: Any) -> Any:
    """The data of a secret; InvalidPath."""
    kv = client.secrets.kv.v2
    return kv.read_secret_version(path, raise_on_deleted_version=True, **options)["data"]["data"]


# --- hvac ---


@pytest.mark.filterwarnings("ignore:The raise_on_deleted_version")  # hvac's `patch` calls hvac as of old
def test_secrets_have_versions_and_the_mount_shows_the_same(api: Api) -> None:
    kv = api.client.secrets.kv.v2
    assert kv.create_or_update_secret("app/db", {"user": "app", "password": "p1"})["data"]["version"] == 1
    assert (
        kv.create_or_update_secret("app/db", {"user": "app", "password": "p2"}, cas=1)["data"]["version"] == 2
    )
    with pytest.raises(hvac.exceptions.InvalidRequest, match="check-and-set"):
        kv.create_or_update_secret("app/db", {}, cas=1)
    assert read(api.client, "app/db", version=1)["password"] == "p1"
    assert json.loads((api.mount.mountpoint / "secrets/secret/app/db").read_text())["password"] == "p2"
    assert kv.patch("app/db", {"password": "p3"})["data"]["version"] == 3
    assert read(api.client, "app/db") == {"user": "app", "password": "p3"}
    assert kv.list_secrets("app")["data"]["keys"] == ["db"]
    assert kv.delete_secret_versions("app/db", [3]).status_code == 204
    with pytest.raises(hvac.exceptions.InvalidPath):
        read(api.client, "app/db")
    kv.undelete_secret_versions("app/db", [3])
    kv.destroy_secret_versions("app/db", [2])
    told = kv.read_secret_metadata("app/db")["data"]
    assert [told["versions"][number]["destroyed"] for number in "123"] == [False, True, False]
    kv.delete_metadata_and_all_versions("app/db")
    with pytest.raises(hvac.exceptions.InvalidPath):
        kv.list_secrets("app")


def test_what_is_absent_sealed_or_forbidden_has_its_own_exception(api: Api) -> None:
    with pytest.raises(hvac.exceptions.InvalidPath):
        read(api.client, "nothing")
    with pytest.raises(hvac.exceptions.Forbidden):
        hvac.Client(api.url).secrets.kv.v2.list_secrets("")
    with pytest.raises(hvac.exceptions.Forbidden):
        hvac.Client(api.url, "hvs.wrong").secrets.kv.v2.list_secrets("")
    assert not hvac.Client(api.url, "hvs.wrong").is_authenticated()
    assert api.client.is_authenticated()


def test_curl_uses_topics_and_events_and_an_engine_of_that_name_stays(api: Api) -> None:
    def curl(path: str, *more: str) -> list[str]:
        return [
            "curl",
            "-sSN",
            "-m60",
            "-H",
            f"X-Vault-Token: {api.token}",
            f"{api.url}/api/v1/{path}",
            *more,
        ]

    api.client.sys.enable_secrets_engine("kv", "events")
    with subprocess.Popen(curl("events?prefix=secrets/events/"), stdout=subprocess.PIPE, text=True) as stream:
        assert stream.stdout.readline() == "retry: 1000\n"
        api.client.write_data("events/data/a", data={"data": {}})
        event = next(json.loads(line[5:]) for line in stream.stdout if "specversion" in line)
        stream.terminate()
    assert event["subject"] == "secrets/events/a"
    api.client.sys.disable_secrets_engine("events")
    (api.mount.mountpoint / "topics/jobs/groups/pool").mkdir(parents=True)
    subprocess.check_output(curl("topics/jobs/publish", "-d", '{"messages": [{"payload": "a"}]}'))
    [message] = json.loads(subprocess.check_output(curl("topics/jobs/groups/pool/receive", "-d", "")))[
        "messages"
    ]
    assert message["payload"] == "a"


def test_sealing_and_unsealing(api: Api) -> None:
    sys = api.client.sys
    assert sys.is_initialized()
    assert sys.read_health_status(method="GET")["sealed"] is False
    assert sys.seal().status_code == 204
    assert sys.is_sealed()
    assert sys.read_health_status().status_code == 503  # HEAD
    with pytest.raises(hvac.exceptions.VaultDown):
        api.client.secrets.kv.v2.list_secrets("")
    assert sys.submit_unseal_key(api.keys[0])["progress"] == 1
    assert sys.submit_unseal_keys(api.keys[1:2])["sealed"] is False


def test_a_policy_decides_what_a_token_may_do(api: Api) -> None:
    kv, sys = api.client.secrets.kv.v2, api.client.sys
    kv.create_or_update_secret("team/a", {"x": "1"})
    kv.create_or_update_secret("team/b", {"x": "2"})
    text = """
        path "secret/data/team/*" { capabilities = ["read"] }
        path "secret/data/team/b" { capabilities = ["deny"] }
    """
    sys.create_or_update_policy("team", text)
    assert sys.read_policy("team")["rules"] == text
    assert "team" in sys.list_policies()["policies"]
    member = api.as_token(policies=["team"], ttl="1h")
    assert read(member, "team/a") == {"x": "1"}
    attempts: Sequence[Callable[[], Any]] = (
        lambda: read(member, "team/b"),
        lambda: member.secrets.kv.v2.create_or_update_secret("team/a", {"x": "3"}),
        lambda: member.secrets.kv.v2.list_secrets("team"),
    )
    for attempt in attempts:
        with pytest.raises(hvac.exceptions.Forbidden):
            attempt()


def test_a_token_ends_by_time_by_uses_and_by_revocation(api: Api) -> None:
    short = api.as_token(ttl="1s", policies=["root"])
    spent = api.as_token(num_uses=2, policies=["root"])
    revoked = api.as_token(policies=["root"])
    assert revoked.auth.token.lookup_self()["data"]["policies"] == ["root"]
    revoked.auth.token.revoke_self()
    spent.secrets.kv.v2.configure(max_versions=0)
    spent.secrets.kv.v2.configure(max_versions=0)
    assert wait_for(lambda: not short.is_authenticated(), 20)
    for client in (revoked, spent, short):
        with pytest.raises(hvac.exceptions.Forbidden, match="invalid token"):  # Vault Agent looks for this
            client.secrets.kv.v2.read_configuration()


def test_a_wrapped_answer_is_fetched_once(api: Api) -> None:
    api.client.secrets.kv.v2.create_or_update_secret("wrapped", {"a": "b"})
    told = api.client.adapter.get("/v1/secret/data/wrapped", wrap_ttl="60s")
    assert told["data"] is None
    assert 59 <= told["wrap_info"]["ttl"] <= 60
    token = told["wrap_info"]["token"]
    assert hvac.Client(api.url).sys.unwrap(token)["data"]["data"] == {"a": "b"}
    with pytest.raises(hvac.exceptions.InvalidRequest):
        hvac.Client(api.url).sys.unwrap(token)


def test_transit_encrypts_and_signs(api: Api) -> None:
    transit = api.client.secrets.transit
    transit.create_key("app")
    text = transit.encrypt_data("app", plaintext="aGVsbG8=")["data"]["ciphertext"]
    assert text.startswith("vault:v1:")
    transit.rotate_key("app")
    assert transit.read_key("app")["data"]["latest_version"] == 2
    assert transit.decrypt_data("app", ciphertext=text)["data"]["plaintext"] == "aGVsbG8="
    transit.create_key("sign", key_type="ed25519")
    signature = transit.sign_data("sign", hash_input="aGVsbG8=")["data"]["signature"]
    assert transit.verify_signed_data("sign", "aGVsbG8=", signature=signature)["data"]["valid"]
    assert not transit.verify_signed_data("sign", "eHh4", signature=signature)["data"]["valid"]


def test_pki_issues_and_anybody_reads_the_authority(api: Api) -> None:
    api.client.sys.enable_secrets_engine("pki", path="ca")
    pki = api.client.secrets.pki
    pki.generate_root("internal", "Test Root", {"key_type": "ec"}, mount_point="ca")
    role = {"allowed_domains": ["example.com"], "allow_subdomains": True, "key_type": "ec"}
    pki.create_or_update_role("web", role, mount_point="ca")
    made = pki.generate_certificate("web", "a.example.com", mount_point="ca")["data"]
    assert made["certificate"].startswith("-----BEGIN CERTIFICATE-----")
    with pytest.raises(hvac.exceptions.InvalidRequest):
        pki.generate_certificate("web", "a.example.org", mount_point="ca")
    answer = requests.get(f"{api.url}/v1/ca/ca/pem", timeout=20)
    assert (answer.status_code, answer.text.strip()) == (200, made["issuing_ca"].strip())


def test_mounts_come_and_go(api: Api) -> None:
    sys = api.client.sys
    sys.enable_secrets_engine("kv", path="more", options={"version": "2"}, description="of a test")
    assert sys.list_mounted_secrets_engines()["data"]["more/"]["description"] == "of a test"
    api.client.secrets.kv.v2.create_or_update_secret("a", {"b": "c"}, mount_point="more")
    sys.disable_secrets_engine("more")
    assert "more/" not in sys.list_mounted_secrets_engines()
    with pytest.raises(hvac.exceptions.InvalidPath):
        read(api.client, "a", mount_point="more")


# --- the unix socket ---


class _LocalConnection(HTTPConnection):
    def _new_conn(self) -> socket.socket:
        made = socket.socket(socket.AF_UNIX)
        made.settimeout(20)
        made.connect(self.host_path)
        return made

    host_path = ""


class LocalAdapter(HTTPAdapter):
    """requests over a unix socket."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        kind = type("Connection", (_LocalConnection,), {"host_path": str(path)})
        self._pool = HTTPConnectionPool("localhost")
        self._pool.ConnectionCls = kind

    def get_connection_with_tls_context(self, *arguments: Any, **options: Any) -> HTTPConnectionPool:
        return self._pool


def test_root_needs_no_token_on_the_unix_socket(api: Api) -> None:
    session = requests.Session()
    session.mount("http://aspen", LocalAdapter(api.mount.state / "http.sock"))
    client = hvac.Client("http://aspen", session=session)
    client.secrets.kv.v2.create_or_update_secret("local", {"a": "b"})
    assert read(api.client, "local") == {"a": "b"}


def curl(api: Api, *arguments: str) -> str:
    socket_ = str(api.mount.state / "http.sock")
    done = subprocess.run(
        ["curl", "-sS", "--unix-socket", socket_, *arguments],
        capture_output=True,
        text=True,
        timeout=30,
        check=True,
    )
    return done.stdout


def test_curl_is_enough(api: Api) -> None:
    curl(api, "http://x/v1/secret/data/curl", "-d", '{"data": {"a": "ü"}}')
    assert json.loads(curl(api, "http://x/v1/secret/data/curl"))["data"]["data"] == {"a": "ü"}
    assert json.loads(curl(api, "http://x/v1/secret/metadata/", "-X", "LIST"))["data"]["keys"]


# --- node-vault ---


@pytest.fixture(scope="module")
def node_modules(tmp_path_factory: pytest.TempPathFactory) -> Path:
    place = tmp_path_factory.mktemp("node")
    shutil.copytree(NODE_VAULT, place, dirs_exist_ok=True)
    command = ["npm", "ci", "--ignore-scripts", "--prefer-offline", "--no-audit", "--no-fund"]
    subprocess.run(command, cwd=place, env=environment_for_downloads(), check=True, timeout=240)
    return place / "node_modules"


def test_node_vault_works_unmodified(api: Api, node_modules: Path) -> None:
    script = """
        const assert = require('assert');
        const vault = require('node-vault')({endpoint: process.env.ADDRESS, token: process.env.TOKEN});
        (async () => {
            assert.equal((await vault.health()).sealed, false);
            await vault.write('secret/data/node', {data: {a: 'b'}});
            assert.deepEqual((await vault.read('secret/data/node')).data.data, {a: 'b'});
            assert((await vault.list('secret/metadata')).data.keys.includes('node'));
            await vault.update('secret/data/node', {data: {c: 'd'}});
            assert.deepEqual((await vault.read('secret/data/node')).data.data, {a: 'b', c: 'd'});
            const rules = 'path "secret/data/node" { capabilities = ["read"] }';
            await vault.addPolicy({name: 'node', rules});
            await vault.tokenCreate({policies: ['node']});  // and uses it from now on
            assert.notEqual(vault.token, process.env.TOKEN);
            await vault.read('secret/data/node');
            await assert.rejects(vault.write('secret/data/node', {data: {}}), /permission denied/);
            vault.token = process.env.TOKEN;
            await vault.delete('secret/metadata/node');
            const isAbsent = (error) => error.response.statusCode === 404;
            await assert.rejects(vault.read('secret/data/node'), isAbsent);
        })().catch((error) => { console.error(error); process.exit(1); });
    """
    environment = {**os.environ, "NODE_PATH": str(node_modules), "ADDRESS": api.url, "TOKEN": api.token}
    done = subprocess.run(
        ["node", "-e", script],
        env=environment,
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr


# --- what the mount has to do with it ---


@long_only
def test_files_are_written_while_clients_ask_and_send_nonsense(api: Api) -> None:
    place, stop = api.mount.mountpoint / "files/beside", threading.Event()
    told: list[set[int]] = [set(), set()]

    def ask(body: bytes, statuses: set[int]) -> None:
        with requests.Session() as session:
            while not stop.is_set():
                statuses.add(
                    session.post(f"{api.url}/v1/secret/data/x", data=body, timeout=DEADLINE_S).status_code
                )

    bodies = (b'{"data":{}}', b'{"a":[' + b"0," * 60_000 + b"0}")
    threads = [threading.Thread(target=ask, args=pair) for pair in zip(bodies, told, strict=True)]
    for thread in threads:
        thread.start()
    try:
        for number in range(300):
            place.write_text(str(number))
            assert place.read_text() == str(number)
    finally:
        stop.set()
        for thread in threads:
            thread.join()
    assert told == [{403}, {400}]


def test_umount_does_not_wait_for_clients() -> None:
    mount = Mount(f"http=127.0.0.1:{free_port()}").start()
    try:
        with socket.socket(socket.AF_UNIX) as idle, socket.socket(socket.AF_UNIX) as half:
            for connection, text in (
                (idle, b""),
                (half, b"POST /v1/sys/init HTTP/1.1\r\nHost: x\r\nContent-"),
            ):
                connection.connect(str(mount.state / "http.sock"))
                connection.sendall(text)
            mount.stop()  # it fails long before HTTP_HEAD_S would end these connections
        assert not (mount.state / "http.sock").exists()
    finally:
        mount.close()


def test_https_with_files_and_a_missing_one_is_named(tmp_path: Path) -> None:
    make(tmp_path / "a", "localhost")
    where = f"127.0.0.1:{free_port()}"
    secured = f"http={where},http_cert={tmp_path}/a.crt,http_key={tmp_path}"
    mount = Mount()
    try:
        with pytest.raises(RuntimeError, match=r"missing\.key: No such file"):
            mount.start(f"{secured}/missing.key")
        mount.start(f"{secured}/a.key")
        url = f"https://localhost:{where.partition(':')[2]}"
        assert not hvac.Client(url, verify=str(tmp_path / "a.crt")).sys.is_initialized()
        with pytest.raises(requests.exceptions.SSLError):
            hvac.Client(url).sys.is_initialized()
    finally:
        mount.close()


def test_numbers_keep_all_digits_between_files_commands_and_the_api(api: Api) -> None:
    def send(method, path, body=None, headers=()):
        headers = {"X-Vault-Token": api.token, **dict(headers)}
        answer = requests.request(
            method, f"{api.url}/v1/{path}", data=body, headers=headers, timeout=DEADLINE_S
        )
        assert answer.ok, answer.text
        return answer

    api.client.sys.enable_secrets_engine("kv-v1", "numbers")
    aspen, top = Aspen(api.mount.state), api.mount.mountpoint / "secrets"
    for numbers in (f"[0.12345678901234567890123, {0.1:.30f}, 1E-400, 9007199254740993.0]", f"[{2**70}]"):
        body, compact = f'{{"n": {numbers}}}', numbers.replace(" ", "")
        send("POST", "numbers/api", body)
        aspen("secrets put numbers/command -", stdin=body)
        (top / "secret/digits").write_text(body)
        merges = {"Content-Type": "application/merge-patch+json"}
        send("PATCH", "secret/data/digits", '{"data": {"more": 1}}', merges)
        for name in ("numbers/api", "numbers/command", "secret/digits.d/n", ".env/secret/digits"):
            assert numbers in (top / name).read_text()
        assert compact in send("GET", "secret/data/digits").text
        for option in ("--json", "--field n"):
            assert numbers in aspen(f"secrets get secret/digits {option}")
        token = send("POST", "sys/wrapping/wrap", body, {"X-Vault-Wrap-TTL": "60"}).json()["wrap_info"][
            "token"
        ]
        assert compact in send("POST", "sys/wrapping/unwrap", headers={"X-Vault-Token": token}).text
    older = ControlClient(str(api.mount.state / "ctl.sock"))
    with older, pytest.raises(errors.NotSupported, match="beyond 64 bits"):
        older.call("secrets.request", operation="read", path="numbers/api")
    api.client.sys.disable_secrets_engine("numbers")
