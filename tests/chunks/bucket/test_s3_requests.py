"""The S3 client behind a faulty proxy, and where it finds its credentials."""

import logging
import os
import ssl
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing, suppress
from email.utils import formatdate
from pathlib import Path

import pytest
import trio
from botocore.httpsession import get_cert_path

from aspenfs import errors
from aspenfs.chunks.bucket import logins, ownership
from aspenfs.chunks.bucket.logins import Login
from aspenfs.chunks.bucket.port import BucketAddress
from aspenfs.chunks.bucket.s3_bucket import S3Bucket
from aspenfs.chunks.bucket.s3_requests import S3Requests
from aspenfs.chunks.bucket.session import locate
from aspenfs.chunks.bucket.transport import _Session
from aspenfs.host.state_directory.identity import NodeIdentity
from aspenfs.host.system import SystemEntropy
from tests.support.object_store.proxy import (
    Answer,
    Fault,
    Proxy,
    Request,
    error,
    half_body,
    healthy,
    lost_answer,
    page,
    silent,
)
from tests.support.object_store.servers import ACCESS_KEY, BUCKET, LOGIN, SECRET_KEY, Rclone
from tests.support.waiting import trio_pause, wait_for

DATA = bytes(range(256)) * 100


@pytest.fixture(scope="module")
def store() -> Iterator[Rclone]:
    with Rclone() as server:
        with server.bucket("p") as bucket:
            trio.run(bucket.put, "x", DATA)
        yield server


@pytest.fixture
def proxy(store: Rclone) -> Iterator[Proxy]:
    with Proxy(store) as made:
        yield made


def opened(proxy: Proxy, login: Login = LOGIN, retry_window_s: float = 50) -> closing[S3Bucket]:
    return closing(
        S3Bucket(BucketAddress(BUCKET, "p", proxy.endpoint), lambda: login, retry_window_s=retry_window_s)
    )


def unmeasured_half(request: Request) -> Answer:
    answer = half_body(request)
    return answer._replace(headers={"Content-Range": answer.headers["Content-Range"]})


def test_passing_faults_are_retried(proxy: Proxy) -> None:
    faults: list[Fault] = [
        error(503, "SlowDown", "soon"),
        error(429, ""),
        error(400, "RequestTimeout"),
        lost_answer,
    ]
    with opened(proxy) as bucket:
        for fault in (*faults, half_body, unmeasured_half):
            proxy.once.append(fault)
            assert trio.run(bucket.get, "x", 10, 20_000) == DATA[10:20_010]
        proxy.once.extend([lost_answer, error(500, "InternalError")])
        trio.run(bucket.put, "y", DATA)
        proxy.once.extend([half_body, lambda request: request.forward().with_body(b"<html")])
        assert [one[:2] for one in trio.run(bucket.list, "y")] == [("y", len(DATA))]
    assert not proxy.once


PAGES = [
    page(200),
    page(200, b"ok\n", Content_Type="text/plain"),
    page(200, b"<html>It works</html>", Content_Type="text/html", ETag='"5f3a-264"'),
    page(404, b"no route\n"),
    page(403, b"<html>Forbidden</html>"),
]


def test_the_pages_of_a_proxy_are_not_taken_for_answers(proxy: Proxy) -> None:
    with opened(proxy) as bucket:
        for fault in PAGES:
            for offset, length in ((0, None), (0, 50), (5, 5)):
                proxy.once.append(fault)
                assert trio.run(bucket.get, "x", offset, length) == DATA[offset:][:length]
            proxy.once.append(fault)
            assert [one.name for one in trio.run(bucket.list, "x")] == ["x"]


def test_a_range_that_is_ignored_is_named(proxy: Proxy) -> None:
    with closing(S3Requests(BucketAddress(BUCKET, "p", proxy.endpoint), LOGIN, 50)) as single:
        for proxy.always in (page(200, b"12345"), lambda request: request.forward().with_body(DATA)):
            with pytest.raises(errors.BucketUnavailable, match="range requests"):
                single.get("x", 5, 5)


def test_an_upload_is_repeated_until_it_is_proven(proxy: Proxy) -> None:
    untrue = [page(200, ETag=f'"{32 * "0"}"'), page(200, ETag='"7"', x_amz_checksum_crc32="AAAAAA==")]
    with opened(proxy) as bucket:
        for number, fault in enumerate([*PAGES, page(200, ETag='"7"'), *untrue]):
            proxy.once.append(fault)
            trio.run(bucket.put, "proven", DATA[: 9_000 + number][::-1])
            assert trio.run(bucket.get, "proven") == DATA[: 9_000 + number][::-1]


