"""Vault's API in front of a core that remembers what it was asked: requests in, answers out."""

import os
import threading
import time
from contextlib import ExitStack
from typing import Any

import pytest
import trio

from aspenfs import errors
from aspenfs.features.access.core.request import DONE, SecretLease, SecretsOperation, SecretsResponse
from aspenfs.features.access.core.router import CallerCredentials
from aspenfs.limits import HTTP_JSON_BYTES_MAX
from tests.support.waiting import pause
from tests.support.web.serving import Echo, drain, vault

NOTHING: dict[str, list[str]] = {"errors": []}


def asked(method: str, path: str, body: Any = None, **headers: str) -> tuple[SecretsOperation, str, Any]:
    """The one request that reaches the core."""
    core = Echo(DONE)
    with vault(core) as server:
        sent = {name.replace("_", "-"): value for name, value in headers.items()}
        assert server.ask(method, path, body, sent)[0] in (204, 404)
    (request,) = core.asked
    return request.operation, request.path, request.data


def refused(method: str, path: str, body: Any = None, **headers: str) -> tuple[int, str]:
    """The answer to a request that does not reach the core."""
    core = Echo()
    with vault(core) as server:
        sent = {name.replace("_", "-"): value for name, value in headers.items()}
        status, answer = server.ask(method, path, body, sent)
        assert server.ask("GET", "/v1/secret/data/a")[0] == 200
    assert len(core.asked) == 1
    assert list(answer) == ["errors"]
    return status, " ".join(answer["errors"])


# --- requests ---


@pytest.mark.parametrize(
    ("method", "operation"),
    [
        ("GET", SecretsOperation.READ),
        ("HEAD", SecretsOperation.READ),
        ("LIST", SecretsOperation.LIST),
        ("POST", SecretsOperation.UPDATE),
        ("PUT", SecretsOperation.UPDATE),
        ("DELETE", SecretsOperation.DELETE),
    ],
)
def test_each_verb_is_an_operation(method: str, operation: SecretsOperation) -> None:
    assert asked(method, "/v1/secret/data/a") == (operation, "secret/data/a", {})


def test_patch_takes_a_merge_patch_alone() -> None:
    body = {"data": {"a": None}}
    kind = "application/merge-patch+json; charset=utf-8"
    assert asked("PATCH", "/v1/a/b", body, Content_Type=kind) == (SecretsOperation.PATCH, "a/b", body)
    assert refused("PATCH", "/v1/a/b", body, Content_Type="application/json")[0] == 415


def test_a_query_is_the_data_of_a_read_and_can_make_a_list_of_it() -> None:
    assert asked("GET", "/v1/secret/data/a?version=3&x=&x=2&x=3") == (
        SecretsOperation.READ,
        "secret/data/a",
        {"version": "3", "x": ["", "2", "3"]},
    )
    assert asked("GET", "/v1/a/?list=true&after=b%20c") == (SecretsOperation.LIST, "a", {"after": "b c"})
    assert asked("GET", "/v1/a?list=false")[0] is SecretsOperation.READ


def test_fields_in_the_wrong_place_get_a_warning() -> None:
    with vault(Echo(SecretsResponse(data={}))) as server:
        assert server.ask("POST", "/v1/a?ttl=5m", {})[1]["warnings"][0].endswith("in the body: ttl")
        assert server.ask("GET", "/v1/a", {"version": 1})[1]["warnings"][0].endswith("in the query: version")
        assert server.ask("GET", "/v1/a", {"version": None})[1]["warnings"] is None
    assert asked("DELETE", "/v1/sys/rekey/init", {"nonce": "n"})[2] == {"nonce": "n"}


def test_a_body_is_the_data_of_a_write_whatever_its_type_is_called() -> None:
    for kind in ("application/json", "application/x-www-form-urlencoded", "text/plain"):
        assert asked("POST", "/v1/a", {"b": [1]}, Content_Type=kind)[2] == {"b": [1]}


