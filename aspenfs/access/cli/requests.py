"""Sends a command's request of Vault's API to the local daemon, or to the address of the user's login."""

import os
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final

import click
from click.core import ParameterSource

from aspenfs import errors
from aspenfs.console.options import GlobalOptions
from aspenfs.console.output import Failure, failures
from aspenfs.host import exact_json
from aspenfs.host.paths import ADDRESS_VARIABLE, logins_file

_OF_THIS_HOST: Final = ("init", "unseal", "seal", "rekey", "replace-root", "status", "guard")


def ask(
    settings: GlobalOptions,
    operation: str,
    path: str,
    data: Mapping[str, Any] | None = None,
    *,
    missing: str = "",
) -> Mapping[str, Any]:
    """Sends a request to the daemon or by the user's login, prints its warnings and returns the
    `SecretsResponse` as a dict.

    Raises Failure for an error. `missing` is the message to use if `path` does not exist.
    """
    with failures():
        try:
            response = _send(settings, operation, path, dict(data or {}))
        except errors.NotFound as error:  # mostly without a text, like Vault's 404
            raise errors.NotFound(missing or str(error) or f"there is nothing at {path}") from None
    if response["errors"]:
        raise Failure("; ".join(response["errors"]))
    for warning in response["warnings"]:
        click.echo(f"aspen: {warning}", err=True)
    return response


@contextmanager
def unless_older(refusal: str) -> Iterator[None]:
    """Suppresses the failure of a request to which daemons up to release 0.3.0 answer with `refusal`."""
    try:
        yield
    except Failure as failure:
        if refusal not in failure.message:
            raise


# The paths at which each write makes another version, key or credential.
_ADDS_ONE = re.compile(r"/(data|generate|issue)/|/(rotate|secret-id)(/|$)|auth/token/create")


def _send(settings: GlobalOptions, operation: str, path: str, data: dict[str, Any]) -> Mapping[str, Any]:
    if _may_use_login(settings):
        from aspenfs.access.cli import remote, saved_logins

        if (known := saved_logins.load().at()) is not None:
            try:
                known = remote.renewed(known, settings.timeout_s)
                return remote.send(known, settings.timeout_s, operation, path, data)
            except Failure as failure:
                if failure.name == errors.NotFound.__name__:
                    raise errors.NotFound(failure.message) from None
                raise
    with settings.client() as client:
        call = client.call_once if operation == "update" and _ADDS_ONE.search(path) else client.call
        return request_by_socket(call, operation, path, data)


def request_by_socket(
    call: Callable[..., Any], operation: str, path: str, data: dict[str, Any]
) -> Mapping[str, Any]:
    """Sends a request through a method of the control client. Long numbers travel as JSON in both ways."""
    params: dict[str, Any] = {"operation": operation, "path": path, "data": data}
    if numbers := exact_json.long_numbers(data):
        # A daemon of release 0.3.0 ignores `json`. It rounds the fractions, or refuses this operation.
        is_packable = all(isinstance(number, float) for number in numbers)
        plain = params if is_packable else {"operation": f"{operation} with an integer beyond 64 bits"}
        params = plain | {"json": exact_json.dumps(params)}
    response: dict[str, Any] = call("secrets.request", **params, accepts_json=True).result
    if isinstance(response.get("data"), str):
        response["data"] = exact_json.loads(response["data"])
    return response


def _may_use_login(settings: GlobalOptions) -> bool:
    """Whether the running command is one of `aspen secrets` that goes to the address of a login."""
    context = click.get_current_context(silent=True)
    if context is None or context.command_path.split()[1:2] != ["secrets"]:
        return False
    return context.command_path.split()[2] not in _OF_THIS_HOST and prefers_login(settings)


def prefers_login(settings: GlobalOptions) -> bool:
    """Whether a command goes to the address of a login. It never does so in place of a node of the user's
    that is merely stopped, since the login may be at another cluster.
    """
    root = click.get_current_context().find_root()
    if root.get_parameter_source("state_dir") is ParameterSource.COMMANDLINE:
        return False
    if os.environ.get(ADDRESS_VARIABLE):
        return True
    if not os.path.exists(logins_file(os.environ)):
        return False
    directory = settings.directory
    return not any(os.access(path, os.W_OK) for path in (directory.control_socket, directory.lock))
