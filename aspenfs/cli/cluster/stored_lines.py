"""Names the clients whose stored lines age when a member is removed or the CA is rotated.

A mount keeps its own file up to date. A line in a CI system's variable, an image or a playbook stays as it
was printed, and the cluster cannot know which clients have one.
"""

from typing import Final

import click

from aspenfs import errors
from aspenfs.client.connection import ControlClient
from aspenfs.errors import Reason

_ROTATE: Final = "aspen client rotate NAME --overlap 7d"


def replacements(control: ControlClient) -> list[str]:
    """Returns a sentence for each kind of line, with the command that replaces it. It is empty without
    exports.
    """
    try:
        exports = control.call("export.list").result
    except errors.AspenError as error:
        if error.reason != Reason.SEALED:
            return []  # the cluster has no secrets and so no exports, or the command itself is about to fail
        return [f"for the clients that `aspen client list` shows: {_ROTATE}"]
    sentences = []
    if clients := [client for export in exports for client in export["clients"]]:
        sentences.append(f"for the clients {', '.join(clients)}: {_ROTATE}")
    # People store no line, since `aspen attach --export` fetches it.
    if names := ", ".join(export["name"] for export in exports if export.get("trust") != "login"):
        sentences.append(f"for jobs that log in to the exports {names}: aspen export line NAME")
    return sentences


def print_note(outdated: str, sentences: list[str]) -> None:
    """Prints `replacements`, after a clause that says which lines are `outdated`."""
    if sentences:
        click.echo(f"note: {outdated} must be replaced", err=True)
    for sentence in sentences:
        click.echo(f"  {sentence}", err=True)
