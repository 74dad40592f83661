"""Sends requests to Vault's API of a cluster, with the token of `aspen login`, and renews that token."""

import hashlib
import os
import re
import shlex
import ssl
import time
from collections.abc import Iterator, Mapping
from contextlib import closing, nullcontext, suppress
from itertools import chain, zip_longest
from typing import Any, Final, NamedTuple
from urllib.parse import quote, urlencode, urlsplit

import click

from aspenfs import errors
from aspenfs.client.connection import PASSING
from aspenfs.console.output import EXIT_UNREACHABLE, Failure, escape_text
from aspenfs.errors import Reason
from aspenfs.features.access.cli import saved_logins
from aspenfs.features.access.cli.answers import SecretsAnswer
from aspenfs.features.access.cli.saved_logins import SavedLogin
from aspenfs.features.access.core.logins.login_address import HTTPS_CA
from aspenfs.formats import exact_json
from aspenfs.host.loopback import is_loopback
from aspenfs.host.state_directory import identity
from aspenfs.host.state_directory.paths import logins_file
from aspenfs.monitoring import act_ids
from aspenfs.monitoring.public_act_ids import act_to_send
from aspenfs.outgoing.command_client import Answer, HttpClient, RequestLimits
from aspenfs.outgoing.tls import client_context

ENDED: Final = "LoginEnded"  # the name of the failure
_METHODS: Final = {"read": "GET", "list": "LIST", "update": "POST", "delete": "DELETE"}
_NAMES: Final = {400: "InvalidArgument", 403: "AccessDenied", 404: "NotFound", 405: "NotSupported",
                 409: "Conflict", 412: "Stale", 413: "TooLarge", 429: "Overloaded",
                 503: "Sealed"}  # fmt: skip
_RENEWED_AFTER: Final = 0.1  # of its TTL; so a token ends about a TTL after its last use
_CONNECT_S: Final = 5.0  # after which another member is tried
_MEMBERS_S: Final = 3600  # between two requests for the members' addresses
_MEMBER_FAILS: Final = (500, 502, 503, 504)  # it is sealed, lacks a quorum, or is lost behind a proxy
_PASSING_STATUSES: Final = (408, 429, 502, 503, 504)
_PASSING_NAMES: Final = {kind.__name__ for kind in PASSING}  # Vault's API has the status 500 for these
_LOGS_IN: Final = re.compile(r"/v1/(auth/.+/(login/.+|oidc/callback.*)|sys/mfa/validate)")
_CHANGES_NOTHING: Final = re.compile(  # or nothing more if it is repeated
    r"/v1/(identity/lookup/\w+|auth/token/renew-self)|/api/v1/((access|audit)/\w+|\w+/(show|list|resolve))"
    r"|/api/v1/(kv/(get|history)|tracker/reflog)"
)
_detours: Final[dict[str, str]] = {}  # by address, so that a command waits only once for a lost member

KeptClients = dict[tuple[str, float], HttpClient]  # by URL and timeout, from their first request on


class Outage(Failure):
    """No member can serve the request now, but one may later."""


class _Request(NamedTuple):
    method: str
    target: str
    headers: dict[str, str]
    body: bytes | None


class _FailedAttempt(NamedTuple):
    outcome: Answer | Failure  # an answer with a status of `_MEMBER_FAILS`, or why none came
    may_have_run: bool
    is_untrusted: bool = False  # the member's certificate was refused


def ended(login: SavedLogin) -> Failure:
    cause = f"your login at {login.address} has expired or was revoked"
    return Failure(
        cause if login.token else f"you are not logged in at {login.address}",
        advice=f"run `aspen login {login.address}`",
        name=ENDED,
        reason=Reason.UNKNOWN_TOKEN if login.token else "",
    )


def send(
    login: SavedLogin,
    timeout_s: float,
    operation: str,
    path: str,
    data: Mapping[str, Any] | None = None,
    prefix: str = "/v1",
    *,
    is_repeatable: bool = False,
    kept: KeptClients | None = None,
) -> SecretsAnswer:
    """Sends one request, and returns the fields of its `SecretsResponse`. Raises Failure.

    If a member fails, another gets the request, unless it is a change that the first may have made, and that
    is not `is_repeatable`. With `kept`, the connection stays open for the next request.
    """
    request = _request(login, operation, f"{prefix}/{quote(path.strip('/'))}", data)
    is_read = operation in ("read", "list") or bool(_CHANGES_NOTHING.fullmatch(request.target))
    login = login._replace(detour=_detours.get(login.address, login.detour))
    url = login.detour or login.address
    others = _healthy_members(login, timeout_s)
    while True:
        attempt = _attempt(login, url, timeout_s, request, kept)
        if not isinstance(attempt, _FailedAttempt):
            return _response(login, attempt)
        may_repeat = is_repeatable or is_read or not attempt.may_have_run
        # If no member is left, the login's own address may have a restored cluster that is still sealed, or
        # that has a new certificate. Its error then says more than that of the lost member.
        is_detour_lost = isinstance(attempt.outcome, Failure) and url != login.address
        url = next(others, login.address if is_detour_lost else "")
        if url:
            _save_detour(login, url, attempt)
        if not (url and may_repeat):
            break
    if not isinstance(attempt.outcome, Failure):
        return _response(login, attempt.outcome)
    if not may_repeat:
        attempt.outcome.advice = "the change may or may not have been made: check that before you repeat it"
    raise attempt.outcome


