"""What `aspen setup` and `aspen ticket create` check before they change anything."""

import io
import socket

import pytest
from click.testing import CliRunner

from aspenfs.cli.aspen import aspen
from aspenfs.cli.cluster.ticket import warn_of_loopback_names
from aspenfs.host import systemd


@pytest.mark.parametrize(
    ("words", "cause"),
    [
        ("--keys kept", "is never overwritten"),
        ("--keys mnt/keys", "stored with the data"),
        ("--keys none/keys", "not a writable directory"),
        ("--shares 2 --threshold 3", "threshold"),
        ("--https-name a.example.org:443", "without a port"),
        ("--https-name *.example.org", "wildcard"),
    ],
)
def test_a_mistake_leaves_nothing_behind(tmp_path, monkeypatch, words, cause):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "kept").write_text("shares")
    line = f"setup demo mnt --no-unit --state-dir /proc/self/cwd/state {words}"
    done = CliRunner().invoke(aspen, line)
    assert (done.exit_code, cause in done.output) == (1, True), done.output
    assert [one.read_text() for one in tmp_path.iterdir()] == ["shares"]


def test_a_wrong_answer_is_asked_again(tmp_path, monkeypatch):
    class Terminal(io.BytesIO):
        def isatty(self):
            return True

    monkeypatch.chdir(tmp_path)
    answers = b"my demo\ndemo\nmnt\nhttps://a.example.org\na.example.org\ny\nnone/keys\n"
    done = CliRunner().invoke(aspen, "setup --no-unit --state-dir /proc/self/cwd/state", Terminal(answers))
    assert [done.output.count(one) for one in ("Name of the", "DNS names", "File for the")] == [2, 2, 2]
    assert not any(tmp_path.iterdir())


def test_a_ticket_that_opens_the_secrets_cannot_last_long(tmp_path):
    done = CliRunner().invoke(aspen, f"--state-dir {tmp_path} ticket create --setup --ttl 61m")
    assert "at most 1h" in done.output


def test_the_instance_is_escaped_as_by_systemd():
    assert systemd.instance("/.a/b-c d/é_1.x") == r"\x2ea-b\x2dc\x20d-\xc3\xa9_1.x"


@pytest.mark.parametrize(
    ("listen", "advertise", "resolved", "warning"),
    [
        ("box", "box", "127.0.1.1", "no other host can join"),
        ("*", "box.lan", "127.0.1.1", "only if it resolves"),
        ("*", "box 192.0.2.1", "127.0.1.1", ""),
        ("box", "box", "192.0.2.1", ""),
    ],
)
def test_a_name_that_resolves_to_loopback_is_reported(
    monkeypatch, capsys, listen, advertise, resolved, warning
):
    monkeypatch.setattr(socket, "gethostname", lambda: "box")
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_: [(0, 0, 0, "", (resolved, 0))])
    warn_of_loopback_names(listen, advertise.split())
    printed = capsys.readouterr().err
    assert warning in printed if warning else not printed
