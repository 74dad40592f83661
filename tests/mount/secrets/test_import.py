"""`aspen secrets import`, from one mount into another: each speaks Vault's API."""

import json
import signal
import ssl
import subprocess
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, ClassVar

import pytest
from click.testing import CliRunner

from aspenfs.features.secrets.cli.vault_import.source import read_token
from tests.mount.secrets.vault_api import Api
from tests.support.control.calling import REFUSED, Aspen
from tests.support.mount.mounting import Mount
from tests.support.sizes import long_only
from tests.support.waiting import DEADLINE_S, wait_for
from tests.support.web.self_signed import make


@pytest.fixture(scope="module")
def there() -> Iterator[Api]:
    api = Api()
    try:
        yield api
    finally:
        api.mount.close()


@pytest.fixture
def here(there: Api) -> Iterator[Mount]:
    there.mount.extend()
    mount = Mount()
    try:
        mount.start()
        mount.aspen("secrets", "init")
        yield mount
        mount.assert_healthy()
    finally:
        mount.close()


def take(here: Mount, there: Api, *arguments: str, check: bool = True) -> Any:
    """The summary."""
    command = ("secrets", "import", there.url, "--token-file", "-", "--json", *arguments)
    return json.loads(here.aspen(*command, stdin=f" {there.token}\r\n".encode(), check=check))


def ask(mount: Mount, operation: str, path: str, *fields: str) -> Any:
    return json.loads(mount.aspen("secrets", operation, path, *fields, "--json"))


def test_everything_comes_over_and_a_second_run_changes_nothing(there: Api, here: Mount) -> None:
    client = there.client
    kv, transit = client.secrets.kv.v2, client.secrets.transit
    client.sys.enable_secrets_engine("kv", path="team/kv", options={"version": "2"}, description="of a team")
    kv.configure(max_versions=20, mount_point="team/kv")
    for number in range(1, 14):
        kv.create_or_update_secret("app/db", {"n": number, "deep": {"ü": [1.5, None]}}, mount_point="team/kv")
    kv.delete_secret_versions("app/db", [3], mount_point="team/kv")
    kv.destroy_secret_versions("app/db", [4], mount_point="team/kv")
    kv.update_metadata("app/db", custom_metadata={"owner": "ops"}, mount_point="team/kv")
    kv.create_or_update_secret("app", {"value": "plain"})
    kv.create_or_update_secret("with space/50% #?&", {"value": "odd"})
    client.sys.create_or_update_policy("team", 'path "team/*" { capabilities = ["read"] }')
    transit.create_key("app", exportable=True)
    old = transit.encrypt_data("app", plaintext="aGVsbG8=")["data"]["ciphertext"]
    transit.rotate_key("app")
    transit.create_key("closed")
    client.write_data("transit/config/keys", data={"disable_upsert": True})

    looked = take(here, there, "--dry-run")
    assert looked["secrets"] == {"imported": 3}
    assert ask(here, "list", "sys/policies/acl") == ["default", "root"]
    assert not list((here.mountpoint / "secrets/secret").iterdir())
    first = take(here, there)
    assert first["secrets"] == looked["secrets"]
    assert first["policies"] == {"imported": 1}
    assert first["keys"] == {"imported": 1, "left out": 1}
    assert {note["path"]: note["reason"] for note in first["notes"]} == {
        "pki": "of type pki",
        "transit/closed": "it is not exportable",
    }

    left = {one["path"]: one["reason"] for one in first["left_behind"]}
    assert left.keys() >= {"auth/token", "auth/unix", "keys"}
    assert left["team/kv/app/db"] == "the values of its deleted versions: 3"

    theirs = kv.read_secret_metadata("app/db", mount_point="team/kv")["data"]
    theirs["versions"]["3"]["destroyed"] = True  # its value could not be read
    ours = ask(here, "read", "team/kv/metadata/app/db")
    assert ours["last_updated_by"] != theirs["last_updated_by"]  # an import cannot choose its writers
    assert without_writers(ours) == without_writers(theirs)
    for number in (1, 13):
        fields = ("get", "team/kv/app/db", "--field", "n", "--version", str(number))
        assert here.aspen("secrets", *fields).strip() == str(number).encode()
    assert (here.mountpoint / "secrets/secret/with space/50% #?&").read_text() == "odd"
    assert ask(here, "write", "transit/decrypt/app", f"ciphertext={old}") == {"plaintext": "aGVsbG8="}
    assert ask(here, "read", "team/kv/config")["max_versions"] == 20
    assert ask(here, "read", "transit/config/keys") == {"disable_upsert": True}
    assert here.aspen("secrets", "policy", "show", "team").startswith(b'path "team/*"')

    again = take(here, there)
    assert [again[kind] for kind in ("secrets", "policies", "keys", "settings")] == [
        {"unchanged": 3},
        {"unchanged": 1},
        {"unchanged": 1, "left out": 1},
        {"unchanged": 3},
    ]

    aspen, line = Aspen(here.state), f"secrets import {there.url} transit --token-file -"
    transit.rotate_key("app")
    assert "keys: 1 imported" in aspen(line, stdin=there.token)
    aspen("secrets write transit/keys/app/config min_encryption_version=2")
    assert "transit/app: its settings differ" in aspen(line, REFUSED, there.token)
    aspen("secrets write transit/keys/app/rotate")
    assert "transit/app: its versions differ" in aspen(line, REFUSED, there.token)


