"""Prints text tables with a header and aligned columns."""

from collections.abc import Sequence

import click

Row = Sequence[str]


def print_table(head: Row, rows: Sequence[Row], *, empty: str = "", indent: str = "") -> None:
    """Prints the header and the rows in aligned columns. Without rows, prints only the message `empty`, if
    given.
    """
    if not rows:
        if empty:
            click.echo(indent + empty)
        return
    for line in aligned([head, *rows]):
        click.echo(indent + line)


def aligned(rows: Sequence[Row]) -> list[str]:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = ("  ".join(map(str.ljust, row, widths)) for row in rows)
    return [line.rstrip() for line in lines]
