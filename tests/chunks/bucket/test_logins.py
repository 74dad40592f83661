"""A saved login reaches the store without the shell's variables, and outlasts failures of its supplier.

Every supplier of credentials is a mock on loopback.
"""

import json
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
import trio

from aspenfs import errors
from aspenfs.chunks.bucket import logins
from aspenfs.chunks.bucket.port import BucketAddress
from aspenfs.chunks.bucket.s3_bucket import S3Bucket
from aspenfs.chunks.bucket.s3_requests import S3Requests
from tests.support.object_store.proxy import Fault, Proxy, error, page
from tests.support.object_store.servers import ACCESS_KEY, BUCKET, LOGIN, SECRET_KEY, Rclone

NOWHERE = "http://127.0.0.1:0"
KEYS = {"AccessKeyId": ACCESS_KEY, "SecretAccessKey": SECRET_KEY, "Expiration": "2999-01-01T00:00:00Z"}
ROLE = page(200, json.dumps({**KEYS, "Token": "token"}).encode())
ASSUMED = page(
    200,
    "<R><AssumeRoleWithWebIdentityResult><Credentials>{}</Credentials></AssumeRoleWithWebIdentityResult></R>".format(
        "".join(f"<{name}>{value}</{name}>" for name, value in {**KEYS, "SessionToken": "token"}.items())
    ).encode(),
)


def sts_error(status: int, code: str) -> Fault:
    return page(status, f"<ErrorResponse><Error><Code>{code}</Code></Error></ErrorResponse>".encode())


@pytest.fixture(scope="module")
def store() -> Iterator[Rclone]:
    with Rclone() as server:
        with server.bucket("p") as bucket:
            trio.run(bucket.put, "x", b"data")
        yield server


@pytest.fixture
def proxy(store: Rclone) -> Iterator[Proxy]:
    with Proxy(store) as made:
        yield made


@pytest.fixture
def supplier(store: Rclone) -> Iterator[Proxy]:
    with Proxy(store) as made:
        yield made


@pytest.fixture
def web_identity(supplier: Proxy, tmp_path: Path) -> dict[str, str]:
    (tmp_path / "token").write_text("a token")
    supplier.always = ASSUMED
    return {
        "AWS_WEB_IDENTITY_TOKEN_FILE": str(tmp_path / "token"),
        "AWS_ROLE_ARN": "arn:aws:iam::123456789012:role/tests",
        "AWS_ENDPOINT_URL": supplier.endpoint,
    }


def read(endpoint: str, shell: dict[str, str], *, awaits_role: bool = False) -> bytes:
    login, address = logins.from_environment(shell), BucketAddress(BUCKET, "p", endpoint)
    with closing(S3Bucket(address, lambda: login, retry_window_s=50, awaits_role=awaits_role)) as bucket:
        return trio.run(bucket.get, "x")


def test_proxies_and_their_exceptions_are_saved(store: Rclone, proxy: Proxy) -> None:
    assert read(NOWHERE, {**LOGIN, "HTTP_PROXY": proxy.endpoint}) == b"data"
    assert read(store.endpoint, {**LOGIN, "http_proxy": proxy.endpoint, "NO_PROXY": "127.0.0.1"}) == b"data"
    assert len(proxy.requests) == 1
    single = S3Requests(store.address("p"), {**LOGIN, "http_proxy": "http://me:hush@127.0.0.1:0"}, 50)
    with closing(single), pytest.raises(errors.BucketUnavailable, match="through the proxy") as raised:
        single.get("x", 0, None)
    assert "hush" not in str(raised.value)


def test_a_web_identity_is_saved_and_its_service_is_waited_for(
    store: Rclone, supplier: Proxy, web_identity: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in LOGIN:
        monkeypatch.setenv(name, "inherited")
    supplier.once.extend([sts_error(400, "IDPCommunicationError"), page(404, b"no route"), page(200)])
    assert read(store.endpoint, web_identity) == b"data"
    supplier.always = sts_error(403, "AccessDenied")
    with pytest.raises(errors.BucketRefused, match="403 AccessDenied"):
        read(store.endpoint, web_identity)


def test_credentials_that_the_store_calls_expired_are_renewed(
    proxy: Proxy, supplier: Proxy, web_identity: dict[str, str]
) -> None:
    proxy.once.append(error(400, "ExpiredToken"))
    assert read(proxy.endpoint, web_identity) == b"data"
    assert len(supplier.requests) == 2


def test_container_credentials_are_saved(store: Rclone, supplier: Proxy, tmp_path: Path) -> None:
    (tmp_path / "token").write_text("a token")
    supplier.always = ROLE
    supplier.once.append(page(200, b"{}"))
    shell = {
        "AWS_CONTAINER_CREDENTIALS_FULL_URI": supplier.endpoint,
        "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE": str(tmp_path / "token"),
    }
    assert read(store.endpoint, shell) == b"data"
    assert supplier.requests[-1].headers["Authorization"] == "a token"


def test_a_daemon_waits_for_the_role_of_the_machine(
    store: Rclone, supplier: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AWS_EC2_METADATA_SERVICE_ENDPOINT", NOWHERE)  # if the login's were ignored
    shell = {"AWS_EC2_METADATA_DISABLED": "false", "AWS_EC2_METADATA_SERVICE_ENDPOINT": supplier.endpoint}
    supplier.always = page(503)
    with pytest.raises(errors.BucketRefused, match="no credentials"):
        read(store.endpoint, shell)
    supplier.once.extend([page(503)] * 3)
    supplier.always = lambda request: (ROLE if request.path.endswith("/own") else page(200, b"own"))(request)
    assert read(store.endpoint, shell, awaits_role=True) == b"data"


def _with_process(home: Path, script: str) -> dict[str, str]:
    (home / ".aws").mkdir()
    (home / ".aws/config").write_text("[default]\ncredential_process=supply")
    (home / "keys").write_text(json.dumps({**KEYS, "Version": 1}))
    (home / "supply").write_text(f"#!/bin/sh\ncd\n{script}\n")
    (home / "supply").chmod(0o700)
    return {"HOME": str(home), "PATH": f"{home}:/usr/bin:/bin"}


def test_a_credential_process_has_the_path_of_the_shell_and_may_fail_once(
    store: Rclone, tmp_path: Path
) -> None:
    assert read(store.endpoint, _with_process(tmp_path, "mkdir failed && exit 1; cat keys")) == b"data"


def test_a_credential_process_that_hangs_is_ended(store: Rclone, tmp_path: Path) -> None:
    login = logins.from_environment(_with_process(tmp_path, "exec sleep 100"))
    with pytest.raises(errors.BucketUnavailable, match=r"credential provider .* TimeoutExpired"):
        S3Requests(store.address("p"), login, 0.05)


def test_the_request_that_meets_replaced_keys_succeeds(
    store: Rclone, monkeypatch: pytest.MonkeyPatch
) -> None:
    saved = [LOGIN, {**LOGIN, "AWS_SECRET_ACCESS_KEY": "old"}]
    with closing(S3Bucket(store.address("p"), saved.pop, retry_window_s=60)) as bucket:
        with pytest.raises(errors.BucketRefused):
            trio.run(bucket.get, "x")
        monotonic = time.monotonic
        monkeypatch.setattr(time, "monotonic", lambda: monotonic() + 30)
        assert trio.run(bucket.get, "x") == b"data"
