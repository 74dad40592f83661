"""Requests that are answered early, or that programs leave out, give the results of the long way.

Whether the tap answers depends on timing, and the result must not. So each test repeats.
"""

import os

import pytest

from aspenfs.client import Client
from tests.support.mount.calls import error

ROUNDS = 10


@pytest.fixture
def client(mount):
    with Client(mount.state) as client:
        yield client


@pytest.mark.parametrize("old", [b"one", b"one" * 2000], ids=["quick open", "not in the ledger"])
def test_a_reader_that_was_served_at_once_sees_the_next_value_and_edit(mount, client, old):
    for number in range(ROUNDS):
        client.put(name := f"short-{len(old)}-{number}", old)
        expected = (path := mount.mountpoint / "kv" / name).stat()
        path.read_bytes()  # after which the kernel needs a GETATTR
        descriptor = os.open(path, os.O_RDONLY)
        try:
            seen, value, end = os.fstat(descriptor), os.read(descriptor, 9999), os.read(descriptor, 99)
            assert (seen.__reduce__(), value, end) == (expected.__reduce__(), old, b"")
            if number % 2:
                client.put(name, b"three")
                assert os.pread(descriptor, 99, 0) == b"three"
            else:
                with path.open("r+b") as file:
                    file.write(old.upper() + b" more")
                assert os.read(descriptor, 99) == b" more"
        finally:
            os.close(descriptor)


def test_a_short_read_and_a_read_at_an_offset_get_their_part(mount, client):
    client.put("short-parts", b"value")
    for size, offset in [(2, 0), (99, 1), (99, 5)] * ROUNDS:
        descriptor = os.open(mount.mountpoint / "kv/short-parts", os.O_RDONLY)
        try:
            assert os.pread(descriptor, size, offset) == b"value"[offset:][:size]
        finally:
            os.close(descriptor)


def test_ls_learns_that_keys_have_no_labels_and_no_acls(mount):
    assert error(os.getxattr, mount.mountpoint / "kv", "system.posix_acl_access") == "ENODATA"
    assert error(os.getxattr, mount.mountpoint / "kv", "security.selinux") == "EOPNOTSUPP"
    assert error(os.getxattr, mount.mountpoint / "files", "security.selinux") == "ENODATA"
