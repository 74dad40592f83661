"""Translates a command line that click has refused, by `habit_table.py`.

For example, Vault's `read PATH` becomes `aspen secrets read PATH`. "Ours" is the spelling of `aspen`.

A line that parses never gets here, so it keeps its meaning and does not pay for this import. A translation
never runs a destructive command, but only names it.
"""

import shlex
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

import click

from aspenfs.console.guesses import SYNONYMS, is_destructive
from aspenfs.console.habit_table import HABITS, VAULT_KV, VAULT_KV_FLAGS, Habit, spelled_out
from aspenfs.console.path_types import FROM_BRANCH, FROM_ORIGIN, PathType, Use
from aspenfs.console.shared_flags import may_get_foreign_flags

# As in gh, these commands of `aspen patch` mean the current branch if they get no argument.
_BY_CURRENT_BRANCH: Final = frozenset({"create", "show", "diff", "comment", "edit", "ready", "merge"})


@dataclass
class _Line:
    """The words after a command's name, in our spelling."""

    options: list[str] = field(default_factory=list)
    arguments: list[str] = field(default_factory=list)
    named: dict[str, str] = field(default_factory=dict)  # arguments that came as flags, by their names
    is_changed: bool = False

    def words(self) -> list[str]:
        needs_dashes = any(map(_is_flag, self.arguments))
        return [*self.options, *(["--"] if needs_dashes else []), *self.arguments]


def translate(root: click.Context, typed: Sequence[str], error: click.UsageError) -> list[str] | None:
    """Returns the words to run in place of those that have caused `error`, or None if the error stands.

    Raises UsageError that only suggests our command, if that is destructive or does not mean quite the same.
    """
    top = _read(root, typed)
    words = top.arguments
    if words[:1] == ["help"]:
        words = [*words[1:], "--help"]
    renamed = _with_our_command(root, words)
    context, rest = _resolve(root, renamed)
    _refuse_vault_kv(context, rest)
    if isinstance(context.command, click.Group):  # click shows its help, or refuses the next word
        return [*top.options, *renamed] if top.is_changed or renamed != words else None
    line = _read(context, rest)
    if line.is_changed and may_get_foreign_flags(context.command):
        return None
    is_changed = top.is_changed or line.is_changed or renamed != words
    if is_destructive(context.command):
        wants_help = "-h" in line.options or "--help" in line.options
        if is_changed and not wants_help:
            ours = shlex.join([*top.options, *_names(context), *line.words()])
            raise _suggesting(context, "That has a different syntax here, so nothing was done.", [ours])
    elif _means_current_branch(context, line):
        line.arguments = [*(line.arguments or [FROM_ORIGIN]), FROM_BRANCH]
        is_changed = True
    elif _lacks_repository(context.command, line):
        line.arguments.insert(0, FROM_ORIGIN + "".join(line.arguments[:1]))
        is_changed = True
    is_login_by_fields = _names(context) == ["login"] and any("=" in word for word in line.arguments)
    if is_changed and not is_login_by_fields:
        return [*top.options, *_names(context), *line.words()]
    for spelling, habit in _spellings():
        # Another program may have a command of this name, with other arguments.
        if spelling == _canonical(_names(context)):
            raise _suggesting(context, error.format_message(), habit.ours)
    return None


def _suggesting(context: click.Context, cause: str, ours: Iterable[str]) -> click.UsageError:
    lines = "".join(f"\n  {spelled_out(command)}" for command in ours)
    return click.UsageError(f"{cause} Did you mean:{lines}", context)


def _spellings() -> Iterator[tuple[list[str], Habit]]:
    """Yields the words of each spelling in the table, with its habit."""
    for habits in HABITS.values():
        for habit in habits:
            yield from ((spelling.split(), habit) for spelling in habit.typed.split(", "))


def _canonical(words: Iterable[str]) -> list[str]:
    """Replaces each synonym with the first of its kind."""
    return [next((kind[0] for kind in SYNONYMS if word in kind), word) for word in words]


def _names(context: click.Context) -> list[str]:
    """Returns the words of a command without `aspen`, such as ["kv", "get"]."""
    return [*_names(context.parent), str(context.info_name)] if context.parent else []


def _is_within(context: click.Context, command: str) -> bool:
    words = _canonical(command.split())
    return _canonical(_names(context))[: len(words)] == words


def _is_flag(word: str) -> bool:
    return word.startswith("-") and word != "-"


def _resolve(root: click.Context, words: Sequence[str]) -> tuple[click.Context, list[str]]:
    """Returns the last command or group that the words name, and the words after it."""
    context = root
    rest = list(words)
    while rest and isinstance(context.command, click.Group):
        command = context.command.get_command(context, rest[0])
        if command is None:
            break
        context = click.Context(command, context, rest.pop(0), **command.context_settings)
    return context, rest


def _with_our_command(root: click.Context, words: list[str]) -> list[str]:
    """Replaces another program's command at the start of `words` with ours.

    The longest habit wins, and it must have more words than our own commands match. That is repeated, so
    `pr view` takes two steps.
    """
    context, rest = _resolve(root, words)
    known = len(words) - len(rest)
    matches = [
        (len(spelling), habit)
        for spelling, habit in _spellings()
        if len(spelling) > known and spelling == _canonical(words[: len(spelling)])
    ]
    if not matches:
        return words
    length, habit = max(matches)
    if not habit.is_same:
        raise _suggesting(context, f"No such command {' '.join(words[known:length])!r}.", habit.ours)
    return _with_our_command(root, [*habit.ours[0].split(), *words[length:]])


