"""Client mounts that log in, and `aspen login` on a host without a daemon. All share one member."""

import fcntl
import json
import os
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest
import trio

from aspenfs import errors
from aspenfs.features.client_mounts.core import credentials, key_proof
from aspenfs.features.client_mounts.core.protocol import LoginRequest
from aspenfs.features.client_mounts.service.client import dial
from tests.support.mount.clients import ClientHost, make_export, open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.mounting import BIN, alive
from tests.support.mount.networks import free_port
from tests.support.mount.smart_http import Server
from tests.support.secrets.issuer import GITHUB, Issuer
from tests.support.secrets.people import rule
from tests.support.waiting import DEADLINE_S, wait_for
from tools.harness.fixtures import Loopback

pytestmark = pytest.mark.mount

PERSON = """
path "secret/*" { capabilities = ["create", "read", "update", "delete", "list"] }
path "secret/data/closed" { capabilities = ["deny"] }
path "forge/*" { capabilities = ["read"] }
"""


@pytest.fixture(scope="module")
def shared() -> Iterator[Server]:
    with Cluster(1, network=Loopback(1)) as cluster:
        server = Server(cluster[1])
        cluster[1].options = server.options
        open_secrets(cluster.start())
        cluster[1].sh("mkdir files/work")
        make_export(cluster[1], "work", "files/work", "secrets/secret/work")
        server.write("sys/auth/approle", type="approle")
        server.write("sys/policies/acl/person", policy=PERSON)
        yield server


@pytest.fixture
def server(shared):
    shared.mount.extend()
    return shared


@pytest.fixture
def host(server) -> Iterator[ClientHost]:
    with closing(ClientHost(1, server.mount.network)) as host:
        host.extra |= {"HOME": str(host.base), "XDG_CONFIG_HOME": str(host.base / ".config")}
        yield host


@pytest.fixture(scope="module")
def issuer(shared) -> Iterator[Issuer]:
    with Issuer() as issuer:
        shared.write("sys/auth/jwt", type="jwt")
        shared.write("auth/jwt/config", jwt_supported_algs=["ES256"], **issuer.browser_config())
        yield issuer


def problems(host) -> str:
    return str(host.call("status")["problems"])


def trust(server) -> tuple[str, str]:
    return "--ca-cert", server.certificate


def approle(server, name: str, **settings) -> str:
    """Makes a role whose role ID is its name, and returns a secret ID."""
    server.write(f"auth/approle/role/{name}", role_id=name, **settings)
    return server.write(f"auth/approle/role/{name}/secret-id")["data"]["secret_id"]


def tokens(server, path: str) -> list[str]:
    """Returns the accessors of the valid tokens from logins at `path`."""
    found = []
    for one in server.call("secrets.request", operation="list", path="auth/token/accessors")["data"]["keys"]:
        with suppress(errors.InvalidArgument):
            if (
                server.write("auth/token/lookup-accessor", accessor=one)["data"]["path"]
                == f"auth/{path}/login"
            ):
                found.append(one)
    return found


def line(server, export: str = "work") -> list[str]:
    return ["--line", server.call("export.line", name=export)["line"]]


def test_a_client_spends_one_use_of_its_token_for_each_value(server, host):
    server.write("secret/data/work/counted", data={"value": "v"})
    proof = approle(server, "counted", token_policies=["export-work"], token_num_uses=100)
    before = tokens(server, "approle")
    host.attach(proof, *line(server), "--method", "approle", "--role", "counted")
    (accessor,) = {*tokens(server, "approle")} - {*before}
    host.sh("cd secrets/secret/work && ls -l && cat counted counted")
    assert server.write("auth/token/lookup-accessor", accessor=accessor)["data"]["num_uses"] == 100 - 1 - 2
    host.stop()
    assert wait_for(lambda: accessor not in tokens(server, "approle"), DEADLINE_S)


def test_calls_wait_for_the_next_login_after_the_last_use_of_a_token(server, host):
    proof = approle(server, "brief", token_policies=["export-work"], token_num_uses=3)
    host.attach(proof, *line(server), "--method", "approle", "--role", "brief")
    script = "cd secrets/secret/work; for n in 1 2 3; do echo $n >> few; done; mv few uses; cat uses uses"
    assert host.sh(script) == "1\n2\n3\n" * 2
    host.stop()
    server.write("sys/leases/revoke-prefix/auth/approle/login")  # a spent token is listed for another minute
    assert not tokens(server, "approle")


