"""Sends the control requests of `aspen quota` and `aspen trash`, translating the paths that users type."""

import os
import re
from collections.abc import Callable, Mapping
from typing import Any, Final

import click

from aspenfs.client.connection import ControlClient, ControlResponse
from aspenfs.console.options import GlobalOptions
from aspenfs.console.output import Failure, failures
from aspenfs.text import json_bytes

PATHS_HELP: Final = "A path is one in this host's mount, or begins with files/."
_IN_CLUSTER: Final = re.compile("(files|#[0-9]+)(/|$)")


def request(
    settings: GlobalOptions, method: str, on_item: Callable[[Any], None] | None = None, /, **params: Any
) -> ControlResponse:
    """Sends a request, without retries, and returns its result and items. The parameters `path` and `to` are
    translated to paths in the cluster. With `on_item`, items are passed to it as they arrive instead of being
    returned.
    """
    if any(isinstance(value, int) and value >> 63 for value in params.values()):
        raise click.UsageError("that number is too large")
    items: list[Any] = []

    def receive(item: Any) -> None:
        if item:  # an empty one only shows that the daemon is at work
            (on_item or items.append)(item)

    with failures(), settings.client() as client:
        for name in ("path", "to"):
            if params.get(name) is not None:
                params[name] = os.fsencode(_in_cluster(client, params[name]))
        result = client.follow(method, receive, **params)
    return ControlResponse(result, items)


def for_json(item: Mapping[str, Any]) -> dict[str, Any]:
    return {**item, **json_bytes("path", item["path"])}


def _in_cluster(client: ControlClient, given: str) -> str:
    if not _IN_CLUSTER.match(path := path_in_cluster(client, given, _IN_CLUSTER)):
        raise Failure(f"{given!r} is not in files/", advice=PATHS_HELP, name="InvalidArgument")
    return path


def path_in_cluster(client: ControlClient, given: str, trees: re.Pattern[str]) -> str:
    """Translates a path that a user typed to one that begins with its tree, unless `trees` matches it.
    Returns "" for one outside the mount. It need not exist. Its last component is not followed, because a
    symbolic link can be restored too.
    """
    path = given and os.path.normpath(given)  # an unset shell variable must not mean the working directory
    if given and not trees.match(given):
        status = client.call("status").result
        above, name = os.path.split(os.path.abspath(given))
        below = os.path.relpath(os.path.join(os.path.realpath(above), name), status["mountpoint"])
        is_outside = below.split("/")[0] == ".."
        path = "" if is_outside else os.path.normpath(os.path.join(status["subtree"], below)).lstrip("/")
    return path