def _request(login: SavedLogin, operation: str, target: str, data: Mapping[str, Any] | None) -> _Request:
    body = None
    if operation == "update":
        body = exact_json.dumps(data or {}).encode()
    elif data:
        target += f"?{urlencode(data, doseq=True)}"
    return _Request(_METHODS[operation], target, _headers(login, target), body)


def _attempt(
    login: SavedLogin, url: str, timeout_s: float, request: _Request, kept: KeptClients | None
) -> Answer | _FailedAttempt:
    """Sends a request to one member. A refusal that any member would give counts as an answer."""
    client = None
    try:
        client = (kept or {}).get((url, timeout_s)) or _client(login, url, timeout_s)
        if kept is not None:
            kept[url, timeout_s] = client
        with closing(client) if kept is None else nullcontext():
            answer = client.request(request.method, request.target, request.headers, request.body)
    except errors.AspenError as error:  # also for a malformed proxy
        return _FailedAttempt(
            _unreachable(login, url, error),
            may_have_run=bool(client and client.has_connected),
            is_untrusted=isinstance(error.__cause__, ssl.SSLCertVerificationError),
        )
    if answer.status not in _MEMBER_FAILS:
        return answer
    is_sealed = answer.status == 503 and _refusal(answer).reason == Reason.SEALED
    return _FailedAttempt(answer, may_have_run=not is_sealed)


def _save_detour(login: SavedLogin, url: str, failed: _FailedAttempt) -> None:
    """Makes this command and the next ones go to `url`."""
    if failed.is_untrusted and isinstance(failure := failed.outcome, Failure):
        # The user must know: waiting does not mend that, and git tries no other member.
        click.echo(f"aspen: using {url} in place of {failure.message}; {failure.advice}", err=True)
    _detours[login.address] = url
    with suppress(OSError):
        saved_logins.replace(login, login._replace(detour=url))


def _headers(login: SavedLogin, target: str) -> dict[str, str]:
    headers = {"Content-Type": "application/json"}
    if login.token:
        headers["X-Vault-Token"] = login.token
    if act := act_to_send():
        headers[act_ids.HEADER] = act
    if _LOGS_IN.fullmatch(target):  # so that the list of logins can name this device
        host = re.sub(r"[^A-Za-z0-9.-]", "-", os.uname().nodename)
        headers["User-Agent"] = f"aspenfs ({host})"
    return headers


def _unreachable(login: SavedLogin, url: str, error: errors.AspenError) -> Failure:
    cause = str(error)
    advice = ""
    if isinstance(error.__cause__, ssl.SSLCertVerificationError):
        cause = f"the server's certificate is not trusted: {error.__cause__.verify_message}"
        advice = _trust_advice(login)
    return Outage(f"{url}: {cause}", advice=advice, exit_code=EXIT_UNREACHABLE, name="Unreachable")


def _trust_advice(login: SavedLogin) -> str:
    """Returns what to do about a certificate that is not trusted.

    It repeats no name from that certificate, which would let anybody on the path choose the next address.
    """
    by_file = "name the host as the certificate does, and its CA with `aspen login --ca-cert FILE`"
    if not login.ca_cert:
        return by_file
    who = ["--user", login.name] if login.method == "userpass" and login.name else ["--method", login.method]
    if _is_trusted_by_system(login):
        command = shlex.join(["aspen", "login", login.address, *who, "--system-ca"])
        return (
            "this login trusts only one CA, but your system trusts this certificate. If your administrator "
            f"has installed it, `{command}` moves aspen and git to the system's CAs"
        )
    address = f"https://NAME:{urlsplit(login.address).port or 443}"
    command = shlex.join(["aspen", "login", address, *who, "--git", "--system-ca"])
    return (
        f"if your administrator has installed a public certificate, ask for its NAME, run `{command}`, and "
        f"give your clones that address with `git remote set-url`. Otherwise {by_file}"
    )


