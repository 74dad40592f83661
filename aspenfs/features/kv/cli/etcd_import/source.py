"""A read-only client for the etcd from which `aspen kv import` copies. It uses etcd's JSON gateway."""

import base64
import json
import ssl
from collections.abc import Iterator
from http.client import HTTPException
from typing import Any, Final, NamedTuple

import click

from aspenfs import errors
from aspenfs.console.output import Failure
from aspenfs.limits import MIB
from aspenfs.outgoing.command_client import HttpClient, RequestLimits
from aspenfs.outgoing.server_errors import error_text, quoted
from aspenfs.outgoing.source_address import parse_source
from aspenfs.state_machine.types import prefix_end

PAGE_KEYS_FIRST: Final = 16  # etcd bounds a page only by its keys, so pages grow once their values are known
PAGE_KEYS_MAX: Final = 4_096  # etcd counts the rest of the range for each page, so small pages are slow
PAGE_BYTES: Final = 4 * MIB  # of keys and values that a page aims at
ANSWER_BYTES_MAX: Final = 64 * MIB  # a larger answer is dropped, and requested again with fewer keys
_LIMITS: Final = RequestLimits(answer_bytes_max=ANSWER_BYTES_MAX, retried=(503,))
_ADVICE: Final = {
    "user name is empty": "specify --user",
    "permission denied": "specify a --prefix that the user may read",
    "authentication is not enabled": "leave out --user",
    "CommonName": "etcd's gateway accepts only certificates without a common name; use one, with --user",
    "Not Found": "the import needs etcd 3.4 or later, with enable-grpc-gateway",
}


class SourceCompacted(Exception):
    """The revision that was being read is no longer in etcd's history."""


class SourceKey(NamedTuple):
    key: bytes
    value: bytes
    lease: int


class Page(NamedTuple):
    revision: int
    keys: list[SourceKey]
    remaining: int  # keys of the range that follow this page


class SourceEtcd:
    """A client of one member. `address` is a URL, and `login` a user's name and password.

    Requests raise Failure if etcd is unreachable or refuses them.
    """

    def __init__(self, address: str, tls: ssl.SSLContext | None, login: tuple[str, str] | None) -> None:
        url = parse_source(address)
        if url is None or url.auth or url.request_uri != "/":
            raise click.UsageError("Specify one address like https://etcd.example.com:2379, without a user.")
        if url.scheme == "http" and tls is not None:
            raise click.UsageError("--ca and --cert need an address with https://.")
        self.address = f"{url.scheme}://{url.host}:{url.port or 2379}"
        self._client = HttpClient(self.address, _LIMITS, tls)
        self._login = login
        self._token = ""
        if login and self._client.is_exposed:
            click.echo(f"aspen: the password is sent to {url.host} unencrypted, over http", err=True)

    def close(self) -> None:
        self._client.close()

    def pages(self, prefix: bytes) -> Iterator[Page]:
        """Yields at least one page: the keys with a prefix in order, all at the revision of the first page.

        Raises SourceCompacted if etcd discards that revision before the last page.
        """
        # For etcd, a zero byte is the first key, and as the end of a range it means "no end".
        start = prefix or b"\0"
        end = prefix_end(prefix) or b"\0"
        revision = 0
        limit = PAGE_KEYS_FIRST
        while True:
            try:
                answer = self._range(key=_text(start), range_end=_text(end), limit=limit, revision=revision)
                revision = revision or int(answer["header"]["revision"])  # later headers have the newest
                keys = [
                    SourceKey(_bytes(pair["key"]), _bytes(pair.get("value", "")), int(pair.get("lease", 0)))
                    for pair in answer.get("kvs", ())
                ]
                remaining = int(answer.get("count", 0)) - len(keys)
                if (keys and keys[0].key < start) or (answer.get("more") and not keys):
                    raise ValueError("the listing does not advance")
            except errors.TooLarge as error:
                if limit == 1:
                    raise errors.TooLarge(f"{error} for one key") from None
                limit = max(1, limit // 8)
                continue
            except KeyError, TypeError, ValueError:
                raise Failure(f"{self.address} did not send a valid etcd response") from None
            yield Page(revision, keys, remaining)
            if not answer.get("more"):
                return
            start = keys[-1].key + b"\0"
            size = sum(len(pair.key) + len(pair.value) for pair in keys)
            # The next page aims at PAGE_BYTES, but has at most four times as many keys.
            limit = max(1, min(4 * limit, PAGE_KEYS_MAX, limit * PAGE_BYTES // size))

    def present(self, prefix: bytes) -> tuple[int, int]:
        """Returns the newest revision, and the number of keys with a prefix at it."""
        start, end = prefix or b"\0", prefix_end(prefix) or b"\0"
        try:
            answer = self._range(key=_text(start), range_end=_text(end), limit=1, revision=0, keys_only=True)
            return int(answer["header"]["revision"]), int(answer.get("count", 0))
        except KeyError, TypeError, ValueError:
            raise Failure(f"{self.address} did not send a valid etcd response") from None

    def _range(self, **request: Any) -> Any:
        """Sends a range request. It logs in first if the token is missing or has expired."""
        if self._token or not self._login:
            try:
                return self._post("kv/range", request)
            except errors.AccessDenied:  # the token has expired
                self._token = ""
        if self._login:
            name, password = self._login
            self._token = self._post("auth/authenticate", {"name": name, "password": password})["token"]
        return self._post("kv/range", request)

    def _unreachable(self, error: errors.Unavailable) -> Failure:
        if isinstance(error.__cause__, ssl.SSLCertVerificationError):
            advice = "specify etcd's CA with --ca, and an address that matches the server certificate"
        elif not isinstance(error.__cause__, ssl.SSLError | ConnectionResetError | HTTPException):
            advice = "specify one of etcd's --listen-client-urls"
        elif self.address.startswith("https:"):
            advice = "use http:// if etcd has no TLS, or give --cert if it requires client certificates"
        else:
            advice = "use https:// if etcd has TLS enabled"
        return Failure(f"{self.address}: {error}", advice=advice, name="Unreachable")

    def _post(self, path: str, request: Any) -> Any:
        headers = {"Content-Type": "application/json"} | (
            {"Authorization": self._token} if self._token else {}
        )
        try:
            answer = self._client.request("POST", f"/v3/{path}", headers, json.dumps(request).encode())
        except errors.Unavailable as error:
            raise self._unreachable(error) from None
        if answer.status == 200:
            return json.loads(answer.body)
        plain = f"status {answer.status} {answer.reason}: {answer.body.decode(errors='replace')}"
        text = error_text(answer.body) or quoted(plain)
        message = f"{self.address}: {text}"
        if "has been compacted" in text:
            raise SourceCompacted
        if "invalid auth token" in text or "revision of auth store is old" in text:
            raise errors.AccessDenied(message)
        raise Failure(message, advice=next((_ADVICE[words] for words in _ADVICE if words in text), ""))


def _text(data: bytes) -> str:
    return base64.b64encode(data).decode()


def _bytes(text: str) -> bytes:
    return base64.b64decode(text, validate=True)
