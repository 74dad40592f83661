"""Tells the user whom a command has removed by replacing a list of people, which they may not have meant."""

from collections.abc import Mapping, Sequence

import click

from aspenfs.console.output import escape_text


def print_removals(before: Mapping[str, Sequence[str]], after: Mapping[str, Sequence[str]]) -> None:
    """Prints a line on stderr for each list that has lost names. Both arguments have lists by their title."""
    for title, names in before.items():
        if removed := [name for name in dict.fromkeys(names) if name not in after.get(title, ())]:
            click.echo(escape_text(f"removed from {title}: {', '.join(removed)}"), err=True)