def _is_trusted_by_system(login: SavedLogin) -> bool:
    """Whether the system's CAs accept the certificate at the login's address. It sends no credential."""
    try:
        with closing(_client(SavedLogin(login.address), login.address, _CONNECT_S)) as client:
            client.request("GET", "/v1/sys/seal-status", {})
    except errors.AspenError, Failure:
        return False
    return True


def _healthy_members(login: SavedLogin, timeout_s: float) -> Iterator[str]:
    """Yields the other URLs at which the login's cluster is unsealed and has a quorum. It sends no token.

    The login's own address may have any cluster, since a restore gives a cluster a new id.
    """
    failed = login.detour or login.address
    others = (urls for urls in login.members.values() if failed not in urls)
    # Each member's first URL, then each one's second, and so on. `failed` fills the gaps, and is skipped.
    in_turn = chain(*zip_longest(*others, fillvalue=failed))
    for url in dict.fromkeys([*in_turn, login.address]):
        health = None
        if url != failed:
            with (
                suppress(errors.AspenError, Failure),
                closing(_client(login, url, min(timeout_s, _CONNECT_S))) as client,
            ):
                if (answer := client.request("GET", "/v1/sys/health", {})).status == 200:
                    health = _response(login, answer)["data"]
        if health and (url == login.address or health.get("cluster_id") == login.cluster_id):
            yield url


def with_members(login: SavedLogin, timeout_s: float) -> SavedLogin:
    """Returns the login with the present URLs of all members. One that does not answer keeps its last."""

    def reach(url: str) -> tuple[str, bool]:  # a member's loopback is not that of another host
        return urlsplit(url).scheme, is_loopback(urlsplit(url).hostname or "")

    with suppress(Failure):  # the login then keeps the members that it knows
        if addresses := send(login, timeout_s, "read", "addresses", prefix="/api/v1")["data"]:
            members = {}
            for node, urls in addresses["members"].items():
                newest = urls or login.members.get(node, ())
                members[node] = [url for url in newest if reach(url) == reach(login.address)]
            login = login._replace(cluster_id=addresses["cluster_id"], members=members)
    return login._replace(members_due_s=time.time() + _MEMBERS_S, detour=_detours.get(login.address, ""))


def _client(login: SavedLogin, url: str, timeout_s: float) -> HttpClient:
    try:
        tls = client_context(login.ca_cert) if login.address.startswith("https:") else None
        if tls and login.certificate:
            tls.load_cert_chain(login.certificate[0], login.certificate[1])
    except OSError as error:
        files = ", ".join(dict.fromkeys(filter(None, [login.ca_cert, *login.certificate])))
        raise Failure(f"{files}: cannot be used for TLS: {error.strerror}") from None
    has_other_member = sum(map(bool, login.members.values())) > 1
    connect_s = min(timeout_s, _CONNECT_S) if has_other_member else timeout_s
    once = RequestLimits(connect_s, timeout_s, attempts_max=1, limited_attempts_max=1)  # it may be a write
    if (client := HttpClient(url, once, tls)).is_exposed:
        raise Failure(f"{url}: cannot send the token without encryption", advice="use https://")
    return client


def fetch_authority(address: str, fingerprint: str, timeout_s: float) -> str:
    """Saves the certificate of the cluster's CA for HTTPS if it has this SHA-256, and returns its path.

    This one request trusts any server, and sends no credential. Raises Failure, Unavailable or OSError.
    """
    wanted = fingerprint.strip().lower().removeprefix("sha256").replace(":", "")
    if not re.fullmatch("[0-9a-f]{64}", wanted):
        raise Failure(
            "the fingerprint must have 64 hexadecimal digits", advice="copy the whole fingerprint again"
        )
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname = False
    tls.verify_mode = ssl.CERT_NONE
    with closing(HttpClient(address, RequestLimits(timeout_s, timeout_s, attempts_max=1), tls)) as client:
        answer = client.request("GET", f"/v1/{HTTPS_CA}/ca", {})
    if answer.status != 200:
        advice = (
            "check that the server's secrets are unsealed, and that its certificate is from `aspen setup`"
        )
        raise Failure(f"{address} returned status {answer.status} instead of its CA", advice=advice)
    if hashlib.sha256(answer.body).hexdigest() != wanted:
        advice = "no password was sent; have your administrator confirm the address and the fingerprint"
        raise Failure(f"the CA at {address} has a different fingerprint", advice=advice, name="AccessDenied")
    file = logins_file(os.environ).with_name(f"ca-{wanted}.crt")
    file.parent.mkdir(0o700, parents=True, exist_ok=True)
    identity.write_file(file, ssl.DER_cert_to_PEM_cert(answer.body).encode())
    return str(file)