def test_an_unmount_between_two_logins_leaves_no_session_and_no_token(server, host):
    def sessions() -> list[dict]:
        return server.call("client.list")["sessions"]

    proof = approle(server, "leaving", token_policies=["export-work"])
    host.attach(proof, *line(server), "--method", "approle", "--role", "leaving")
    server.write("secret/data/work/held", data={"value": "v"})
    with open(host.mountpoint / "secrets/secret/work/held") as file:  # a session without files ends at once
        holder = subprocess.Popen(["sleep", "600"], stdin=file)
    server.mount.new_log()
    os.kill(host.pid, signal.SIGSTOP)
    try:
        server.write("sys/leases/revoke-prefix/auth/approle/login")
        assert wait_for(lambda: "disconnected" in server.mount.new_log(), DEADLINE_S)
        assert sessions()
        subprocess.run(["umount", "-cil", str(host.mountpoint)], check=True, timeout=DEADLINE_S)
    finally:
        holder.kill()
        os.kill(host.pid, signal.SIGCONT)
        holder.wait(DEADLINE_S)
    assert wait_for(lambda: not alive(host.pid), DEADLINE_S)
    assert wait_for(lambda: not sessions(), 5)
    assert not tokens(server, "approle")


def test_a_client_logs_in_again_and_keeps_its_files_and_locks(server, host):
    member, proof = server.mount, host.base / "proof"
    settings = {"token_policies": ["export-work"], "token_no_default_policy": True}
    # The client has the last third of this time for its next login.
    proof.write_text(approle(server, "job", token_explicit_max_ttl=15, **settings) + "\n")
    host.attach("", *line(server), "--method", "approle", "--role", "job", "--proof-file", str(proof))
    assert proof.read_text().strip() not in Path(host.credentials_file).read_text()

    def is_locked() -> bool:
        return member.sh("flock -n files/work/f true || echo locked") == "locked\n"

    with open(host.mountpoint / "files/work/f", "wb", buffering=0) as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        (session,) = server.call("client.list")["sessions"]
        assert (session["login"], "job" in session["client"]) == ("approle", True)
        with open(host.mountpoint / "secrets/secret/work/s", "wb", buffering=0) as secret:
            (first,) = tokens(server, "approle")
            proof.write_text(approle(server, "job", token_explicit_max_ttl=0))
            assert wait_for(lambda: first not in tokens(server, "approle"), DEADLINE_S)
            secret.write(b"after the first token")
        assert member.sh("cat secrets/secret/work/s") == "after the first token"
        assert host.call("status")["figures"]["connections_total"] == 1

        good = proof.read_text()
        proof.write_text("wrong")
        (second,) = tokens(server, "approle")
        server.write("auth/token/revoke-accessor", accessor=second)
        assert wait_for(lambda: "the login at auth/approle failed" in problems(host), DEADLINE_S)
        assert "Permission denied" in host.sh("cat secrets/secret/work/s 2>&1", check=False)
        proof.write_text(good)
        host.wait_connected()
        file.write(b"still open")
        os.fsync(file.fileno())
        assert is_locked()
    assert [one["id"] for one in server.call("client.list")["sessions"]] == [session["id"]]

    third = tokens(server, "approle")
    host.restart()
    host.wait_connected()
    assert tokens(server, "approle") == third != []
    host.stop()
    assert wait_for(lambda: not tokens(server, "approle"), DEADLINE_S)


def test_a_login_without_the_right_to_the_export_leaves_no_token_and_no_file(server, host):
    attach = "attach", str(host.mountpoint), "--file", host.credentials_file, "-o", f"state_dir={host.state}"
    secret_id = approle(server, "other", token_policies=["person"]).encode()
    said = host.refused(*attach, *line(server), "--method", "approle", "--role", "other", stdin=secret_id)
    assert "needs the policy export-work" in said
    assert not tokens(server, "approle")
    assert not os.path.exists(host.credentials_file)


def test_a_job_does_not_get_the_mount_of_the_job_before_it(server, host):
    attach = "attach", str(host.mountpoint), "--file", host.credentials_file, "-o", f"state_dir={host.state}"
    proof = host.base / "proof"
    proof.write_text(approle(server, "jobs", token_policies=["export-work"]))
    host.extra["PROOF"] = proof.read_text()
    login = *line(server), "--method", "approle", "--role", "jobs"
    by_file, by_variable = (*login, "--proof-file", str(proof)), (*login, "--proof-env", "PROOF")
    unmount = f"`umount {host.mountpoint}`"

    host.attach("", *by_file)
    saved = Path(host.credentials_file).read_bytes()
    assert unmount in host.refused(*attach, *by_file)
    assert unmount in host.refused(*attach, *login, "--if-missing", stdin=b"another secret ID")
    assert json.loads(host.aspen(*attach, *by_file, "--if-missing", "--json")) == {"changed": False}
    assert Path(host.credentials_file).read_bytes() == saved
    host.stop()
    host.attach("", *by_variable)
    assert unmount in host.refused(*attach, *by_variable, "--if-missing")
    host.stop()


