"""Finds the mountpoint and the URLs of the cluster that a command addresses.

A path or a URL is translated only if it is this cluster's, since another cluster may have the same names.
"""

from copy import copy
from itertools import chain
from typing import TypedDict

from aspenfs import errors
from aspenfs.console.options import GlobalOptions
from aspenfs.console.output import Failure, failures
from aspenfs.features.access.cli.requests import ask, login_in_use
from aspenfs.vfs.spellings import place_of, whole_secret


class _Places(TypedDict):
    cluster_id: str
    mountpoint: str
    urls: list[str]


def _of_node(settings: GlobalOptions, *, with_urls: bool = False) -> _Places:
    for_users = copy(settings)
    for_users.is_for_users = True
    try:
        with for_users.client() as client:
            places: _Places = client.call("setup.places", with_urls=with_urls).result
    except errors.AspenError:  # there is no daemon, or it is a client
        return {"cluster_id": "", "mountpoint": "", "urls": []}
    return places


def node_mountpoint(settings: GlobalOptions) -> str:
    """Returns where this host's node is mounted, or ""."""
    return _of_node(settings)["mountpoint"]


def mountpoint(settings: GlobalOptions) -> str:
    """Returns `node_mountpoint`, or "" if the command uses a login at another cluster."""
    login = login_in_use(settings)
    node = _of_node(settings)
    return node["mountpoint"] if login is None or login.cluster_id == node["cluster_id"] else ""


def urls(settings: GlobalOptions) -> list[str]:
    """Returns the URLs at which the members serve HTTP."""
    if login := login_in_use(settings):
        return [login.address, *chain.from_iterable(login.members.values())]
    return _of_node(settings, with_urls=True)["urls"]


def secret_at(
    settings: GlobalOptions, path: str, *, takes_field: bool = False, only_reads: bool = False
) -> str:
    """Translates secrets/PATH or a secret's file to the secret's path, unless an engine has that spelling.

    A user cannot tell a hidden engine from none. A change that may be meant for one must not reach another
    secret, so its path stays literal.
    """
    is_file = path.startswith("/")
    with failures():
        place = place_of(path, [mountpoint(settings)] if is_file else [])
    if place is None or place.tree != "secrets":  # kv/db must not turn a secret into an unencrypted key
        return path
    if not takes_field and whole_secret(place.name) != place.name:
        return path
    try:
        engine = ask(settings, "read", f"sys/internal/ui/mounts/{path.strip('/')}", {"pasted": True})["data"]
    except Failure as failure:  # the command meets any other cause again, and reports it
        return place.name if is_file and failure.reason == errors.Reason.NO_ENGINE else path
    is_safe = only_reads or engine.get("unambiguous")
    return place.name if engine.get("pasted") and is_safe else path
