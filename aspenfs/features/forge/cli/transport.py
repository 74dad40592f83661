"""Sends the methods for all users to the address of the user's login, or else to this host's daemon."""

import os
from binascii import a2b_base64
from copy import copy
from typing import Any

from aspenfs.client.connection import ControlResponse
from aspenfs.console.options import GlobalOptions
from aspenfs.console.output import failures
from aspenfs.features.access.cli.requests import login_in_use, post


def _for_users(settings: GlobalOptions) -> GlobalOptions:
    changed = copy(settings)
    changed.is_for_users = True
    return changed


def uses_own_node(settings: GlobalOptions) -> bool:
    """Whether the command goes to a node of the user's own."""
    with failures():
        return login_in_use(settings) is None and _for_users(settings).socket_path == settings.socket_path


def request(settings: GlobalOptions, method: str, /, *, wait_s: float = 0, **params: Any) -> Any:
    """Calls a method such as `account.show`, and returns its result. Raises Failure."""
    timeout_s = max(wait_s, settings.timeout_s)
    with failures():
        if (login := login_in_use(settings)) is None:
            with _for_users(settings).client(timeout_s=timeout_s) as client:
                return client.call(method, **params).result
        return post(settings, login, timeout_s, method, params)["result"]


def request_once(
    settings: GlobalOptions, method: str, wait_s: float, params: dict[str, Any]
) -> ControlResponse:
    """Calls a method of the tracker, and returns its result and items. Raises Failure.

    It never retries, because that could open a second issue.
    """
    with failures():
        if (login := login_in_use(settings)) is None:
            return follow(_for_users(settings), method, wait_s, params)
        answer = post(settings, login, max(wait_s, settings.timeout_s), method, params)
    items = [a2b_base64(item["base64"]) if "base64" in item else item for item in answer["items"]]
    return ControlResponse(answer["result"], items)


def follow(settings: GlobalOptions, method: str, wait_s: float, params: dict[str, Any]) -> ControlResponse:
    """Calls a method like `request_once`, but always on the socket that `settings` choose."""
    items: list[Any] = []
    with failures(), settings.client(timeout_s=max(wait_s, settings.timeout_s)) as client:
        return ControlResponse(client.follow(method, items.append, **params), items)


def clone_address(settings: GlobalOptions, name: str, kind: str | None = None) -> str:
    """Returns the URL of a repository at the user's login, or else its path in this host's mount."""
    with failures():
        login = login_in_use(settings)
    if login is not None:
        top = login.address
    elif uses_own_node(settings):
        top = request(settings, "status")["mountpoint"]
    else:
        top = request(settings, "forge.mountpoint")
    if not top and kind != "pijul":  # the member has no mount
        return f"aspen://{name.removesuffix('.git')}"
    return os.path.join(top, "forge", name.removesuffix(".git") + ("" if kind == "pijul" else ".git"))
