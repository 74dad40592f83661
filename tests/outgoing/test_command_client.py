"""The HTTP client of commands: trust, proxies, broken answers and connections that are kept."""

import socket
import ssl
import threading
from contextlib import contextmanager
from pathlib import Path

import pytest

import aspenfs
from aspenfs import errors
from aspenfs.outgoing.command_client import HttpClient, RequestLimits
from aspenfs.outgoing.tls import client_context
from tests.support.secrets.issuer import Issuer
from tests.support.web.certificates import private_ca
from tests.support.web.proxy import proxying

ONCE = RequestLimits(attempts_max=1)
WHOLE = b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nwhole"


@contextmanager
def answering(*connections):
    """Sends each list of answers on one connection, and then closes it and releases the semaphore."""

    def serve():
        for answers in connections:
            with listener.accept()[0] as client:
                for answer in answers:
                    client.recv(65536)
                    client.sendall(answer)
            closed.release()

    closed = threading.Semaphore(0)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=serve, daemon=True).start()
        yield f"http://127.0.0.1:{listener.getsockname()[1]}", closed


def test_a_connection_is_used_again_until_the_server_closes_it():
    with answering([WHOLE, WHOLE], [WHOLE]) as (origin, closed):
        client = HttpClient(origin, ONCE)
        assert [client.request("GET", "/", {}).body for _ in range(2)] == [b"whole"] * 2
        assert closed.acquire(timeout=30)
        assert client.request("GET", "/", {}).body == b"whole"


@pytest.mark.parametrize(
    "cut", [WHOLE[:-1], b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nw\r\n"]
)
def test_an_answer_that_is_cut_off_is_an_error_or_is_requested_again(cut):
    with answering([cut], [cut], [WHOLE]) as (origin, _):
        with pytest.raises(errors.Unavailable):
            HttpClient(origin, ONCE).request("GET", "/", {})
        assert HttpClient(origin, RequestLimits(backoff_s=0)).request("GET", "/", {}).body == b"whole"


def test_an_ordinary_private_ca_is_trusted_under_the_defaults_of_python_3_13(tmp_path, monkeypatch):
    def strict(make=ssl.create_default_context, **options):
        context = make(**options)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(ssl, "create_default_context", strict)
    ca = private_ca(tmp_path)
    with Issuer(certificate=tmp_path / "host") as server:
        origin = server.url.replace("localhost", "127.0.0.1")
        assert HttpClient(origin, ONCE, client_context(ca)).request("GET", "/keys", {}).status == 200
        for wrong in (HttpClient(origin, ONCE), HttpClient(server.url, ONCE, client_context(ca))):
            with pytest.raises(errors.Unavailable, match="CERTIFICATE_VERIFY_FAILED"):
                wrong.request("GET", "/keys", {})


def test_no_other_module_takes_the_defaults_of_python_for_tls():
    """The line that installs `aspen` runs before there is a `tls.py`, so it must repeat that module."""
    sources = Path(aspenfs.__file__).parent.rglob("*.py")
    users = [source for source in sources if b"create_default_context" in source.read_bytes()]
    assert sorted(source.name for source in users) == ["login_address.py", "tls.py"]
    assert all(b"~ssl.VERIFY_X509_STRICT" in source.read_bytes() for source in users)


def test_only_our_variable_names_a_proxy_and_loopback_is_reached_directly(tmp_path, monkeypatch):
    tls = client_context(private_ca(tmp_path))
    with Issuer(certificate=tmp_path / "host") as server, proxying() as proxy:
        far, near = (server.url.replace("localhost", host) for host in ("far.invalid", "127.0.0.1"))
        place = f"127.0.0.1:{proxy.server_port}"
        monkeypatch.setenv("https_proxy", f"http://{place}")
        assert not HttpClient(far, ONCE, tls).proxy_url
        monkeypatch.setenv("ASPEN_PROXY", f"http://ann:p%40ss@{place}")
        for origin in (far, near, "http://far.invalid"):
            assert HttpClient(origin, ONCE, tls).request("POST", "/keys", {}).status == 200
        assert proxy.paths == [far.removeprefix("https://"), "http://far.invalid/keys"]
        for scheme, cause in (("http", f"407.*through the proxy {place}"), ("socks5", "must be http://")):
            monkeypatch.setenv("ASPEN_PROXY", f"{scheme}://ann:mistyped@{place}")
            with pytest.raises(errors.AspenError, match=cause) as raised:
                HttpClient(far, ONCE, tls).request("GET", "/keys", {})
            assert "mistyped" not in str(raised.value)