def _response(login: SavedLogin, answer: Answer) -> SecretsAnswer:
    empty: SecretsAnswer = {"data": None, "auth": None, "body": None, "errors": [], "warnings": []}
    value = _json_object(answer)
    if value is None:
        if not 200 <= answer.status < 300:
            kind = Outage if answer.status in _PASSING_STATUSES else Failure
            raise kind(f"{login.address} returned status {answer.status}, but not a Vault API response")
        return {**empty, "body": answer.body or None}
    if "request_id" in value:  # also with status 404, for a deleted version
        warnings = list(map(_printable, value.get("warnings") or ()))
        return {**empty, "data": value.get("data"), "auth": value.get("auth"), "warnings": warnings}
    if "errors" not in value:  # some answers of sys/ have no envelope
        return {**empty, "data": value}
    refusal = _refusal(answer)
    if login.token and refusal.reason == Reason.UNKNOWN_TOKEN:
        raise ended(login)
    raise refusal


def _json_object(answer: Answer) -> dict[str, Any] | None:
    value = None
    if answer.headers.get_content_type() == "application/json":
        with suppress(ValueError, RecursionError):
            value = exact_json.loads(answer.body)
    return value if isinstance(value, dict) else None


def _refusal(answer: Answer) -> Failure:
    """Returns the error of an answer. Its class and reason are fields below /api/v1/, or else headers."""
    body = _json_object(answer) or {}

    def sent(field: str) -> str:
        return _printable(body.get(field) or answer.headers.get(f"x-aspen-{field}", ""))

    text = "; ".join(map(_printable, body.get("errors") or ()))
    name = _NAMES.get(answer.status, "Refused")  # scripts know these names
    if answer.status >= 500:  # each of these has many causes
        name = sent("error") or name
    kind = Outage if answer.status in _PASSING_STATUSES or name in _PASSING_NAMES else Failure
    return kind(text, name=name, reason=sent("reason"))


def _printable(text: object) -> str:
    return escape_text(str(text))


def mount_of(login: SavedLogin) -> str:
    """Returns the path of the login's method below auth/."""
    return (login.path or login.method).strip("/").removeprefix("auth/")


def log_in_machine(login: SavedLogin, timeout_s: float, proof: str) -> SecretsAnswer:
    """Logs in by one of the methods that need no person: jwt, approle and cert. Raises Failure."""
    fields = {
        "jwt": {"role": login.name, "jwt": proof.strip()},
        "approle": {"role_id": login.name, "secret_id": proof.strip()},
        "cert": {"name": login.name},
    }[login.method]
    sent = {name: value for name, value in fields.items() if value}
    return send(login, timeout_s, "update", f"auth/{mount_of(login)}/login", sent)


def with_auth(login: SavedLogin, answer: Mapping[str, Any]) -> SavedLogin:
    """Returns the login with the token that its method has answered with. Raises Failure if there is none."""
    if not (auth := answer["auth"]):
        raise Failure(f"auth/{mount_of(login)} returned no token")
    renews = auth["renewable"] and not auth.get("num_uses")  # a renewal would take a use
    return with_token(login, auth["client_token"], auth["lease_duration"], renews=renews)


def with_token(login: SavedLogin, token: str, ttl_s: int, *, renews: bool) -> SavedLogin:
    """Returns the login with a token that has `ttl_s` left, or no end if that is 0."""
    now_s = time.time()
    return login._replace(
        token=token,
        renews_at_s=now_s + _RENEWED_AFTER * ttl_s if renews and ttl_s else 0,
        ends_at_s=now_s + ttl_s if ttl_s else 0,
    )


def renewed(login: SavedLogin, timeout_s: float) -> SavedLogin:
    """Renews a token that is about to be used, and the members' addresses, if that is due.

    Raises Failure if the token has ended, or the address does not answer.
    """
    if not login.token:
        raise ended(login)
    if (login.members_due_s or login.renews_at_s) and login.members_due_s < time.time():
        login = with_members(login, timeout_s)
        with suppress(OSError):
            saved_logins.replace(login, login)
    if not login.renews_at_s or time.time() < login.renews_at_s:
        return login
    try:
        auth = send(login, timeout_s, "update", "auth/token/renew-self")["auth"]
        changed = with_token(login, login.token, auth["lease_duration"], renews=auth["renewable"])
    except Failure as failure:
        if failure.name in (ENDED, "Unreachable"):
            raise
        left_s = login.ends_at_s - time.time()  # it may be used until it ends
        changed = login._replace(renews_at_s=time.time() + _RENEWED_AFTER * left_s)
    with suppress(OSError):  # a home that is read-only costs only more renewals
        saved_logins.replace(login, changed)
    return changed