def test_what_differs_stays_until_it_may_be_overwritten(there: Api, here: Mount) -> None:
    kv = there.client.secrets.kv.v2
    there.client.sys.enable_secrets_engine("kv", path="few", options={"version": "2"})
    kv.create_or_update_secret("a", {"value": "theirs"}, mount_point="few")
    kv.create_or_update_secret("b", {"value": "theirs"}, mount_point="few")
    here.aspen("secrets", "write", "sys/mounts/few", "type=kv")
    here.aspen("secrets", "put", "few/a", "value=ours")
    told = take(here, there, "few", check=False)
    assert told["secrets"] == {"differs": 1, "imported": 1}
    assert told["notes"] == [
        {"path": "few/a", "outcome": "differs", "reason": "version 1 differs from the source's"}
    ]
    assert "policies" not in told
    file = here.mountpoint / "secrets/few/a"
    assert file.read_text() == "ours"
    assert take(here, there, "few", "--overwrite", "--dry-run")["secrets"]["overwritten"] == 1
    assert file.read_text() == "ours"
    take(here, there, "few", "--overwrite")
    assert file.read_text() == "theirs"


@long_only
def test_an_interrupted_import_goes_on(there: Api, here: Mount) -> None:
    kv = there.client.secrets.kv.v2
    there.client.sys.enable_secrets_engine("kv", path="many", options={"version": "2"})
    for number in range(4):  # which do not fit into one request
        kv.create_or_update_secret("large", {"value": str(number) * 400_000}, mount_point="many")
    for number in range(200):
        kv.create_or_update_secret(f"{number}", {"n": number}, mount_point="many")
    command = ["aspen", "secrets", "import", there.url, "many", "--token-file=-"]
    place = here.mountpoint / "secrets/many"
    with subprocess.Popen(
        command, env=here.environment, stdin=subprocess.PIPE, stderr=subprocess.PIPE
    ) as run:
        assert run.stdin is not None
        run.stdin.write(there.token.encode())
        run.stdin.close()
        assert wait_for(lambda: place.exists() and len(list(place.iterdir())) > 5, 60)
        run.send_signal(signal.SIGINT)
        assert run.stderr is not None
        assert b"continues from here" in run.stderr.read()
    assert run.returncode == 130
    assert 5 < len(list(place.iterdir())) < 201
    told = take(here, there, "many")["secrets"]
    assert told["imported"] + told["unchanged"] == 201
    assert told["unchanged"] > 5
    assert take(here, there, "many")["secrets"] == {"unchanged": 201}
    for version in range(4):
        assert (here.mountpoint / f"secrets/.versions/many/large/{version + 1}").read_text() == str(
            version
        ) * 400_000


def without_writers(metadata):
    if not isinstance(metadata, dict):
        return metadata
    return {name: without_writers(value) for name, value in metadata.items() if not name.endswith("_by")}


def refused(here: Mount, *arguments: str, stdin: bytes = b"hvs.wrong") -> str:
    done = subprocess.run(
        ["aspen", "secrets", "import", *arguments],
        env=here.environment,
        input=stdin,
        capture_output=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert done.returncode == 1
    assert b"Traceback" not in done.stderr
    return done.stderr.decode()


def test_what_cannot_be_asked_is_named_and_the_token_is_not_shown(there: Api, here: Mount) -> None:
    token = "--token-file=-"
    denied, unreached = refused(here, there.url, token), refused(here, "http://127.0.0.1:1", token)
    assert "permission denied" in denied
    assert "must have the form https://" in refused(here, "vault.example.com", token)
    assert "not a valid token" in refused(here, there.url, token, stdin=b"two words")
    assert "refused" in unreached
    assert "nothing" in refused(here, there.url, token, "nothing", stdin=there.token.encode())
    assert "hvs.wrong" not in denied + unreached


class OldVault(BaseHTTPRequestHandler):
    """What a Vault with a mount of KV version 1 answers."""

    answers: ClassVar[dict[str, Any]] = {
        "/v1/sys/internal/ui/mounts/old": {"path": "old/", "type": "kv", "options": None},
        "/v1/old/?list=true": {"keys": ["a", "a/"]},
        "/v1/old/a/?list=true": {"keys": ["b"]},
        "/v1/old/a": {"value": "1"},
        "/v1/old/a/b": {"x": 5, "y": None},
    }

    def do_GET(self) -> None:
        known = self.answers.get(self.path)
        body = json.dumps({"data": known} if known else {"errors": []}).encode()
        self.send_response(200 if known else 404)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: Any) -> None:
        pass