def test_an_ocsp_request_is_handed_on_as_it_is() -> None:
    raw = b"0\x82\x00\xff"
    assert asked("POST", "/v1/pki/ocsp", raw, Content_Type="application/ocsp-request")[2] == {"body": raw}
    text = "MEIw//" + "A" * 60 + "/"
    assert asked("GET", f"/v1/pki/ocsp/{text}")[1] == f"pki/ocsp/{text.replace('/', '_')}"
    assert asked("GET", f"/v1/pki/ocsp/{text.replace('/', '%2F')}")[1] == f"pki/ocsp/{text.replace('/', '_')}"


def test_paths_are_read_in_one_way() -> None:
    assert asked("GET", "/v1//secret//data/a%20b%2Fc/")[1] == "secret/data/a b/c"
    assert asked("GET", "/v1/secret/data/%C3%A4")[1] == "secret/data/ä"


@pytest.mark.parametrize(
    ("path", "cause"),
    [
        ("/v1/secret/data/a%00b", "control characters"),
        ("/v1/secret/data/a%07b", "control characters"),
        ("/v1/secret/data/../../sys/raw", "'..'"),
        ("/v1/secret/data/%2e%2e/x", "'..'"),
        ("/v1/secret/./x", "'..'"),
        ("/v1/secret/%ff", "UTF-8"),
        ("/v1/secret/a?x=%ff", "query"),
        ("/v1/secret/a?" + "x=1&" * 100, "query"),
        ("/v1/secret/a?list=maybe", "list"),
    ],
)
def test_odd_paths_and_queries_are_refused(path: str, cause: str) -> None:
    status, said = refused("GET", path)
    assert status == 400
    assert cause in said


def test_nothing_is_written_to_a_directory() -> None:
    assert refused("POST", "/v1/secret/data/", {"data": {}})[0] == 400


@pytest.mark.parametrize("method", ["OPTIONS", "TRACE", "SCAN", "get2"])
def test_an_unknown_verb_is_refused_by_name(method: str) -> None:
    status, said = refused(method, "/v1/secret/data/a")
    assert status == 405
    assert method.upper() in said


