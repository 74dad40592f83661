"""Each command and option that the help, a message, a page or the manual names exists."""

import ast
import re
from pathlib import Path

import click
import pytest

from aspenfs.cli.aspen import aspen

ROOT = Path(__file__).resolve().parents[2]
# A command stands in backticks, or else begins a line, a prompt, a step of a script or a piece of advice.
QUOTED = re.compile(r"`(?:sudo )?aspen\s([^`]+)`")
BARE = re.compile(r"(?:^ *|[$#|;&:] |\$\(|>|  |sudo )aspen ([^ `\n][^`\n]*)", re.MULTILINE)
END = re.compile(r"  |[|;&<>#(),]|[.:](?: |$)| -- ")
NOT_ABOUT_COMMANDS = ("adding-a-tree.md", "architecture.md")  # an invented feature, and a diagram
WORD = re.compile(r"[a-z][a-z-]*")
OPTION = re.compile(r"(--[a-z][a-z0-9-]*|-\w)(=.*)?")


def strings_in(source):
    """Yields the string literals of a module, with VALUE for each inserted part."""
    pending = [ast.parse(source)]
    while pending:
        node = pending.pop()
        if isinstance(node, ast.JoinedStr):
            yield "".join(part.value if isinstance(part, ast.Constant) else "VALUE" for part in node.values)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield node.value
        else:
            pending += ast.iter_child_nodes(node)


def lines_in(path):
    content = path.read_text()
    if "aspen " not in content or path.name in NOT_ABOUT_COMMANDS:
        return
    for text in strings_in(content) if path.suffix == ".py" else [content]:
        yield from (" ".join(found.split()) for found in QUOTED.findall(text))
        yield from BARE.findall(re.sub(r" *\\\n>? *", " ", text))


def unknown_word(line):
    """Returns the first word after `aspen` that should be a command or an option, and is neither."""
    unquoted = re.sub(r"""'[^']*'|"[^"]*\"""", "VALUE", line)
    words = iter(END.split(unquoted)[0].split())
    context = click.Context(aspen, info_name="aspen")
    for word in words:
        command = context.command
        is_group = isinstance(command, click.Group)
        if named := OPTION.fullmatch(word):
            options = [
                one for one in command.get_params(context) if named[1] in one.opts + one.secondary_opts
            ]
            if not options:
                return word
            if not options[0].is_flag and not named[2]:
                next(words, None)
        elif is_group and WORD.fullmatch(word):
            below = command.get_command(context, word)
            if below is None:
                return word
            context = click.Context(below, context, word)
        elif is_group:
            break  # a placeholder stands for the command
    return None


@pytest.mark.parametrize(
    ("line", "word"),
    [
        ("kv rolback a", "rolback"),
        ("--state-dir a kv rollback 'a --b' --befor 3", "--befor"),
        ("kv ls -l", None),
    ],
)
def test_a_wrong_word_is_found(line, word):
    assert unknown_word(line) == word


@pytest.mark.parametrize("pattern", ["aspenfs/**/*.py", "aspenfs/**/*.html", "docs/**/*.md", "README.md"])
def test_each_named_command_and_option_exists(pattern):
    named = [(path.relative_to(ROOT), line) for path in ROOT.glob(pattern) for line in lines_in(path)]
    wrong = [f"{path}: {word} in: aspen {line}" for path, line in named if (word := unknown_word(line))]
    assert named
    assert not wrong, "\n".join(wrong)


@pytest.mark.parametrize("task", ["invite", "share", "deploy", "undo"])
def test_the_top_page_has_a_command_for_each_everyday_task(task):
    assert re.search(rf"(?m)^  {task} .*  aspen ", aspen.epilog)
