"""Serves what people guess on the command line: synonyms of commands, `help`, and mistyped names.

`LazyGroup` applies all of it to each group below `aspen`, so a command declares none of it. The words of
other programs are in `habit_table.py`.
"""

import copy
from collections.abc import Collection, Iterator
from typing import Final

import click

from aspenfs.console.properties import Property, declare, declared_by

# A synonym that a group lacks means the first one that it has. So `aspen secrets remove` means `rm`, which
# can be undone, and not `delete`.
SYNONYMS: Final = (("ls", "list"), ("rm", "remove", "delete"))


def aliases(names: Collection[str]) -> dict[str, str]:
    """Maps each synonym that a group with these commands lacks to the command that it means."""
    meanings: dict[str, str] = {}
    for kind in SYNONYMS:
        if present := [name for name in kind if name in names]:
            meanings |= {name: present[0] for name in kind if name not in names}
    return meanings


def add_hidden_commands(group: click.Group) -> None:
    """Adds the aliases and `help` to a group, and keeps them out of its help and completion."""
    added = {alias: group.commands[name] for alias, name in aliases(group.commands).items()}
    for name, command in (added | {"help": help_}).items():
        if name not in group.commands:
            group.commands[name] = copy.copy(command)
            group.commands[name].hidden = True


def commands_below(parent: click.Context) -> Iterator[click.Context]:
    """Yields each visible command at any depth, a group before its commands. It imports them all."""
    if isinstance(group := parent.command, click.Group):
        for name in group.list_commands(parent):
            if (command := group.get_command(parent, name)) and not command.hidden:
                context = click.Context(command, parent, name)
                yield context
                yield from commands_below(context)


def is_destructive(command: click.Command | None) -> bool:
    return Property.DESTRUCTIVE in declared_by(command)


def no_such_command(ctx: click.Context, name: str) -> click.UsageError:
    """Returns an error that suggests harmless commands of a similar name, or subcommands so named."""
    group = ctx.command
    assert isinstance(group, click.Group)
    names = group.list_commands(ctx)
    similar = click.NoSuchCommand(name, possibilities=[*names, *aliases(names)]).possibilities or ()
    harmless = [guess for guess in similar if not is_destructive(group.get_command(ctx, guess))]
    error = click.NoSuchCommand(name, possibilities=harmless, ctx=ctx)
    meant = {name, *aliases([name])}
    paths = (
        []
        if harmless
        else [f"\n  {below.command_path}" for below in commands_below(ctx) if below.info_name in meant]
    )
    message = f"{error.message} Did you mean:{''.join(paths)}" if paths else error.format_message()
    return click.UsageError(message, ctx)


@declare(Property.OWN_OUTPUT, Property.ANY_HOST)
@click.command("help")
@click.argument("words", nargs=-1, metavar="[COMMAND]...")
@click.pass_context
def help_(ctx: click.Context, words: tuple[str, ...]) -> None:
    """Show the help of COMMAND, as --help does."""
    context = ctx.parent or ctx
    for word in words:
        if isinstance(context.command, click.Group):  # later words are the command's arguments
            _, command, _ = context.command.resolve_command(context, [word])
            assert command is not None
            context = click.Context(command, context, word, **command.context_settings)
    click.echo(context.get_help())
