"""Whose address counts behind a reverse proxy, and the mount option that names one."""

import pytest

from aspenfs import errors
from aspenfs.daemon.options.mount_options import MountOptions, parse_mount
from aspenfs.web.connection import HttpPeer
from aspenfs.web.proxies import TrustedProxies


def caller(remote, *lines):
    headers = [(b"x-forwarded-for", line.encode()) for line in lines]
    return TrustedProxies(["10.0.0.0/30"]).caller(HttpPeer(remote, certificates=(b"own",)), headers)


@pytest.mark.parametrize(
    ("remote", "lines", "expected"),
    [
        ("10.0.0.1", [], "10.0.0.1"),
        ("10.0.0.9", ["192.0.2.1"], "10.0.0.9"),
        ("", ["192.0.2.1"], ""),
        ("10.0.0.1", ["nonsense, 10.0.0.2, 192.0.2.1"], "192.0.2.1"),
        ("10.0.0.1", ["192.0.2.9", "192.0.2.1:4711 ,10.0.0.2"], "192.0.2.1"),
        ("::ffff:10.0.0.1", ["[2001:db8::1]:4711"], "2001:db8::1"),
    ],
)
def test_the_caller_is_the_last_address_that_is_no_trusted_proxy(remote, lines, expected):
    assert caller(remote, *lines) == HttpPeer(expected, certificates=(b"own",) * (expected == remote))


@pytest.mark.parametrize("line", ["", "unknown", "192.0.2.1,"])
def test_a_malformed_entry_does_not_become_the_address_of_the_proxy(line):
    with pytest.raises(ValueError, match="address"):
        caller("10.0.0.1", line)


def test_the_option_is_repeated_remembered_replaced_and_cleared():
    def parse(options, last=()):
        return parse_mount("c", "/mnt", [options], environ={}, uid=0, last_words=last)

    first = parse("http=127.0.0.1:8200,trusted_proxy=::1,trusted_proxy=10.0.0.0/30")
    assert MountOptions.from_json(first.to_json()) == first
    assert parse("", first.words).trusted_proxy == ("::1/128", "10.0.0.0/30")
    assert parse("trusted_proxy=10.0.0.7", first.words).trusted_proxy == ("10.0.0.7/32",)
    for clearing in ("http=", "trusted_proxy=", "trusted_proxy=::2,trusted_proxy="):
        assert "trusted_proxy" not in parse(clearing, first.words).to_json()
    for wrong in ("proxy.example", "10.0.0.1/8", "0.0.0.0/0", "::1,http="):
        with pytest.raises(errors.InvalidArgument, match="option trusted_proxy"):
            parse(f"trusted_proxy={wrong}", first.words)