def test_only_an_upload_without_a_digest_in_its_answer_is_read_back(proxy: Proxy) -> None:
    def encrypted(request: Request) -> Answer:
        headers = {"ETag": f'"{32 * "0"}"', "x-amz-server-side-encryption": "aws:kms", "Content-Length": "0"}
        return request.forward()._replace(headers=headers)

    with opened(proxy) as bucket:
        proxy.once.extend([healthy, encrypted])
        for _ in range(2):
            trio.run(bucket.put, "z", DATA)
    assert [request.method for request in proxy.requests] == ["PUT", "PUT", "GET"]
    assert proxy.requests[-1].headers["Range"] == f"bytes={len(DATA) - 4096}-{len(DATA) - 1}"


@pytest.mark.parametrize("refusal", [(501, "NotImplemented"), (400, "InvalidArgument")])
def test_a_store_without_conditional_writes_is_claimed(proxy: Proxy, refusal: tuple[int, str]) -> None:
    proxy.always = lambda one: (error(*refusal) if "If-None-Match" in one.headers else healthy)(one)
    with closing(S3Bucket(BucketAddress(BUCKET, refusal[1], proxy.endpoint), lambda: LOGIN)) as bucket:
        assert trio.run(ownership.claim, bucket, NodeIdentity(b"1" * 16, "demo", 1), SystemEntropy())
        with pytest.raises(errors.AlreadyExists):
            trio.run(lambda: bucket.put(ownership.MARKER, b"rival", exclusive=True))
        proxy.always = error(*refusal)
        with pytest.raises(errors.BucketRefused, match="AWS_REQUEST_CHECKSUM_CALCULATION=when_required"):
            trio.run(bucket.put, "z", DATA)


def test_a_store_that_denies_access_to_absent_objects_is_claimed(proxy: Proxy) -> None:
    denied = error(403, "AccessDenied")
    proxy.always = lambda one: denied(one) if (answer := one.forward()).status == 404 else answer
    with closing(S3Bucket(BucketAddress(BUCKET, "ceph", proxy.endpoint), lambda: LOGIN)) as bucket:
        assert trio.run(ownership.claim, bucket, NodeIdentity(b"1" * 16, "demo", 1), SystemEntropy())
        with pytest.raises(errors.NotFound):
            trio.run(bucket.get, ownership.MARKER[:-1], 5, 5)
        for proxy.always in (denied, lambda one: (healthy if "list-type" in one.path else denied)(one)):
            with pytest.raises(errors.BucketRefused, match="AccessDenied"):
                trio.run(bucket.get, ownership.MARKER)


def test_a_store_that_cannot_continue_a_listing_is_refused_at_once(proxy: Proxy) -> None:
    proxy.always = lambda one: (error(501, "NotImplemented") if "start-after" in one.path else healthy)(one)
    with (
        closing(S3Bucket(BucketAddress(BUCKET, "express", proxy.endpoint), lambda: LOGIN)) as bucket,
        pytest.raises(errors.BucketRefused, match=r"501.*directory bucket"),
    ):
        trio.run(ownership.vet, bucket)


@pytest.mark.parametrize("refusal", [page(405), error(405, "MethodNotAllowed"), page(501)])
def test_a_store_that_lacks_versions_and_locks_is_not_taken_to_be_down(proxy: Proxy, refusal: Fault) -> None:
    proxy.always = refusal
    with opened(proxy) as bucket:
        with pytest.raises(errors.NotSupported):
            trio.run(bucket.versions, "")
        with pytest.raises(errors.NotSupported):
            trio.run(bucket.lock_rule)
    assert len(proxy.requests) == 2


def test_uploads_suit_buckets_with_object_lock_or_a_kms_key(proxy: Proxy) -> None:
    with opened(proxy) as bucket:
        proxy.once.append(error(400, "KMS.ThrottlingException"))
        trio.run(bucket.put, "z", DATA)
        assert proxy.requests[0].headers["x-amz-sdk-checksum-algorithm"] == "CRC32"
        proxy.always = error(400, "KMS.DisabledException")
        with pytest.raises(errors.BucketRefused, match=r"KMS\.DisabledException.*KMS key"):
            trio.run(bucket.put, "z", DATA)


def succeeds(call: Callable[..., Awaitable[object]], *arguments: object) -> bool:
    """With a short patience, a busy machine may fail a call. So tests ask whether it ever succeeds."""
    with suppress(errors.BucketUnavailable):
        trio.run(call, *arguments)
        return True
    return False