def test_who_asks_is_told_by_token_address_and_kernel() -> None:
    core = Echo()
    with vault(core) as server:
        for headers in (
            {},
            {"X-Vault-Token": " hvs.a \t"},
            {"Authorization": "Bearer  hvs.b"},
            {"X-Vault-Token": "hvs.a", "Authorization": "Bearer hvs.b"},
            {"Authorization": "Basic dTpw"},
            {"X-Vault-Token": ""},
        ):
            server.ask("GET", "/v1/a", headers=headers)
        with server.connect(local=True) as connection:
            connection.sendall(b"GET /v1/a HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
            drain(connection)
    here = "127.0.0.1"
    assert [request.caller for request in core.asked] == [
        CallerCredentials(remote=here),
        CallerCredentials("hvs.a", remote=here),
        CallerCredentials("hvs.b", remote=here),
        CallerCredentials("hvs.a", remote=here),
        CallerCredentials(remote=here),
        CallerCredentials(remote=here),
        CallerCredentials(uid=os.getuid(), gid=os.getgid(), pid=os.getpid()),
    ]


def test_wrapping_is_asked_for_in_any_form_of_a_duration() -> None:
    core = Echo()
    with vault(core) as server:
        for ttl in ("60", "5m", "1h30m", ""):
            server.ask("GET", "/v1/a", headers={"X-Vault-Wrap-TTL": ttl})
    assert [request.wrap_ttl_s for request in core.asked] == [60, 300, 5400, 0]
    status, said = refused("GET", "/v1/a", X_Vault_Wrap_TTL="soon")
    assert (status, said.partition(":")[0]) == (400, "X-Vault-Wrap-TTL")


def test_namespaces_are_refused_clearly() -> None:
    status, said = refused("GET", "/v1/a", X_Vault_Namespace="team-a/")
    assert status == 400
    assert "namespaces are not supported" in said
    assert asked("GET", "/v1/a", X_Vault_Namespace="root/")[1] == "a"


def test_a_web_page_cannot_send_requests_through_a_browser() -> None:
    assert refused("POST", "/v1/sys/init", {}, Origin="https://evil.example")[0] == 403
    assert (
        refused("POST", "/v1/sys/init", {}, Origin="http://evil.example:8200", X_Vault_Request="true")[0]
        == 403
    )
    assert asked("GET", "/v1/a", X_Vault_Request="true")[1] == "a"


# --- bodies ---


@pytest.mark.parametrize(
    ("body", "status"),
    [
        (b"{", 400),
        (b'{"a":1,"a":2}', 400),
        (b'{"a":' * 3000 + b"1" + b"}" * 3000, 400),
        (b'{"a":[' + b"0," * 100_000 + b"0]}", 413),
        (b'{"a":"' + b"x" * HTTP_JSON_BYTES_MAX + b'"}', 413),
        (b'{"a":"' + b"x" * 10 * HTTP_JSON_BYTES_MAX + b'"}', 413),
    ],
)
def test_a_bad_body_is_refused_with_a_text(body: bytes, status: int) -> None:
    assert refused("POST", "/v1/secret/data/a", body)[0] == status


def test_a_body_without_end_is_cut_off() -> None:
    core, piece = Echo(), b"100000\r\n" + bytes(1 << 20) + b"\r\n"
    with vault(core) as server, server.connect() as connection:
        connection.sendall(b"POST /v1/a HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n")

        def send_for_ever() -> None:
            deadline = time.monotonic() + 30
            while time.monotonic() < deadline:
                connection.sendall(piece)

        with pytest.raises((ConnectionResetError, BrokenPipeError)):
            send_for_ever()
    assert not core.asked


def test_many_large_bodies_at_once_leave_room_for_usual_ones() -> None:
    size = HTTP_JSON_BYTES_MAX - 1
    head = b"POST /v1/a HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % size
    large, usual = {"a": "x" * 1_900_000}, {"a": "x" * 60_000}
    deadline = time.monotonic() + 60
    with vault(Echo()) as server, ExitStack() as senders:
        # A sender that is still being read can lose its room to the probe, so each probe gets new ones.
        while server.ask("POST", "/v1/a", large)[0] != 429:
            assert time.monotonic() < deadline
            for _ in range(6):  # each sends all but the last byte
                senders.enter_context(server.connect()).sendall(head + b" " * (size - 1))
            pause(0.2)
        assert server.ask("POST", "/v1/a", usual)[0] == 200
        senders.close()
        while server.ask("POST", "/v1/a", large)[0] != 200:
            assert time.monotonic() < deadline


# --- answers ---


def answered(
    answer: SecretsResponse | Exception, method: str = "GET", path: str = "/v1/secret/data/a"
) -> tuple[int, Any]:
    with vault(Echo(answer)) as server:
        return server.ask(method, path)


def test_an_answer_comes_in_the_envelope() -> None:
    status, body = answered(SecretsResponse(data={"a": 1}, warnings=["old"], mount_type="kv"))
    assert len(body.pop("request_id")) == 36
    assert (status, body) == (
        200,
        {
            "lease_id": "",
            "renewable": False,
            "lease_duration": 0,
            "data": {"a": 1},
            "wrap_info": None,
            "warnings": ["old"],
            "auth": None,
            "mount_type": "kv",
        },
    )


def test_every_shape_of_answer_carries_its_warnings() -> None:
    assert answered(SecretsResponse(warnings=["w"]), "POST")[1]["warnings"] == ["w"]
    bare = answered(SecretsResponse(data={"a": 1}, warnings=["w"]), path="/v1/sys/init")
    assert bare == (200, {"a": 1, "warnings": ["w"]})
    with vault(Echo(SecretsResponse(body=b"DER", warnings=["ä"]))) as server:
        answer = server.raw(b"GET /v1/pki/ca HTTP/1.1\r\nHost: x\r\n\r\n")
    assert b'x-aspen-warnings: ["\\u00e4"]\r\n' in answer


def test_a_lease_is_in_the_envelope() -> None:
    body = answered(SecretsResponse(data={}, lease=SecretLease(duration_s=60, renewable=True)))[1]
    assert (body["renewable"], body["lease_duration"]) == (True, 60)


@pytest.mark.parametrize(
    ("method", "answer", "expected"),
    [
        ("POST", DONE, (204, None)),
        ("DELETE", DONE, (204, None)),
        ("GET", DONE, (404, NOTHING)),
        ("LIST", SecretsResponse(data={"keys": []}), (404, NOTHING)),
        ("LIST", DONE, (404, NOTHING)),
        ("GET", SecretsResponse(errors=["a", "b"], status=412), (412, {"errors": ["a", "b"]})),
    ],
)
def test_nothing_to_say_is_said_as_vault_does(
    method: str, answer: SecretsResponse, expected: tuple[int, Any]
) -> None:
    assert answered(answer, method) == expected


def test_an_error_with_data_has_both() -> None:
    status, body = answered(SecretsResponse(data={"data": None, "metadata": {"version": 2}}, status=404))
    assert (status, body["data"]["metadata"]) == (404, {"version": 2})


def test_raw_bodies_keep_their_type() -> None:
    with vault(
        Echo(SecretsResponse(body=b"-----BEGIN", content_type="application/pem-certificate-chain"))
    ) as server:
        answer = server.raw(b"GET /v1/pki/ca/pem HTTP/1.1\r\nHost: x\r\n\r\n")
    assert b"content-type: application/pem-certificate-chain\r\n" in answer
    assert answer.endswith(b"\r\n\r\n-----BEGIN")


def test_some_of_sys_has_a_shape_of_its_own() -> None:
    data = {"sealed": True}
    assert answered(SecretsResponse(data=data), path="/v1/sys/seal-status") == (200, data)
    assert answered(SecretsResponse(data=data, status=503), path="/v1/sys/health") == (503, data)
    mounts = answered(SecretsResponse(data={"secret/": {}}), path="/v1/sys/mounts")[1]
    assert mounts["data"] == {"secret/": mounts["secret/"]}
    assert "sealed" not in answered(SecretsResponse(data=data), path="/v1/secret/init")[1]


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (errors.InvalidArgument("x"), 400),
        (errors.AccessDenied("x"), 403),
        (errors.NotFound("x"), 404),
        (errors.NotSupported("x"), 405),
        (errors.Conflict("x"), 409),
        (errors.TooLarge("x"), 413),
        (errors.Overloaded("x"), 429),
        (errors.NoQuorum("x"), 500),
        (errors.Sealed("x"), 503),
    ],
)
def test_each_error_has_its_status(error: errors.AspenError, status: int) -> None:
    assert answered(error) == (status, {"errors": ["x"]})


