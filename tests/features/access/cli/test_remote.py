"""Which requests of a login go on to another member."""

import json
import ssl
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from aspenfs.console.output import Failure
from aspenfs.features.access.cli import remote, requests, saved_logins
from aspenfs.features.access.cli.login import logout
from tests.support.web.self_signed import make


@pytest.fixture
def member(request):
    def start(cluster_id, tls=None):
        """Returns a server's URL, and the methods that came with a token. Without an id it hangs up."""
        seen = []

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self):
                self.rfile.read(int(self.headers.get("Content-Length", 0)))
                seen.extend([self.command] * ("X-Vault-Token" in self.headers))
                if self.path.startswith("/api/"):  # as release 0.5.0 answers a route that it lacks
                    self.send_error(403)
                elif cluster_id:
                    self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Type: application/json\r\n\r\n")
                    self.wfile.write(json.dumps({"cluster_id": cluster_id}).encode())

            do_POST = do_GET

        server = HTTPServer(("127.0.0.1", 0), Handler)
        if tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        request.addfinalizer(server.server_close)
        request.addfinalizer(server.shutdown)
        return f"{'https' if tls else 'http'}://127.0.0.1:{server.server_port}", seen

    return start


def test_a_lost_change_is_not_repeated_and_another_cluster_gets_no_token(member, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    urls, seen = zip(member(""), member("other"), member("ours"), strict=True)
    login = saved_logins.SavedLogin(
        urls[0], token="t", cluster_id="ours", members={one: [one] for one in urls}
    )
    with saved_logins.editing() as saved:
        saved.logins[login.address] = login
    with pytest.raises(Failure) as lost:
        remote.send(login, 60, "update", "secret/data/a")
    assert ("may or may not" in lost.value.advice, lost.value.exit_code) == (True, 4)
    remote._detours.clear()  # another command
    for _ in range(2):  # only the first waits for the failed member
        remote.send(login, 60, "read", "secret/data/a")
    remote._detours.clear()
    remote.send(saved_logins.load().at(login.address), 60, "update", "secret/data/a")
    assert seen == (["POST", "GET"], [], ["GET", "GET", "POST"])


def test_a_member_that_lacks_a_command_is_suspected_of_an_older_release(monkeypatch):
    monkeypatch.setattr(remote, "send", Mock(side_effect=Failure("no such method", reason="no_route")))
    login = saved_logins.SavedLogin("https://member.example", token="t")
    with pytest.raises(Failure) as refused:
        requests.post(Mock(timeout_s=60), login, 60, "identity.resolve", {})
    assert "older release" in refused.value.advice


@pytest.mark.parametrize(
    ("error", "is_kept"), [(None, False), (Failure("no member answers"), True), (KeyboardInterrupt(), True)]
)
def test_a_worker_that_finds_its_token_revoked_finds_the_logout_too(tmp_path, monkeypatch, error, is_kept):
    def revoke(*_):
        tokens_at_revocation.append(saved_logins.load().logins[login.address].token)
        if error:
            raise error

    tokens_at_revocation = []
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setattr(remote, "send", revoke)
    login = saved_logins.SavedLogin("http://127.0.0.1:8200", token="t")
    with saved_logins.editing() as saved:
        saved.logins[login.address] = login
    before = saved_logins.load().logins
    result = CliRunner().invoke(logout, [login.address], obj=Mock(timeout_s=1))
    assert tokens_at_revocation == [""]
    assert (bool(result.exit_code), saved_logins.load().logins == before) == (is_kept, is_kept)


def stranger(tmp_path):
    """Returns a server's context whose certificate is another one than pinned.crt."""
    for name in ("pinned", "stranger"):
        make(tmp_path / name, f"{name}.example")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "stranger.crt", tmp_path / "stranger.key")
    return tls


def test_going_around_an_untrusted_certificate_is_not_silent(member, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    urls = member("ours", stranger(tmp_path))[0], member("ours")[0]
    login = saved_logins.SavedLogin(
        urls[0], f"{tmp_path}/pinned.crt", cluster_id="ours", members={one: [one] for one in urls}
    )
    remote.send(login, 60, "read", "secret/data/a")
    said = capsys.readouterr().err
    assert ("--system-ca" in said, "stranger" in said) == (True, False)


def after_a_restore(address, lost, ca_cert=None):
    """Returns a login that had switched to a member which is lost now."""
    members = {"1": [address], "2": [lost]}
    return saved_logins.SavedLogin(
        address, ca_cert, token="t", cluster_id="ours", members=members, detour=lost
    )


def test_a_login_returns_to_its_own_address_when_another_cluster_is_there(member, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    address, seen = member("restored")
    login = after_a_restore(address, member("")[0])
    with saved_logins.editing() as saved:
        saved.logins[address] = login
    remote.send(login, 60, "read", "secret/data/a")
    assert (seen, saved_logins.load().at(address).detour) == (["GET"], address)


def test_the_own_address_gets_no_token_if_its_certificate_is_untrusted(member, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    address, seen = member("restored", stranger(tmp_path))
    login = after_a_restore(address, member("")[0], f"{tmp_path}/pinned.crt")
    with pytest.raises(Failure, match=f"{address}: the server's certificate is not trusted"):
        remote.send(login, 60, "read", "secret/data/a")
    assert not seen
