"""Sends the control requests of the commands for files/, translating the paths that users type."""

import os
import re
from collections.abc import Callable, Mapping
from typing import Any, Final

import click

from aspenfs.client.connection import ControlClient, ControlResponse
from aspenfs.console.mount_paths import path_in_cluster
from aspenfs.console.options import GlobalOptions
from aspenfs.console.output import Failure, failures
from aspenfs.formats.text import json_bytes

PATHS_HELP: Final = "A path must be in this host's mount, or begin with files/."
_IN_CLUSTER: Final = re.compile("(files|#[0-9]+)(/|$)")


def request(
    settings: GlobalOptions, method: str, on_item: Callable[[Any], None] | None = None, /, **params: Any
) -> ControlResponse:
    """Sends a request, without retries, and returns its result and items. The parameters `path` and `to` are
    translated to paths in the cluster, unless they are bytes. With `on_item`, items are passed to it as they
    arrive instead of being returned.
    """
    if any(isinstance(value, int) and value >> 63 for value in params.values()):
        raise click.UsageError("a numeric argument is too large: it must be less than 2^63")
    items: list[Any] = []

    def receive(item: Any) -> None:
        if item:  # an empty one only shows that the daemon is at work
            (on_item or items.append)(item)

    with failures(), settings.client() as client:
        for name in ("path", "to"):
            if isinstance(params.get(name), str):
                params[name] = _in_cluster(client, method, params[name])
        result = client.follow(method, receive, **params)
    return ControlResponse(result, items)


def for_json(item: Mapping[str, Any]) -> dict[str, Any]:
    return {**item, **json_bytes("path", item["path"])}


def translate(settings: GlobalOptions, method: str, given: str) -> bytes:
    """Returns the path in the cluster that `request` would send for `given`."""
    with failures(), settings.client() as client:
        return _in_cluster(client, method, given)


def _in_cluster(client: ControlClient, method: str, given: str) -> bytes:
    def is_in_trash(path: str) -> bool:
        page_has_items: set[bool] = set()
        if method.startswith("trash."):
            client.follow("trash.list", lambda item: page_has_items.add(bool(item)), path=os.fsencode(path))
        return any(page_has_items)

    path = path_in_cluster(
        client,
        given,
        _IN_CLUSTER,
        is_in_trash=is_in_trash,
        destroys=method in ("trash.empty", "trash.exempt", "files.forget"),
    )
    if not _IN_CLUSTER.match(path):
        raise Failure(f"{given!r} is not in files/", advice=PATHS_HELP, name="InvalidArgument")
    return os.fsencode(path)
