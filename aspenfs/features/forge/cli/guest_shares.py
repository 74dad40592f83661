"""Warns of the roles of guests that have no effect, as the daemon has reported them."""

from collections.abc import Mapping
from typing import Any

import click

from aspenfs.console.output import escape_text


def warn_of_missing_shares(answer: Mapping[str, Any]) -> None:
    for share in answer.get("missing_shares", ()):
        cause = escape_text(share["cause"])
        click.echo(f"aspen: warning: {cause}. An administrator can run:\n  {share['command']}", err=True)
