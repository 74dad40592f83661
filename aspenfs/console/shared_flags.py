"""Lets --yes, --limit and --json work on each command where they make sense, so a script need not look.

`LazyGroup` applies it to every command below `aspen`. Each start of `aspen` imports this module.
"""

import functools
import sys
from contextlib import redirect_stdout
from typing import Any, Final

import click

from aspenfs.console.output import print_json
from aspenfs.console.properties import Property, declared_by

# Maps the name of a parameter to the flags that it also has.
_SPELLINGS: Final = {"yes": ("-y",), "count": ("--limit",)}


def may_get_foreign_flags(command: click.Command) -> bool:
    """Whether a flag may be meant for the program that it runs, as the -y after `apt-get upgrade` is.

    Such a command must refuse a flag that it lacks, or else the program would silently run without it.
    """
    takes_program = any(
        isinstance(param, click.Argument) and param.name == "command" for param in command.params
    )
    return takes_program and command.context_settings.get("allow_interspersed_args", True)


def add_shared_flags(command: click.Command) -> None:
    """Adds what a command lacks. A second call changes nothing."""
    if may_get_foreign_flags(command):
        return
    flags = {flag for param in command.params for flag in param.opts}
    for param in command.params:
        if isinstance(param, click.Option):
            param.opts += [flag for flag in _SPELLINGS.get(str(param.name), ()) if flag not in flags]
    if "--yes" not in flags:  # it asks for no confirmation
        command.params.append(click.Option(["--yes", "-y"], is_flag=True, hidden=True, expose_value=False))
    if "--json" not in flags and Property.OWN_OUTPUT not in declared_by(command):
        _confirm_by_json(command)


def _confirm_by_json(command: click.Command) -> None:
    """Gives --json to a command that prints no data. Its remarks then go to stderr, and it prints {}."""
    run = command.callback
    assert run is not None

    @functools.wraps(run)
    def confirming(*args: Any, as_json: bool = False, **values: Any) -> None:
        if not as_json:
            run(*args, **values)
            return
        click.get_current_context().meta["json"] = True  # for errors
        with redirect_stdout(sys.stderr):
            run(*args, **values)
        print_json({})

    command.callback = confirming
    command.params.append(click.Option(["--json", "as_json"], is_flag=True, hidden=True))
