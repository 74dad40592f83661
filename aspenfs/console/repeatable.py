"""The flag --if-missing, with which Ansible or a script can repeat a command that creates something.

Most commands send their request, and recognise the error by its reason. So several hosts may run a command at
the same time. Commands that set up a host check first, with `skip_if`.
"""

import functools
from collections.abc import Callable
from typing import Any, Final, NoReturn

import click

from aspenfs.console.output import JSON_FIELDS, Failure, print_json

_GIVEN: Final = "if missing"  # in click's `meta`
_HELP: Final = 'If it exists, leave it, print "unchanged:" on stderr, and succeed. --json gets "changed".'

_Command = Callable[..., None]


def if_missing(reason: str = "") -> Callable[[_Command], _Command]:
    """Adds the flag to a command. `reason` is that of the error which shows that the thing itself
    exists, and not merely something in its way.
    """

    def decorate(command: _Command) -> _Command:
        @click.option("--if-missing", "is_given", is_flag=True, help=_HELP)
        @functools.wraps(command)
        def repeatable(*args: Any, is_given: bool = False, **values: Any) -> None:
            if is_given:
                click.get_current_context().meta.update({_GIVEN: True, JSON_FIELDS: {"changed": True}})
            try:
                command(*args, **values)
            except Failure as failure:
                if is_given and reason and failure.reason == reason:
                    _end_unchanged(failure.message.partition(": ")[0])  # without what follows the cause
                raise

        return repeatable

    return decorate


def may_exist() -> bool:
    """Whether the running command was given --if-missing."""
    return bool(click.get_current_context().meta.get(_GIVEN))


def skip_if(exists: Callable[[], object], text: str) -> None:
    """Ends a command that was given --if-missing, if its result `exists`."""
    if may_exist() and exists():
        _end_unchanged(text)


def _end_unchanged(text: str) -> NoReturn:
    context = click.get_current_context()
    context.meta[JSON_FIELDS] = {"changed": False}
    if context.meta.get("json"):
        print_json({})
    click.echo(f"unchanged: {text}", err=True)  # a script may save stdout as a token
    context.exit()