def test_a_bug_is_a_500_that_tells_nothing(caplog: pytest.LogCaptureFixture) -> None:
    status, body = answered(ValueError("hunter2"), path="/v1/secret/data/hidden")
    assert status == 500
    assert "hunter2" not in str(body)
    assert "hidden" not in caplog.text


def test_no_answer_is_kept_by_caches() -> None:
    with vault(Echo()) as server:
        assert b"cache-control: no-store\r\n" in server.raw(b"GET /v1/a HTTP/1.1\r\nHost: x\r\n\r\n")


def test_an_empty_path_is_not_found() -> None:
    assert refused("GET", "/v1//") == (404, "")


@pytest.mark.parametrize("path", ["sys/init", "sys/rekey/update"])
def test_a_request_for_shares_ends_when_its_client_leaves(path: str) -> None:
    begun, ended = threading.Event(), threading.Event()

    class Slow(Echo):
        async def request(self, *arguments: Any, **named: Any) -> Any:
            begun.set()
            try:
                await trio.sleep_forever()
            finally:
                ended.set()

    with vault(Slow()) as server:
        with server.connect() as connection:
            connection.sendall(f"PUT /v1/{path} HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n".encode())
            assert begun.wait(20)
        assert ended.wait(20)
    assert asked("PUT", f"/v1/{path}", {}) == (SecretsOperation.UPDATE, path, {})
    with vault(Echo(errors.Sealed())) as server:
        assert server.ask("PUT", f"/v1/{path}", {})[0] == 503