def test_a_running_mount_does_not_take_another_jobs_login_from_its_file(server, host):
    def roles() -> list[str]:
        return [session["client"] for session in server.call("client.list")["sessions"]]

    proof = approle(server, "first", token_policies=["export-work"])
    other_proof = approle(server, "second", token_policies=["export-work"])
    host.attach(proof, *line(server), "--method", "approle", "--role", "first")
    file = Path(host.credentials_file)
    file.write_text(file.read_text().replace(proof, other_proof).replace('"first"', '"second"'))
    server.write("sys/leases/revoke-prefix/auth/approle/login")
    assert wait_for(lambda: host.figure("connections_total") == 2, DEADLINE_S)
    assert not any("second" in role for role in roles())
    host.stop()


@pytest.mark.parametrize("path", ["*", "exports/work"])
def test_a_policy_admits_read_only_unless_it_has_update(server, host, path):
    def allow(*capabilities: str) -> None:
        server.write("sys/policies/acl/inventory", policy=rule(path, *capabilities))

    def write() -> str:
        return host.sh("touch files/work/counted 2>&1", check=False)

    allow("read", "list")
    proof = approle(server, "inventory", token_policies=["inventory"])
    host.attach(proof, *line(server), "--method", "approle", "--role", "inventory")
    assert "Read-only" in write()
    allow("read", "update")
    assert wait_for(lambda: write() == "", DEADLINE_S)
    allow("read")
    assert wait_for(lambda: "Read-only" in write(), DEADLINE_S)
    answer = server.call("access.check", name="approle:inventory", action="write", path="exports/work")
    assert not answer["allowed"]
    host.stop()


def test_a_person_logs_in_for_secrets_and_for_git(server, host):
    address, saved = f"localhost:{server.port}", host.base / ".config/aspenfs/logins.json"
    secret_id = approle(server, "person", token_policies=["person"], token_ttl=3600).encode()
    login = "login", address, "--method", "approle", "--role", "person"
    assert "--ca-cert" in host.refused(*login, stdin=secret_id)
    host.extra["PATH"] = f"{BIN}:{os.environ['PATH']}"
    assert b"policies: default, person" in host.aspen(
        *login, "--ca-cert", server.certificate, "--git", stdin=secret_id
    )
    assert saved.stat().st_mode & 0o777 == 0o600

    content = json.loads(saved.read_text())
    entry = content["logins"][f"https://{address}"]
    entry["renews_at_s"] = time.time()
    saved.write_text(json.dumps(content))
    assert host.aspen("secrets", "put", "secret/a/b", "value=1") == b"version 1\n"
    assert "last_renewal" in server.write("auth/token/lookup", token=entry["token"])["data"]
    assert host.aspen("secrets", "get", "secret/a/b", "--field", "value") == b"1\n"
    assert host.aspen("secrets", "ls", "secret/a") == b"b\n"
    assert "no such secret" in host.refused("secrets", "get", "secret/a/absent")
    assert "aspen login" not in host.refused("secrets", "get", "secret/closed")
    assert "no daemon answers" in host.refused("secrets", "unseal")

    assert "read and sudo on sys/access" in host.refused("access", "who", "secret/a/b")
    auditing = (
        f'path "sys/{one}" {{ capabilities = ["read", "sudo"] }}\n' for one in ("access", "audit-records")
    )
    own = server.call("secrets.request", operation="read", path="sys/policy/person")["data"]["rules"]
    server.write("sys/policy/person", policy="\n".join([own, *auditing]))
    assert b"may read" in host.aspen("access", "check", "approle:person", "read", "secret/a/b")
    assert b"approle:person" in host.aspen("audit", "search", "secret/a/b")
    assert "unknown name" in host.refused("audit", "search", "typo")
    assert "audit search" in host.refused("audit", "tail")

    clone = "env", "-u", "GIT_SSL_CAINFO", "git", "ls-remote", server.url(server.create(readers=["*"]))
    host.run(*clone)
    for other in (f"https\nhost=localhost:{server.port + 1}", f"http\nhost={address}"):
        assert not host.aspen("git-credential", "get", stdin=f"protocol={other}\n".encode())

    host.aspen("logout")
    assert not tokens(server, "approle")
    assert entry["token"] not in saved.read_text()
    assert b"run `aspen login" in host.run(*clone, check=False).stderr
    saved.write_text(json.dumps(content))
    assert "run `aspen login" in host.refused("secrets", "get", "secret/a/b")


