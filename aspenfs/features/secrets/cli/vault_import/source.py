"""A read-only client for the Vault or OpenBao from which `aspen secrets import` copies."""

import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote, urlencode

import click

from aspenfs import errors
from aspenfs.console.login_options import read_server_token
from aspenfs.console.output import Failure
from aspenfs.formats import exact_json
from aspenfs.outgoing.command_client import HttpClient, RequestLimits
from aspenfs.outgoing.server_errors import error_text, quoted
from aspenfs.outgoing.source_address import parse_source
from aspenfs.outgoing.tls import client_context

CONNECTIONS_MAX: Final = 8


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
        url = parse_source(address)
        if url is None or url.auth:
            raise Failure("the address must have the form https://vault.example.com:8200")
        self.address = f"{url.scheme}://{url.host}:{url.port or (443 if url.scheme == 'https' else 80)}"
        tls = client_context(ca) if url.scheme == "https" else None
        self._client = HttpClient(self.address, RequestLimits(), tls)
        if self._client.is_exposed:
            click.echo(
                f"aspen: the connection to {url.host} uses plain HTTP, so the token "
                "and the secrets are not encrypted",
                err=True,
            )
        self._headers = {"X-Vault-Token": token, "X-Vault-Request": "true"}

    def read(self, path: str, **query: Any) -> Any:
        """Returns the `data` of the response to a GET; None if there is nothing at `path`.

        Raises Refused for an error status, and Failure if the server is unreachable, sealed or not a Vault.
        """
        return self._get(path, query).get("data")

    def name(self) -> str:
        """Returns what tells this Vault from others: its cluster's id, since it may have many addresses."""
        with suppress(Refused):
            return str(self._get("sys/seal-status", {}).get("cluster_id") or self.address)
        return self.address

    def _get(self, path: str, query: Mapping[str, Any]) -> Mapping[str, Any]:
        target = f"/v1/{quote(path)}" + (f"?{urlencode(query)}" if query else "")
        try:
            answer = self._client.request("GET", target, self._headers)
        except errors.Unavailable as cause:
            raise Failure(f"{self.address}: {cause}", name="Unreachable") from None
        if 300 <= answer.status < 400:
            where = quoted(answer.headers.get("Location", ""))
            raise Failure(
                f"{self.address} redirects to another address", advice=f"use that address instead: {where}"
            )
        try:
            body = exact_json.loads(answer.body)
        except ValueError, RecursionError:
            body = None
        if not isinstance(body, dict):
            raise Failure(
                f"{self.address} is not Vault: it returned HTTP {answer.status} without a JSON body"
            )
        if answer.status == 503:
            raise Failure(f"{self.address} is sealed, or not ready")
        if answer.status not in (200, 404):  # a deleted version has data too
            raise Refused(answer.status, error_text(answer.body) or f"status {answer.status}")
        return body

    def object(self, path: str, **query: Any) -> Mapping[str, Any]:
        """Returns the `data` at `path` like `read`, but raises Refused (404) if there is none."""
        data = self.read(path, **query)
        if not isinstance(data, dict):
            raise Refused(404, f"{path} was not found in the source")
        return data

    def names(self, path: str) -> Sequence[str]:
        """Lists the names below `path`; directories end with '/'."""
        data = self.read(path, list="true")
        keys = data.get("keys") if isinstance(data, dict) else None
        return [key for key in keys if isinstance(key, str)] if isinstance(keys, list) else []


def read_token(file: str | None) -> str:
    """Reads the source's token from `file` ('-' is stdin), else from $VAULT_TOKEN or ~/.vault-token, else
    from a prompt.
    """
    home = Path.home() / ".vault-token"
    if file is None and "VAULT_TOKEN" not in os.environ and home.is_file():
        file = str(home)
    return read_server_token(file, "VAULT_TOKEN")
