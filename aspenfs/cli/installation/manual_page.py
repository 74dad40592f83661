"""Generates the manual page aspen(1) from the help of all commands."""

import inspect
from collections.abc import Iterator
from functools import cache
from typing import Final

import click

from aspenfs.console.guesses import commands_below
from aspenfs.console.output import EXIT_CODES_HELP
lazy from aspenfs.cli.aspen import aspen

_ESCAPES: Final = str.maketrans({"\\": r"\e", "-": r"\-", "'": r"\(aq", "`": r"\(ga", '"': r"\(dq"})


@cache
def manual_page() -> str:
    """Returns the page in the format of man(7). It imports every command."""
    top = click.Context(aspen, info_name="aspen")
    lines = [
        '.TH ASPEN 1 "" "aspenfs" "User Commands"',
        ".nh",
        ".ad l",
        ".SH NAME",
        r"aspen \- set up, use and examine an aspenfs cluster",
        ".SH DESCRIPTION",
        *_description(top),
        ".SH COMMANDS",
        *_commands(top),
        ".SH EXIT STATUS",
        *_paragraphs(EXIT_CODES_HELP),
        ".SH SEE ALSO",
        ".BR mount.aspen (8)",
        ".PP",
        "The manual is in docs/ of the source, or with the Debian package in /usr/share/doc/aspenfs/docs.",
    ]
    return "\n".join(lines) + "\n"


def _commands(parent: click.Context) -> Iterator[str]:
    """Yields a subsection for each command below `parent`, at any depth."""
    for context in commands_below(parent):
        yield f".SS {_escaped(context.command_path)}"
        yield from _description(context)


def _description(context: click.Context) -> Iterator[str]:
    command = context.command
    yield f".B {_escaped(context.command_path)}"
    yield _escaped(" ".join(command.collect_usage_pieces(context)))
    yield from _paragraphs((command.help or "").partition("\f")[0])
    for parameter in command.params:
        if isinstance(parameter, click.Option) and (record := parameter.get_help_record(context)):
            usage, help_text = record
            yield from (".TP", f".B {_escaped(usage)}", _escaped(" ".join(help_text.split())))
    yield from _paragraphs((command.epilog or "").replace(EXIT_CODES_HELP, ""))


def _paragraphs(text: str) -> Iterator[str]:
    """Yields the paragraphs of a help text. As in click, one that begins with a backspace keeps its lines."""
    for paragraph in filter(str.strip, inspect.cleandoc(text).split("\n\n")):
        yield ".PP"
        if paragraph.lstrip().startswith("\b"):
            yield from (".nf", *map(_escaped, paragraph.strip().splitlines()[1:]), ".fi")
        else:
            yield _escaped(" ".join(paragraph.split()))


def _escaped(line: str) -> str:
    text = "".join(char if char.isascii() else rf"\[u{ord(char):04X}]" for char in line.translate(_ESCAPES))
    return rf"\&{text}" if text.startswith(".") else text
