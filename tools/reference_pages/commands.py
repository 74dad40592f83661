"""The page of all commands, from their help."""

import inspect
import re
from collections.abc import Iterator

import click

from aspenfs.cli.aspen import SECTIONS, aspen
from aspenfs.console.guesses import commands_below
from aspenfs.console.output import EXIT_CODES_HELP
from tools.reference_pages.markdown import escaped, prose, table, verbatim

_SHARED_MIN = 20  # an option that this many commands have is explained only once
_NO_BOUND = re.compile(r"(\d+)<=x<=\d{10,}")

Option = tuple[str, str]  # its flags, and its help


def blocks() -> Iterator[str]:
    top = click.Context(aspen, info_name="aspen")
    commands = list(commands_below(top))
    options = [option for context in commands for option in _options(context)]
    shared = sorted({option for option in options if options.count(option) >= _SHARED_MIN})
    yield "# Commands"
    yield prose("""This page has the help of every command, as `aspen help COMMAND` and `man aspen` show it.
        For `mount.aspen`, see [mount options](mount-options.md).""")
    links = (", ".join(f"[{name}](#aspen-{name})" for name in section) for section in SECTIONS.values())
    yield table(("subject", "commands"), zip(SECTIONS, links, strict=True))
    yield from _command(top, shared)
    yield from _paragraphs(EXIT_CODES_HELP)
    yield "Many commands share these options, and name them in their usage line:"
    yield _option_table(shared)
    for context in commands:
        yield from _command(context, shared)


def _command(context: click.Context, shared: list[Option]) -> Iterator[str]:
    command, path, options = context.command, context.command_path, _options(context)
    own = [option for option in options if option not in shared]
    usage = [f"[{option[0]}]" for option in options if option in shared]
    usage += [piece for piece in command.collect_usage_pieces(context) if own or piece != "[OPTIONS]"]
    yield f"{'###' if path.count(' ') > 1 else '##'} {path}"
    yield prose(f"`{' '.join([path, *usage])}`")
    yield from _paragraphs((command.help or "").partition("\f")[0])
    yield _option_table(own)
    yield from _paragraphs((command.epilog or "").replace(EXIT_CODES_HELP, ""))


def _options(context: click.Context) -> list[Option]:
    options = (one for one in context.command.params if isinstance(one, click.Option))
    return [record for one in options if (record := one.get_help_record(context))]


def _option_table(options: list[Option]) -> str:
    rows = ((f"`{flags}`", escaped(_NO_BOUND.sub(r"x>=\1", text))) for flags, text in options)
    return table(("option", "meaning"), rows)


def _paragraphs(text: str) -> Iterator[str]:
    """As in click, a paragraph that begins with a backspace keeps its lines."""
    for paragraph in map(str.strip, inspect.cleandoc(text).split("\n\n")):
        first, *lines = paragraph.split("\n")
        yield verbatim(lines) if first == "\b" else prose(escaped(paragraph))
