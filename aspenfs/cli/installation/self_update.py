"""`aspen self-update`: runs the installer of the cluster from which the portable `aspen` was installed.

It stands in for the pasted line, and gives the installer the same names (`features/setup/web/installer.py`).
"""

import json
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final

import click

from aspenfs import errors
from aspenfs.console.options import GlobalOptions
from aspenfs.console.output import EXIT_CODES_HELP, EXIT_UNREACHABLE, Failure, failures
from aspenfs.console.properties import Property, declare
from aspenfs.features.access.core.logins.login_address import INSTALLER_PATH
from aspenfs.host.installation import installed
from aspenfs.outgoing.command_client import HttpClient, RequestLimits
from aspenfs.outgoing.tls import client_context

_PASTE_AGAIN: Final = "if its address or its CA has changed, paste the line of its page /account again"


@declare(Property.ANY_HOST)
@click.command("self-update", epilog=EXIT_CODES_HELP)
@click.pass_obj
def self_update(settings: GlobalOptions) -> None:
    """Replace the portable `aspen` by the one that its cluster serves now. Nothing else updates it.

    It uses the address and the CA of the line that installed it, wherever you have logged in since.
    """
    with failures():
        address, authority = _source()
        limits = RequestLimits(settings.timeout_s, settings.timeout_s, attempts_max=1)
        with closing(HttpClient(address, limits, client_context(ca_pem=authority))) as client:
            fetch = partial(_fetch, client, address)
            names = {"__name__": "installer", "u": address, "a": authority, "g": fetch}
            exec(fetch(INSTALLER_PATH), names)
            update = names["update"]
            assert callable(update)
            update(installed.LOCATION)


def _source() -> tuple[str, str]:
    """Returns the address that the installer has recorded, and its CA as PEM, or "" for the system's CAs."""
    if not installed.is_portable():
        raise Failure(
            "this is a full installation, which cannot be updated from a cluster",
            advice="upgrade it the way you installed it: with the package manager, pip or its checkout",
        )
    try:
        source = json.loads(Path(installed.LOCATION, "source.json").read_bytes())
    except FileNotFoundError, NotADirectoryError:
        raise Failure(
            "this `aspen` was downloaded as a file, so it has no cluster to update from",
            advice="download /aspen/aspen.pyz from a member again",
        ) from None
    return source["address"], source["authority"]


def _fetch(client: HttpClient, address: str, path: str) -> bytes:
    try:
        answer = client.request("GET", path, {})
    except errors.Unavailable as error:
        cause = f"{address}: {error}"
        raise Failure(cause, advice=_PASTE_AGAIN, exit_code=EXIT_UNREACHABLE, name="Unreachable") from None
    if answer.status != 200:
        raise Failure(
            f"{address} returned status {answer.status} instead of the `aspen` program",
            advice="that member may be in the middle of an upgrade, or have a release before 0.9.0",
        )
    if answer.headers.get_content_type() == "text/html":
        raise Failure(
            f"{address} returned a web page instead of the `aspen` program",
            advice="its proxy must forward /aspen/",
        )
    return answer.body
