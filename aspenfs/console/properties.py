"""The properties of a command that shared code asks for. Each command declares its own, above its definition:

    @declare(Property.THIS_HOST)
    @click.command()
    def unseal() -> None: ...

A group's properties hold for all commands below it. Each start of `aspen` imports this module.
"""

from collections.abc import Callable
from enum import Enum, auto
from typing import Final, TypeVar

import click

C = TypeVar("C", bound=click.Command)

_ATTRIBUTE: Final = "aspen_properties"  # of a click command, so that the copy for an alias has it too


class Property(Enum):
    FOR_USERS = auto()
    """A user who does not own the node connects to the users' socket. It counts only at the top level."""
    MAKES_NODE = auto()
    """It makes a new node, so it does not look for the systemd unit's. It counts only at the top level."""
    THIS_HOST = auto()
    """It works on this host's member, whatever logins there are."""
    NODE_FIRST = auto()
    """A node of the user's own comes before $ASPEN_ADDRESS, as in release 0.5.0."""
    DESTRUCTIVE = auto()
    """It removes or overwrites data, or ends access or service. No guess names, runs or completes it."""
    OWN_OUTPUT = auto()
    """It prints a file or a protocol, or hands the terminal to another program, so it takes no --json."""


def declare(*properties: Property) -> Callable[[C], C]:
    """Returns a decorator that gives a command or a group these properties."""

    def decorate(command: C) -> C:
        setattr(command, _ATTRIBUTE, declared_by(command).union(properties))
        return command

    return decorate


def declared_by(command: click.Command | None) -> frozenset[Property]:
    """Returns a command's own properties, without those of its groups."""
    return getattr(command, _ATTRIBUTE, frozenset())


def properties_at(context: click.Context | None) -> frozenset[Property]:
    """Returns the properties of a context's command, with those of its groups."""
    if context is None:
        return frozenset()
    return declared_by(context.command) | properties_at(context.parent)