def test_a_slow_transfer_outlasts_the_patience_in_one_attempt(proxy: Proxy) -> None:
    data = DATA * 20
    proxy.slow_down(0.05)

    async def put_and_watch(bucket: S3Bucket) -> None:
        async def watch() -> None:
            await trio_pause(1)
            seen.append(bucket.is_sending)

        seen: list[bool] = []
        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch)
            with suppress(errors.BucketUnavailable):
                await bucket.put("slow", data)
                seen.append(not bucket.is_sending)
        if seen != [True, True]:
            raise errors.BucketUnavailable("not in one attempt")

    with opened(proxy, retry_window_s=0.6) as bucket:
        assert wait_for(lambda: succeeds(put_and_watch, bucket), 60)
        assert wait_for(lambda: succeeds(bucket.get, "slow", 0, len(data)), 60)


def test_an_upload_that_stalls_is_given_up(proxy: Proxy) -> None:
    proxy.slow_down(3600)
    with closing(S3Requests(BucketAddress(BUCKET, "p", proxy.endpoint), LOGIN, 0.2)) as single:
        for size in (200_000, 16_000_000):  # within the kernel's buffer, and beyond it
            with pytest.raises(errors.BucketUnavailable):
                single.put("stalled", bytes(size), False, lambda: None)


def test_a_proxy_that_takes_a_body_at_once_gets_time_to_pass_it_on(proxy: Proxy) -> None:
    proxy.always = lambda request: None if request.released.wait(0.5) else request.forward()
    with opened(proxy, retry_window_s=0.4) as bucket:
        assert wait_for(lambda: succeeds(bucket.put, "buffered", DATA * 4), 60)


def test_a_stream_that_breaks_off_is_consumed_again_from_its_start(proxy: Proxy) -> None:
    proxy.once.extend([half_body, unmeasured_half])
    with opened(proxy) as bucket:
        pieces = trio.run(bucket.stream, "x", 10, 21_000, lambda read: [read(7_000) for _ in range(3)])
    assert b"".join(pieces) == DATA[10:21_010]


def test_only_a_large_upload_waits_for_permission_to_send_its_body(proxy: Proxy) -> None:
    with opened(proxy) as bucket:
        for data in DATA, DATA * 10:
            trio.run(bucket.put, "z", data)
    assert ["Expect" in request.headers for request in proxy.requests] == [False, True]


def test_retry_after_is_waited_for(proxy: Proxy) -> None:
    proxy.once.append(error(503, "SlowDown", "1"))
    with opened(proxy) as bucket:
        assert trio.run(bucket.get, "x") == DATA
    assert proxy.requests[1].arrived - proxy.requests[0].arrived >= 1


def test_a_pause_beyond_the_patience_fails_all_requests_at_once(proxy: Proxy) -> None:
    proxy.once.append(error(503, "SlowDown", formatdate(time.time() + 3600, usegmt=True)))
    with opened(proxy, retry_window_s=30) as bucket:
        for cause in ("503 SlowDown", "is throttling requests"):
            with pytest.raises(errors.BucketUnavailable, match=cause):
                trio.run(bucket.get, "x")
    assert len(proxy.requests) == 1


def test_lasting_faults_are_not_retried_and_name_the_next_step(proxy: Proxy) -> None:
    of_garage = b"<Error><Code>AccessDenied</Code><Message>Bucket size quota is reached</Message></Error>"
    cases: list[tuple[Fault, type[Exception], str]] = [
        (page(403, of_garage), errors.BucketFull, "raise its quota"),
        (error(403, "QuotaExceeded"), errors.BucketFull, "raise its quota"),
        (error(507, ""), errors.BucketFull, "is full"),
        (error(403, "InvalidAccessKeyId"), errors.BucketRefused, "aspen chunks login"),
        (error(403, "RequestTimeTooSkewed"), errors.BucketRefused, "clock"),
        (error(404, "NoSuchBucket"), errors.BucketRefused, "create the bucket"),
        (error(400, "AuthorizationHeaderMalformed"), errors.BucketRefused, "AWS_REGION"),
        (error(412, "PreconditionFailed"), errors.BucketRefused, "412"),
    ]
    with opened(proxy) as bucket:
        for fault, kind, words in cases:
            proxy.once.append(fault)
            with pytest.raises(kind, match=words) as raised:
                trio.run(bucket.get, "x", 5, 5)
            assert ACCESS_KEY not in str(raised.value)