def test_a_mount_of_version_1_stays_one_for_commands_and_files(here: Mount, tmp_path: Path) -> None:
    make(tmp_path / "a", "localhost")
    secured = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    secured.load_cert_chain(tmp_path / "a.crt", tmp_path / "a.key")
    with ThreadingHTTPServer(("127.0.0.1", 0), OldVault) as server:
        server.socket = secured.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever).start()
        try:
            url = f"https://localhost:{server.server_port}"
            assert "certificate" in refused(here, url, "old", "--token-file=-")
            command = ("secrets", "import", url, "old", "--token-file=-", f"--ca={tmp_path}/a.crt")
            for told in (b"2 imported", b"2 unchanged"):
                assert b"secrets: " + told in here.aspen(*command, stdin=b"x")
            here.aspen("secrets", "put", "old/a", "value=2")
            assert b"old/a: its value differs from the source's" in here.aspen(
                *command, stdin=b"x", check=False
            )
            here.aspen(*command, "--overwrite", stdin=b"x")
        finally:
            server.shutdown()
    assert ask(here, "get", "old/a") == {"data": {"value": "1"}, "metadata": None}
    assert ask(here, "read", "old/a/b") == {"x": 5, "y": None}
    assert (here.mountpoint / "secrets/old/a/b.d/x").read_text() == "5"
    aspen = Aspen(here.state)
    for line in (
        "get old/a --version 1",
        "put old/a a=b --cas 1",
        "history old/a",
        "rm old/a -v 1",
        "undelete old/a",
    ):
        assert "keeps no versions" in aspen(f"secrets {line}", REFUSED)
    assert aspen("secrets ls old") == "a\na/\n"
    aspen("secrets allow 65534 old/a/")
    assert aspen("secrets policy show user-65534").startswith(
        'path "old/a/*" { capabilities = ["read", "list"], additive = true }\n'
    )
    aspen("secrets rm old/a")
    assert "no such secret" in aspen("secrets rm old/a", REFUSED)
    assert '"delete"' in aspen("audit tail --path old/a")


@pytest.mark.parametrize(
    ("path", "status", "body", "text"),
    [
        ("old/a", 307, {}, "redirects to another address"),
        ("old/a", 200, None, "is not Vault"),
        ("old/a", 404, {}, "old/a: the source refused: old/a was not found"),
        ("old/a", 403, {"errors": ["denied"]}, "secrets: 1 imported, 1 failed\nnothing was written"),
        ("old/a/?list=true", 403, {"errors": ["denied"]}, "old/a/: cannot be listed: denied"),
        ("sys/internal/ui/mounts/old", 200, {"data": {"path": "o/"}}, "old is not a mount in the source"),
    ],
)
def test_a_wrong_answer_is_named(there: Api, path: str, status: int, body: Any, text: str) -> None:
    class Faulty(OldVault):
        def do_GET(self) -> None:
            if self.path != f"/v1/{path}":
                super().do_GET()
                return
            self.send_response(status)
            self.end_headers()
            self.wfile.write(b"<html>" if body is None else json.dumps(body).encode())

    there.mount.extend()
    with ThreadingHTTPServer(("127.0.0.1", 0), Faulty) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            line = f"secrets import http://127.0.0.1:{server.server_port} old --token-file - --dry-run"
            assert text in Aspen(there.mount.state)(line, REFUSED, "x")
        finally:
            server.shutdown()


def test_the_token_is_found_where_vault_keeps_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("VAULT_TOKEN", raising=False)
    with CliRunner().isolation("typed\n"):
        assert read_token(None) == "typed"
    (tmp_path / ".vault-token").write_text("saved\n")
    assert read_token(None) == "saved"
    monkeypatch.setenv("VAULT_TOKEN", "exported")
    assert read_token(None) == "exported"
