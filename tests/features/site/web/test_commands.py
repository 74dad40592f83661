"""The commands that the pages show can be run as they stand."""

import re
from pathlib import Path

import click
import pytest

import aspenfs
from aspenfs.cli.aspen import aspen

SHOWN = [
    re.sub("{{.*?}}", "VALUE", line)
    for template in sorted(Path(aspenfs.__file__).parent.rglob("*.html"))
    for line in re.findall(r'(?:<code>|class="command"[^>]*>)aspen ([a-z][^<\n]*)', template.read_text())
]


@pytest.mark.parametrize("line", dict.fromkeys(SHOWN))
def test_a_command_on_a_page_has_its_arguments(line):
    command = aspen
    words = line.split()
    while isinstance(command, click.Group) and words:
        subcommand = command.get_command(click.Context(command), words[0])
        if subcommand is None:
            break
        command = subcommand
        del words[0]
    assert command is not aspen
    required = [one for one in command.params if isinstance(one, click.Argument) and one.required]
    assert len([word for word in words if not word.startswith("-")]) >= len(required)