@pytest.mark.parametrize(
    ("code", "text", "words"),
    [
        ("AccessDenied", "Cannot upload files, storage cap exceeded.", r"exceeded\.\); raise that limit"),
        ("SignatureDoesNotMatch", "Invalid argument.", "Invalid argument.*CALCULATION=when_required"),
        ("AccessDenied", "Nothing is allowed for minioadmin.", r"\(403 AccessDenied\); allow"),
    ],
)
def test_a_refusal_has_the_stores_words_unless_they_repeat_a_key(proxy, code, text, words):
    proxy.always = page(403, f"<Error><Code>{code}</Code><Message>{text}</Message></Error>".encode())
    login = {**LOGIN, "AWS_ACCESS_KEY_ID": "minioadmin"}
    with opened(proxy, login) as bucket, pytest.raises(errors.BucketRefused, match=words):
        trio.run(bucket.put, "z", DATA)


def test_an_upload_fails_only_with_the_errors_of_the_port(proxy: Proxy, tmp_path: Path) -> None:
    with opened(proxy) as bucket:
        for fault in (error(404, "NoSuchKey"), error(416, "InvalidRange"), error(412, "PreconditionFailed")):
            proxy.always = fault
            with pytest.raises(errors.BucketRefused):
                trio.run(bucket.put, "z", DATA)
        with pytest.raises(errors.AlreadyExists):
            trio.run(lambda: bucket.put("z", DATA, exclusive=True))
    (tmp_path / "config").write_text("[default]\ncredential_process=echo []")
    login = {"AWS_CONFIG_FILE": str(tmp_path / "config")}
    with opened(proxy, login) as bucket, pytest.raises(errors.BucketRefused, match="AWS configuration"):
        trio.run(bucket.put, "z", DATA)


def test_a_silent_store_ends_the_attempt_and_the_call(proxy: Proxy) -> None:
    proxy.always = silent
    single = S3Requests(BucketAddress(BUCKET, "p", proxy.endpoint), LOGIN, 0.05)
    with closing(single), pytest.raises(errors.BucketUnavailable, match="does not answer in time"):
        single.get("x", 0, None)
    with (
        opened(proxy, retry_window_s=0.3) as bucket,
        pytest.raises(errors.BucketUnavailable, match="in time"),
    ):
        trio.run(bucket.get, "x")


def test_a_listing_goes_on_after_an_empty_page(proxy: Proxy) -> None:
    body = b"<ListBucketResult><NextContinuationToken>YQ==</NextContinuationToken></ListBucketResult>"
    proxy.once.append(page(200, body))
    with opened(proxy) as bucket:
        assert [one.name for one in trio.run(bucket.list, "x")] == ["x"]


def test_a_listing_without_names_is_not_taken_for_an_answer(proxy: Proxy) -> None:
    body = b"<ListBucketResult><Contents><Size>1</Size></Contents></ListBucketResult>"
    proxy.once.append(page(200, body))
    single = S3Requests(BucketAddress(BUCKET, "p", proxy.endpoint), LOGIN, 50)
    with closing(single), pytest.raises(errors.BucketUnavailable, match="invalid S3 response"):
        single.list("", "", lambda: None)


def test_every_upload_has_a_checksum(proxy: Proxy) -> None:
    for mode, header in (("when_supported", "x-amz-checksum-crc32"), ("when_required", "Content-MD5")):
        with opened(proxy, {**LOGIN, "AWS_REQUEST_CHECKSUM_CALCULATION": mode}) as bucket:
            trio.run(bucket.put, "sum", DATA)
        assert header in proxy.requests[-1].headers


def test_tls_needs_a_trusted_certificate(store: Rclone, tmp_path: Path, monkeypatch) -> None:
    make = (
        "openssl req -x509 -newkey ed25519 -nodes -keyout key -out crt -subj /CN=store "
        "-addext subjectAltName=IP:127.0.0.1"
    )
    subprocess.run(make.split(), cwd=tmp_path, check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "crt", tmp_path / "key")
    with Proxy(store, context) as proxy:
        with opened(proxy) as bucket, pytest.raises(errors.BucketRefused, match="AWS_CA_BUNDLE"):
            trio.run(bucket.get, "x")
        with opened(proxy, {**LOGIN, "AWS_CA_BUNDLE": str(tmp_path / "crt")}) as bucket:
            trio.run(bucket.put, "tls", DATA * 50)
            assert trio.run(bucket.get, "tls") == DATA * 50
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "crt"))  # OpenSSL takes it for the host's CAs
        monkeypatch.delenv("AWS_CA_BUNDLE", raising=False)
        monkeypatch.delenv("REQUESTS_CA_BUNDLE", raising=False)
        with opened(proxy) as bucket:
            assert trio.run(bucket.get, "tls") == DATA * 50
        for variable in "AWS_CA_BUNDLE", "REQUESTS_CA_BUNDLE":
            login = {**LOGIN, variable: get_cert_path(True)}
            with opened(proxy, login) as bucket, pytest.raises(errors.BucketRefused, match="not trusted"):
                trio.run(bucket.get, "tls")
    plain = S3Requests(BucketAddress(BUCKET, "p", store.endpoint.replace("http", "https")), LOGIN, 50)
    with closing(plain), pytest.raises(errors.BucketUnavailable, match="fails with a TLS error"):
        plain.get("x", 0, None)


