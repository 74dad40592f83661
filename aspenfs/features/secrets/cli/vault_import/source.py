"""A read-only client for the Vault or OpenBao from which `aspen secrets import` copies."""

import json
import os
import ssl
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote, urlencode

import click
import urllib3

from aspenfs.console.login_options import read_secret
from aspenfs.console.output import Failure, escape_bytes

CONNECTIONS_MAX: Final = 8
_TIMEOUT: Final = urllib3.Timeout(connect=10, read=60)
_LOOPBACK: Final = ("localhost", "127.0.0.1", "[::1]")


class Refused(Exception):
    """The source has rejected one request with the HTTP status `status`."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(text)
        self.status = status


class SourceVault:
    """A thread-safe, read-only client of Vault's HTTP API. `address` is a URL such as
    https://vault.example.com:8200.
    """

    def __init__(self, address: str, token: str, ca: str | None) -> None:
        url = urllib3.util.parse_url(address.strip())
        if url.scheme not in ("http", "https") or not url.host or url.auth:
            raise Failure("the address is not one like https://vault.example.com:8200")
        if url.scheme == "http" and url.host not in _LOOPBACK:
            click.echo(f"aspen: {url.host} is asked by http: the network sees token and secrets", err=True)
        retries = urllib3.Retry(
            4,
            redirect=0,
            other=0,
            backoff_factor=0.3,
            status_forcelist=(429, 502, 503, 504),
            allowed_methods=None,
            raise_on_redirect=False,
            raise_on_status=False,
        )
        options: dict[str, Any] = {"maxsize": CONNECTIONS_MAX, "retries": retries, "timeout": _TIMEOUT}
        if url.scheme == "https":
            options["ssl_context"] = ssl.create_default_context(cafile=ca)
        port = url.port or (443 if url.scheme == "https" else 80)
        kind = urllib3.HTTPSConnectionPool if url.scheme == "https" else urllib3.HTTPConnectionPool
        self._pool = kind(url.host.strip("[]"), port, **options)
        self._headers = {"X-Vault-Token": token, "X-Vault-Request": "true"}
        self.address = f"{url.scheme}://{url.host}:{port}"

    def read(self, path: str, **query: Any) -> Any:
        """Returns the `data` of the response to a GET; None if there is nothing at `path`.

        Raises Refused for an error status, and Failure if the server is unreachable, sealed or not a Vault.
        """
        target = f"/v1/{quote(path)}" + (f"?{urlencode(query)}" if query else "")
        try:
            answer = self._pool.request("GET", target, headers=self._headers, redirect=False)
        except urllib3.exceptions.HTTPError as error:
            cause = getattr(error, "reason", None) or error
            raise Failure(f"{self.address}: {cause}", name="Unreachable") from None
        if 300 <= answer.status < 400:
            where = answer.headers.get("Location", "")
            raise Failure(f"{self.address} sends its clients elsewhere", advice=f"give that address: {where}")
        try:
            body = json.loads(answer.data)
        except (ValueError, RecursionError):
            body = None
        if not isinstance(body, dict):
            raise Failure(f"{self.address} is not Vault: status {answer.status} without JSON")
        if answer.status == 503:
            raise Failure(f"{self.address} is sealed, or not ready")
        if answer.status == 404:
            return body.get("data")  # of a deleted version
        if answer.status != 200:
            texts = body.get("errors")
            told = "; ".join(map(str, texts)) if isinstance(texts, list) else ""
            raise Refused(answer.status, printable(told).strip() or f"status {answer.status}")
        return body.get("data")

    def object(self, path: str, **query: Any) -> Mapping[str, Any]:
        """Returns the `data` at `path` like `read`, but raises Refused (404) if there is none."""
        data = self.read(path, **query)
        if not isinstance(data, dict):
            raise Refused(404, f"there is no {path}")
        return data

    def names(self, path: str) -> Sequence[str]:
        """Lists the names below `path`; directories end with '/'."""
        data = self.read(path, list="true")
        keys = data.get("keys") if isinstance(data, dict) else None
        return [key for key in keys if isinstance(key, str)] if isinstance(keys, list) else []


def printable(text: str) -> str:
    """Escapes text from the source so that it is safe to print on a terminal."""
    return escape_bytes(text.encode("utf-8", "backslashreplace"))


def read_token(file: str | None) -> str:
    """Reads the source's token from `file` ('-' is stdin), else from $VAULT_TOKEN or ~/.vault-token, else
    from a prompt.
    """
    home = Path.home() / ".vault-token"
    if file is None and "VAULT_TOKEN" not in os.environ and home.is_file():
        file = str(home)
    token = read_secret(file, "VAULT_TOKEN", "token").strip()
    if not token or not token.isascii() or not token.isprintable() or " " in token:
        raise Failure("what was given is not a token", advice="--token-file names a file with only the token")
    return token
