"""Prints the daemon's remarks on roles: those of guests that have no effect, and names of two groups."""

from collections.abc import Mapping
from typing import Any

import click

from aspenfs.console.output import escape_text


def print_role_remarks(answer: Mapping[str, Any]) -> None:
    for note in answer.get("group_notes", ()):
        click.echo(f"aspen: {escape_text(note)}", err=True)
    for share in answer.get("missing_shares", ()):
        cause = escape_text(share["cause"])
        click.echo(f"aspen: warning: {cause}. An administrator can run:\n  {share['command']}", err=True)