def _refuse_vault_kv(context: click.Context, words: list[str]) -> None:
    """Raises UsageError for a line of `vault kv`, and suggests the command for secrets.

    If that ran in its place, the user would come to believe that `aspen kv` encrypts.
    """
    has_flag = any(_is_flag(word) and word.lstrip("-").partition("=")[0] in VAULT_KV_FLAGS for word in words)
    has_path = any(word.startswith("secret/") for word in words)
    has_fields = sum("=" in word and not _is_flag(word) for word in words) > 1
    for of_keys, of_secrets in VAULT_KV.items():
        if _is_within(context, of_keys) and (has_flag or has_path or has_fields):
            secrets_context, _ = _resolve(context.find_root(), of_secrets.split())
            line = _read(secrets_context, words)
            # The values are left out, since errors get into logs. `secrets put` then asks for them.
            line.arguments[1:] = [
                word.split("=")[0] if "=" in word else "value" for word in line.arguments[1:]
            ]
            cause = "`aspen kv` is for unencrypted keys, and does not take these arguments."
            raise _suggesting(context, cause, [f"{of_secrets} {shlex.join(line.words())}"])


def _options(context: click.Context) -> dict[str, bool]:
    """Maps each flag of a command to whether it takes a value."""
    takes_value = {}
    for param in context.command.get_params(context):
        if isinstance(param, click.Option):
            for flag in param.opts + param.secondary_opts:
                takes_value[flag] = not (param.is_flag or param.count)
    return takes_value


def _read(context: click.Context, words: Sequence[str]) -> _Line:
    """Sorts words into options and arguments, and translates the flags that the command lacks."""
    options = _options(context)
    line = _Line()
    pending = list(words)
    while pending:
        word = pending.pop(0)
        flag, has_value, _ = word.partition("=")
        if word == "--":
            break
        if not _is_flag(word):
            line.arguments.append(word)
            if not context.allow_interspersed_args:
                break
        elif flag in options:
            line.options.append(word)
            if options[flag] and not has_value and pending:
                line.options.append(pending.pop(0))
        elif _take_habit(context, word, pending, line):
            line.is_changed = True
        elif f"-{flag}" in options:  # Vault's long flags have one dash
            pending.insert(0, f"-{word}")
            line.is_changed = True
        else:
            line.options.append(word)
    line.arguments += pending
    _place_named(context, line)
    return line


def _take_habit(context: click.Context, word: str, pending: list[str], line: _Line) -> bool:
    """Adds our form of a flag to `line`, if the table has one. It takes a separate value from `pending`."""
    flag, has_value, value = word.partition("=")
    values = [value] if has_value else pending[:1]
    for (theirs, *wanted), habit in _spellings():  # `wanted` has the flag's value in the table, if any
        if not _is_habit_for(context, flag, theirs, habit):
            continue
        if not habit.is_same:
            raise _suggesting(context, f"No such option {flag!r}.", habit.ours)
        ours = habit.ours[0].split()
        if wanted:
            takes_any_value = wanted[0].isupper()
            fits = bool(values) and (takes_any_value or wanted == values)
        else:  # a switch with a value, as in --squash=false, must not count as set
            fits = not has_value
        lacks_ours = any(_is_flag(part) and part not in _options(context) for part in ours)
        if not fits or lacks_ours:
            continue
        if wanted and not has_value:
            pending.pop(0)
        if ours and not _is_flag(ours[0]):  # we take that value as an argument
            line.named[ours[0]] = values[0]
        else:
            line.options += [values[0] if part.isupper() else part for part in ours]
        return True
    return False


def _is_habit_for(context: click.Context, flag: str, theirs: str, habit: Habit) -> bool:
    """Whether `flag` is the habit's flag `theirs`, with any number of dashes, on one of its commands."""
    is_same_flag = _is_flag(theirs) and theirs.lstrip("-") == flag.lstrip("-")
    return is_same_flag and any(_is_within(context, command) for command in habit.on.split(", "))


def _place_named(context: click.Context, line: _Line) -> None:
    """Moves the values that came as flags to their places among the arguments."""
    for name, value in line.named.items():
        if name == "REPO":
            line.arguments.insert(0, value)
        elif name != "MOUNT/PATH":
            line.arguments.append(value)
        elif [argument.name for argument in _arguments(context.command)][:1] == ["path"]:
            line.arguments[:1] = [f"{value.rstrip('/')}/{''.join(line.arguments[:1])}"]
        else:
            raise click.NoSuchOption("-mount", ctx=context)


def _arguments(command: click.Command) -> list[click.Argument]:
    return [param for param in command.params if isinstance(param, click.Argument) and param.required]


def _means_current_branch(context: click.Context, line: _Line) -> bool:
    """Whether a command for a patch has no argument, other than a repository that came as a flag."""
    *group, name = _names(context)
    has_no_argument = len(line.arguments) == ("REPO" in line.named)
    return group == ["patch"] and name in _BY_CURRENT_BRANCH and has_no_argument


def _lacks_repository(command: click.Command, line: _Line) -> bool:
    """Whether the command needs an existing repository first, and the line begins with what comes next."""
    required = _arguments(command)
    first = required[0].type if required else None
    needs_one = isinstance(first, PathType) and first.tree == "forge" and first.use is Use.FIND
    if not needs_one or "REPO" in line.named:
        return False
    is_short = len(line.arguments) < len(required)
    if line.arguments and [argument.name for argument in required[1:2]] == ["number"]:
        # `issue label 1 bug urgent` has enough words, so only the place of the number shows what it lacks.
        return line.arguments[0].isdigit() and (is_short or not line.arguments[1].isdigit())
    return is_short