def test_a_job_with_only_a_jwt_reads_its_one_secret_until_it_is_disabled(server, host, issuer):
    accessor = server.call("secrets.request", operation="read", path="sys/auth")["data"]["jwt/"]["accessor"]
    own = f"secret/data/work/{{{{identity.entity.aliases.{accessor}.name}}}}"
    rules = "".join(f'path "{path}" {{ capabilities = ["read"] }}\n' for path in ("exports/work", own))
    server.write("sys/policies/acl/job", policy=rules)
    role = {"user_claim": "workflow", "bound_audiences": [GITHUB["aud"]], "token_policies": ["job"]}
    server.write("auth/jwt/role/ci", role_type="jwt", **role)
    for name in ("deploy", "other"):
        server.write(f"secret/data/work/{name}", data={"value": f"of {name}"})
    host.extra["ID_TOKEN"] = issuer.token(GITHUB)

    host.attach("", *line(server), "--method", "jwt", "--role", "ci", "--proof-command", "printenv ID_TOKEN")
    assert host.sh("cat secrets/secret/work/deploy") == "of deploy"
    assert not host.sh("cat secrets/secret/work/other", check=False)

    (token,) = tokens(server, "jwt")
    entity = server.write("auth/token/lookup-accessor", accessor=token)["data"]["entity_id"]
    server.write(f"identity/entity/id/{entity}", name="deploy")
    host.restart()
    host.wait_connected()
    assert [one["client"] for one in server.call("client.list")["sessions"] if one["connected"]] == ["deploy"]
    server.write(f"identity/entity/id/{entity}", disabled=True)
    assert wait_for(lambda: "the login at auth/jwt as ci failed" in problems(host), DEADLINE_S)
    assert not host.sh("cat secrets/secret/work/deploy", check=False)


def test_a_certificate_needs_its_key_in_each_connection_and_ends_with_its_revocation(server, host):
    root = server.write("pki/root/generate/internal", common_name="ca", key_type="ec", ttl="2h")["data"]
    server.write("pki/roles/hosts", allow_any_name=True, key_type="ec")
    issued = server.write("pki/issue/hosts", common_name="web-1", ttl="1h")["data"]
    server.write("sys/auth/cert", type="cert")
    server.write("auth/cert/certs/hosts", certificate=root["certificate"], token_policies=["export-work"])
    (pem := host.base / "host.pem").write_text(f"{issued['certificate']}\n{issued['private_key']}\n")

    async def replay() -> None:
        public = credentials.decode(line(server)[1].encode())
        authorities = await dial.fetch_authorities(public.addresses[0], public.fingerprints)
        signed = key_proof.sign(pem.read_bytes(), pem.read_bytes(), b"of another connection")
        request = LoginRequest(bytes(16), "work", "cert", "cert", "", "", *signed)
        await dial.log_in(public.addresses[0], authorities, request, ())

    with pytest.raises(errors.InvalidArgument, match="certificate"):
        trio.run(replay)
    login = "--method", "cert", "--client-cert", str(pem)
    assert b"export-work" in host.aspen("login", f"localhost:{server.port}", *trust(server), *login)
    host.attach("", *line(server), *login)
    host.sh("touch files/work/by-certificate")
    server.write("pki/revoke", serial_number=issued["serial_number"])
    assert wait_for(lambda: "the login at auth/cert failed" in problems(host), DEADLINE_S)


def test_a_person_logs_in_by_password_and_in_a_browser(server, host, issuer):
    login = "login", f"localhost:{server.port}", *trust(server)
    server.write("sys/auth/userpass", type="userpass")
    server.write("auth/userpass/users/ann", password=" two words ")
    assert "ann" in json.loads(host.aspen(*login, "--user", "ann", "--json", stdin=b" two words \n"))["name"]
    for words in (
        "link ann userpass:annn",
        "unlink userpass:annn",
        "link ann userpass:Ann",
        "inherit ann",
        "disable ann",
    ):
        server.mount.aspen("identity", *words.split())
    assert "is disabled" in host.refused(*login, "--user", "Ann", stdin=b" two words \n")

    port = str(free_port())
    back = [f"http://localhost:{port}/oidc/callback"]
    server.write("auth/jwt/role/people", user_claim="email", allowed_redirect_uris=back)
    # The first request plays another web page, whose callback must not count.
    (browser := host.base / "browser").write_text(
        f'#!/bin/sh\ncurl -sf "{back[0]}?state=x&code=y" >&2 || curl -sL "$1" >&2\n'
    )
    browser.chmod(0o700)
    host.extra["BROWSER"] = str(browser)
    oidc = "--method", "oidc", "--path", "jwt", "--role", "people", "--callback-port", port
    assert b"ann@example.net" in host.aspen(*login, *oidc)
