"""Sends a command's requests to the local daemon, or to the address of the user's login.

`prefers_login` makes that choice for all commands. There are four ways to send:

    function   sends                                  to                         returns
    ask        a request of Vault's API, by its path  login or control socket    Vault's answer
    follow     a method, such as `identity.invite`    login or control socket    the result
    report     a method, such as `access.who`         login or users' socket     the result and all items
    post       a method                               the given login only       the answer's JSON

Items are what a method streams before its result. `follow` can pass them to a callback. `report` suits the
methods that other users than the node's owner may call. Both use `post` if the command goes to a login.
"""

import os
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final

import click
from click.core import ParameterSource

from aspenfs import errors
from aspenfs.client.connection import ControlResponse
from aspenfs.console.options import GlobalOptions
from aspenfs.console.output import Failure, escape_text, failures
from aspenfs.console.properties import Property, properties_at
from aspenfs.errors import Reason
from aspenfs.features.access.cli.answers import ResolvedName, SecretsAnswer
from aspenfs.formats import exact_json
from aspenfs.host.state_directory.paths import ADDRESS_VARIABLE, logins_file
lazy from aspenfs.features.access.cli import remote, saved_logins

if TYPE_CHECKING:
    from aspenfs.features.access.cli.saved_logins import SavedLogin

_REPORT_S: Final = 600.0  # for an answer by HTTP, which has no keepalives


def ask(
    settings: GlobalOptions,
    operation: str,
    path: str,
    data: Mapping[str, Any] | None = None,
    *,
    missing: str = "",
) -> SecretsAnswer:
    """Sends a request to the daemon or by the user's login, prints its warnings and returns its answer.

    Raises Failure for an error. `missing` is the message to use if `path` does not exist.
    """
    with failures():
        try:
            response = _send(settings, operation, path, dict(data or {}))
        except errors.NotFound as error:  # mostly without a text, like Vault's 404
            cause = missing or str(error) or f"there is nothing at {path}"
            raise errors.NotFound(cause).because(error.reason) from None
    if response["errors"]:
        raise Failure("; ".join(response["errors"]))
    for warning in response["warnings"]:
        click.echo(f"aspen: {warning}", err=True)
    return response


@contextmanager
def unless_unavailable() -> Iterator[None]:
    """Suppresses the refusal of a method that the daemon lacks, as a client's does, or denies this user."""
    try:
        yield
    except Failure as failure:
        if failure.reason not in (Reason.UNKNOWN_METHOD, Reason.OWNER_ONLY_METHOD):
            raise


# The paths at which each write makes another version, key or credential.
_ADDS_ONE = re.compile(r"/(data|generate|issue)/|/(rotate|secret-id)(/|$)|auth/token/create")


def _send(settings: GlobalOptions, operation: str, path: str, data: dict[str, Any]) -> SecretsAnswer:
    if (login := login_in_use(settings)) is not None:
        try:
            login = remote.renewed(login, settings.timeout_s)
            return remote.send(login, settings.timeout_s, operation, path, data)
        except Failure as failure:
            if failure.name == errors.NotFound.__name__:  # `ask` expects it as the socket raises it
                raise errors.NotFound(failure.message).because(failure.reason) from None
            raise
    with settings.client() as client:
        # `call` resends a request if the connection is lost, which could make a second credential.
        must_not_repeat = operation == "update" and _ADDS_ONE.search(path)
        call = client.call_once if must_not_repeat else client.call
        return request_by_socket(call, operation, path, data)


def request_by_socket(
    call: Callable[..., ControlResponse], operation: str, path: str, data: dict[str, Any]
) -> SecretsAnswer:
    """Sends a request of Vault's API through `call`, a method of the control client.

    The socket's msgpack has no numbers beyond 64 bits. Data with such a number travels as JSON text instead,
    in both directions.
    """
    params: dict[str, Any] = {"operation": operation, "path": path, "data": data}
    if exact_json.long_numbers(data):
        params = {"json": exact_json.dumps_long(params)}
    response: SecretsAnswer = call("secrets.request", **params, accepts_json=True).result
    if isinstance(response.get("data"), str):
        response["data"] = exact_json.loads(response["data"])
    return response


def resolve(settings: GlobalOptions, name: str, **params: bool) -> ResolvedName | None:
    """Returns the person, token or client that a name denotes (`service/revocation.py`). Raises Failure.

    If the name denotes others too, it prints a note on each. Returns None if the method is unavailable.
    """
    resolved: ResolvedName | None = None
    with unless_unavailable():
        answer: ResolvedName | None = follow(settings, "identity.resolve", None, name=name, **params)
        resolved = answer
    for note in resolved["notes"] if resolved else ():
        click.echo(f"aspen: {escape_text(note)}", err=True)
    return resolved


def follow(settings: GlobalOptions, method: str, item: Callable[[Any], None] | None, /, **params: Any) -> Any:
    """Calls an administrator's method by the login or the control socket, and returns its result.

    `item`, if given, receives each streamed item. The request is then not resent after a lost connection.
    """
    with failures():
        if (login := login_in_use(settings)) is None:
            with settings.client() as client:
                if item:
                    return client.follow(method, item, **params)
                return client.call(method, **params).result
        answer = post(settings, login, max(_REPORT_S, settings.timeout_s), method, params)
    if item:  # by HTTP, all items arrive together with the result
        for entry in answer["items"]:
            item(entry)
    return answer["result"]


def report(settings: GlobalOptions, method: str, **params: Any) -> ControlResponse:
    """Calls a method by the login or at this host's daemon, and returns its result with all its items.

    Unlike `follow`, it takes the users' socket if the caller does not own the node.
    """
    with failures():
        if (login := login_in_use(settings)) is not None:
            answer = post(settings, login, max(_REPORT_S, settings.timeout_s), method, params)
            return ControlResponse(answer["result"], answer["items"])
        settings.is_for_users = True
        with settings.client() as client:
            return client.call(method, **params)


def post(
    settings: GlobalOptions, login: SavedLogin, timeout_s: float, method: str, params: dict[str, Any]
) -> Any:
    """Calls a method such as `account.show` below /api/v1/, and returns the whole answer. Raises Failure."""
    login = remote.renewed(login, settings.timeout_s)
    try:
        return remote.send(login, timeout_s, "update", method.replace(".", "/"), params, "/api/v1")["data"]
    except Failure as failure:
        if failure.reason == Reason.NO_ROUTE:
            failure.advice = "that member may have an older release: upgrade it, or log in at another"
        raise


def login_in_use(settings: GlobalOptions) -> SavedLogin | None:
    """Returns the saved login by which the running command is sent, or None for the local daemon."""
    if not prefers_login(settings):
        return None
    return saved_logins.load().at()


def prefers_login(settings: GlobalOptions) -> bool:
    """Whether the running command goes to the address of a login, and not to the local daemon."""
    if (context := click.get_current_context(silent=True)) is None:
        return False
    root = context.find_root()
    has_address = bool(os.environ.get(ADDRESS_VARIABLE))
    properties = properties_at(context)
    names_a_node = root.get_parameter_source("state_dir") is ParameterSource.COMMANDLINE
    if names_a_node or Property.THIS_HOST in properties:
        return False
    if has_address and Property.NODE_FIRST not in properties:
        return True
    may_have_login = has_address or os.path.exists(logins_file(os.environ))
    # A node that is merely stopped counts too, since the login may be at another cluster.
    return may_have_login and not settings.has_node
