"""Versions, delete markers and Object Lock, on SeaweedFS."""

from unittest.mock import Mock

import pytest
import trio

from aspenfs import errors
from aspenfs.chunks.bucket import s3_requests
from aspenfs.chunks.bucket.port import LockRule
from tests.support.object_store.locked import locked_bucket
from tests.support.object_store.servers import SeaweedFS


@pytest.fixture(scope="module")
def store():
    with SeaweedFS() as server:
        yield server


def test_each_version_is_listed_and_read_behind_a_delete_marker(store, monkeypatch):
    monkeypatch.setattr(s3_requests, "BUCKET_PAGE_NAMES", 2)
    with locked_bucket(store, "p") as bucket:
        for name, data in (("a/1", b"first"), ("a/1", b""), ("a/2", b"second"), ("a/3", b"x"), ("b", b"y")):
            trio.run(bucket.put, name, data)
        trio.run(bucket.delete, "a/2")
        versions = trio.run(bucket.versions, "a/")
        assert [(v.name, v.is_latest) for v in versions if v.is_delete_marker] == [("a/2", True)]
        contents = [
            (version.name, trio.run(bucket.get_version, version.name, version.version_id, 10))
            for version in versions
            if not version.is_delete_marker
        ]
        assert sorted(contents) == [("a/1", b""), ("a/1", b"first"), ("a/2", b"second"), ("a/3", b"x")]
        assert trio.run(bucket.get_version, "a/1", "", 10) == b""
        with pytest.raises(errors.NotFound):
            trio.run(bucket.get_version, "a/2", "", 10)
        with pytest.raises(errors.TooLarge):
            trio.run(bucket.get_version, "a/3", "", 0)


def test_a_bucket_reports_whether_it_locks_new_objects(store):
    with locked_bucket(store, "p") as locked, store.bucket("p") as plain:
        assert trio.run(locked.lock_rule) == LockRule("COMPLIANCE", 45)
        assert trio.run(plain.lock_rule) is None
        trio.run(plain.put, "a", b"x")
        (version,) = trio.run(plain.versions, "")
        assert trio.run(plain.get_version, "a", version.version_id, 1) == b"x"


def test_versions_are_read_past_botocores_client_until_the_store_refuses_that(store, monkeypatch):
    with store.bucket("p=1/q") as bucket:
        trio.run(bucket.put, "a", b"x")
        calls = []
        events = bucket._client._client.meta.events
        events.register("before-call.s3.GetObject", lambda **_: calls.append("client"))
        assert [trio.run(bucket.get_version, "a", "", 1) for _ in range(3)] == [b"x"] * 3
        with pytest.raises(errors.NotFound):
            trio.run(bucket.get_version, "b", "", 1)
        assert (trio.run(bucket.get_version, "a", "", 1), len(calls)) == (b"x", 2)
        monkeypatch.setattr(s3_requests, "S3SigV4Auth", signer := Mock())
        assert [trio.run(bucket.get_version, "a", "", 1) for _ in range(2)] == [b"x"] * 2
        assert (signer.call_count, len(calls)) == (1, 4)
