"""Sends the methods for all users to the address of the user's login, or else to this host's daemon."""

import os
from binascii import a2b_base64
from copy import copy
from typing import TYPE_CHECKING, Any

from aspenfs.access.cli.requests import prefers_login
from aspenfs.client.connection import ControlResponse
from aspenfs.console.options import GlobalOptions
from aspenfs.console.output import failures

if TYPE_CHECKING:
    from aspenfs.access.cli.saved_logins import SavedLogin


def _login(settings: GlobalOptions) -> "SavedLogin | None":
    if not prefers_login(settings):
        return None
    from aspenfs.access.cli import saved_logins

    return saved_logins.load().at()


def _for_users(settings: GlobalOptions) -> GlobalOptions:
    changed = copy(settings)
    changed.is_for_users = True
    return changed


def uses_own_node(settings: GlobalOptions) -> bool:
    """Whether the command goes to a node of the user's own, which may be of an earlier release."""
    with failures():
        return _login(settings) is None and _for_users(settings).socket_path == settings.socket_path


def request(settings: GlobalOptions, method: str, /, *, wait_s: float = 0, **params: Any) -> Any:
    """Calls a method such as `account.show`, and returns its result. Raises Failure."""
    timeout_s = max(wait_s, settings.timeout_s)
    with failures():
        if (login := _login(settings)) is None:
            with _for_users(settings).client(timeout_s=timeout_s) as client:
                return client.call(method, **params).result
        return _post(settings, login, timeout_s, method, params)["result"]


def request_once(
    settings: GlobalOptions, method: str, wait_s: float, params: dict[str, Any]
) -> ControlResponse:
    """Calls a method of the tracker, and returns its result and items. Raises Failure.

    It never retries, because that could open a second issue.
    """
    with failures():
        if (login := _login(settings)) is None:
            return follow(_for_users(settings), method, wait_s, params)
        answer = _post(settings, login, max(wait_s, settings.timeout_s), method, params)
    items = [a2b_base64(item["base64"]) if "base64" in item else item for item in answer["items"]]
    return ControlResponse(answer["result"], items)


def follow(settings: GlobalOptions, method: str, wait_s: float, params: dict[str, Any]) -> ControlResponse:
    """Calls a method like `request_once`, but always on the socket that `settings` choose."""
    items: list[Any] = []
    with failures(), settings.client(timeout_s=max(wait_s, settings.timeout_s)) as client:
        return ControlResponse(client.follow(method, items.append, **params), items)


def _post(
    settings: GlobalOptions, login: "SavedLogin", timeout_s: float, method: str, params: dict[str, Any]
) -> Any:
    from aspenfs.access.cli import remote

    login = remote.renewed(login, settings.timeout_s)
    return remote.send(login, timeout_s, "update", method.replace(".", "/"), params, "/api/v1")["data"]


def clone_address(settings: GlobalOptions, name: str) -> str:
    """Returns the URL of a repository at the user's login, or else its path in this host's mount."""
    with failures():
        login = _login(settings)
    if login is not None:
        top = login.address
    elif uses_own_node(settings):
        top = request(settings, "status")["mountpoint"]
    else:
        top = request(settings, "forge.mountpoint")
    return os.path.join(top, "forge", name.removesuffix(".git") + ".git")
