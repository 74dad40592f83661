"""The properties that the commands of the whole tree declare, by their effects."""

from types import SimpleNamespace

import click
import pytest

from aspenfs.cli.aspen import aspen
from aspenfs.console.guesses import commands_below
from aspenfs.console.properties import PLACES, Property, declared_by
from aspenfs.features.access.cli.requests import prefers_login


@pytest.fixture(scope="module")
def commands():
    return {one.command_path[6:]: one for one in commands_below(click.Context(aspen, info_name="aspen"))}


def test_no_command_declares_a_property_that_has_no_effect_there(commands):
    for line, context in commands.items():
        declared = declared_by(context.command)
        assert not declared >= {Property.THIS_HOST, Property.NODE_FIRST}, line
        if " " in line:
            assert not declared & {Property.FOR_USERS, Property.MAKES_NODE}, line


@pytest.mark.parametrize(
    ("line", "with_node", "without_node"),
    [("secrets get", True, True), ("secrets unseal", False, False), ("identity list", False, True)],
)
def test_a_command_or_its_group_decides_between_node_and_login(
    commands, monkeypatch, line, with_node, without_node
):
    monkeypatch.setenv("ASPEN_ADDRESS", "https://127.0.0.1:1")
    with commands[line]:
        assert prefers_login(SimpleNamespace(has_node=True)) == with_node
        assert prefers_login(SimpleNamespace(has_node=False)) == without_node


def test_the_help_of_each_command_says_once_whether_it_needs_a_member(commands):
    for line, context in commands.items():
        if not isinstance(context.command, click.Group):
            shown = " ".join(context.get_help().split())
            assert sum(map(shown.count, {*PLACES.values()})) == 1, line
    for line in ("kv watch", "forge gc", "secrets unseal", "member list"):
        assert "needs a member:" in commands[line].command.help
    for line in ("kv get", "forge reflog", "secrets policy put"):
        assert commands[line].command.help.endswith("after `aspen login`.")