@pytest.mark.parametrize(
    ("login", "words"),
    [
        ({}, "no credentials"),
        ({**LOGIN, "AWS_SECRET_ACCESS_KEY": "wrong"}, "403 SignatureDoesNotMatch"),
        ({"AWS_PROFILE": "absent"}, "ProfileNotFound"),
    ],
)
def test_bad_credentials_are_named_and_not_logged(
    proxy: Proxy, login: Login, words: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    with opened(proxy, login) as bucket, pytest.raises(errors.BucketRefused, match=words):
        trio.run(bucket.get, "x")
    assert ACCESS_KEY not in caplog.text


def test_a_login_overrides_the_environment_and_follows_its_file(
    proxy: Proxy, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in LOGIN:
        monkeypatch.setenv(name, "inherited")
    file = tmp_path / ".aws/credentials"
    file.parent.mkdir()
    profile = f"[default]\naws_access_key_id={ACCESS_KEY}\naws_secret_access_key="
    file.write_text(profile + "old")

    def outcome() -> type:
        try:
            return type(trio.run(bucket.get, "x"))
        except errors.BucketError as failure:
            return type(failure)

    with opened(proxy, logins.from_environment({"HOME": str(tmp_path)}), retry_window_s=2) as bucket:
        assert wait_for(lambda: outcome() is errors.BucketRefused, 60)
        file.write_text(profile + SECRET_KEY)
        assert wait_for(lambda: outcome() is bytes, 60)


def test_a_saved_login_is_private_and_serves_one_endpoint(tmp_path: Path) -> None:
    first = BucketAddress("b", "first", "http://127.0.0.1:0")
    logins.save(tmp_path, first, LOGIN)
    logins.save(tmp_path, first._replace(prefix="second"), {"AWS_PROFILE": "2"})
    assert logins.find(tmp_path, first) == LOGIN
    assert logins.find(tmp_path, first._replace(prefix="third")) == {"AWS_PROFILE": "2"}
    assert logins.find(tmp_path, first._replace(endpoint="http://127.0.0.2:0")) == {}
    assert (tmp_path / logins.FILE_NAME).stat().st_mode & 0o777 == 0o600
    (tmp_path / logins.FILE_NAME).write_text("[]")
    with pytest.raises(errors.BucketRefused, match="aspen chunks login"):
        logins.find(tmp_path, first)


def test_endpoint_and_region_come_from_variables_or_the_profile(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    address = BucketAddress("b", "p")
    assert locate(address)[2:] == (os.environ["AWS_ENDPOINT_URL"], "us-east-1")
    (tmp_path / "config").write_text("[profile own]\nregion=north\nendpoint_url=http://127.0.0.2:0/")
    monkeypatch.setenv("AWS_PROFILE", "own")
    with pytest.raises(errors.InvalidArgument, match="own"):
        locate(address)
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    monkeypatch.delenv("AWS_ENDPOINT_URL")
    assert locate(address)[2:] == ("http://127.0.0.2:0", "north")
    monkeypatch.setenv("AWS_REGION", "south")
    assert locate(address).region == "south"
    for endpoint in ("127.0.0.1:0", "http://me:hush@127.0.0.1:0"):
        monkeypatch.setenv("AWS_ENDPOINT_URL_S3", endpoint)
        with pytest.raises(errors.InvalidArgument, match="without credentials"):
            locate(address)


def test_botocore_is_imported_only_when_used() -> None:
    script = "import sys, aspenfs.daemon.node, aspenfs.cli.cluster.init; sys.exit('botocore' in sys.modules)"
    subprocess.run([sys.executable, "-c", script], check=True)


def test_a_botocore_without_its_private_table_of_pools_still_works(proxy, monkeypatch, caplog):
    def renamed(*arguments):
        session = _Session(*arguments)
        del session._pool_classes_by_scheme
        return session

    monkeypatch.setattr("aspenfs.chunks.bucket.transport._Session", renamed)
    with opened(proxy) as bucket:
        trio.run(bucket.put, "large", DATA * 40)
        assert trio.run(bucket.get, "large") == DATA * 40
    assert "may time out" in caplog.text
