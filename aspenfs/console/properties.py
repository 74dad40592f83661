"""The properties of a command that shared code asks for. Each command declares its own, above its definition:

    @declare(Property.THIS_HOST)
    @click.command()
    def unseal() -> None: ...

A group's properties hold for all commands below it. Each start of `aspen` imports this module.
"""

from collections.abc import Callable
from enum import Enum, auto
from typing import Final

import click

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
    RESTORES_FILES = auto()
    """It is root's way to bring files back. A user who cannot reach it is sent to `aspen files`."""
    OWN_OUTPUT = auto()
    """It prints a file or a protocol, or hands the terminal to another program, so it takes no --json."""
    BY_LOGIN = auto()
    """It works on a member, and by `aspen login`."""
    LOGIN_WITHOUT_NODE = auto()
    """It works on a member, and uses a login only on a host without any node."""
    ANY_MOUNT = auto()
    """It works on a member, and on a host with a client mount."""
    ANY_HOST = auto()
    """It needs no member, or makes one."""
    NEEDS_MEMBER = auto()
    """It needs a member although its group does not. That is also the default at the top level."""


# The properties that say where a command works, each with the last sentence of its help. The first one wins.
PLACES: Final = {
    Property.ANY_HOST: "This command needs no existing member on this host.",
    Property.THIS_HOST: "This command needs a member: run it on one.",
    Property.NEEDS_MEMBER: "This command needs a member: run it on one.",
    Property.ANY_MOUNT: "This command needs a member or a client mount on this host.",
    Property.LOGIN_WITHOUT_NODE: "This command works on a member, or without a node after `aspen login`.",
    Property.BY_LOGIN: "This command works on a member, and elsewhere after `aspen login`.",
}


def place_of(properties: frozenset[Property]) -> Property:
    """Returns where a command works that has these properties, with those of its groups."""
    return next((place for place in PLACES if place in properties), Property.NEEDS_MEMBER)


def declare[C: click.Command](*properties: Property) -> Callable[[C], C]:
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
