"""Every option of `aspen` that takes a duration takes the same forms."""

import click
import pytest

from aspenfs.cli.aspen import aspen
from aspenfs.formats.durations import HOOK_FORM, VAULT_FORM, parse_duration_s

FORMS_S = {"2000ms": 2, "90s": 90, "5 m": 300, "1.5h": 5400, "1h30m": 5400, "1d": 86_400, "2w": 1_209_600}
# The command, its parameter, and how many of the parameter's units make a second. None: it stays text.
TAKE_BARE_SECONDS = [
    ("", "timeout_s", 1),
    ("kv lease grant", "ttl", 1000),
    ("lock", "ttl_ms", 1000),
    ("lock", "timeout_s", 1),
    ("ticket create", "ttl", 1000),
    ("trash list", "since", 1000),
    ("topic group set", "timeout_ms", 1000),
    ("forge token", "ttl", None),
    ("hook put", "max_delay", None),
]
NEED_A_UNIT = [
    ("topic create", "max_age_ms", 1000),
    ("trash keep", "time", 1000),
    ("trash empty", "older_than", 1000),
    ("forge gc", "keep_s", 1),
]


def value(path, name, text):
    command, context = aspen, click.Context(aspen)
    for word in path.split():
        command = command.get_command(context, word)
    (parameter,) = (one for one in command.params if one.name == name)
    return parameter.process_value(context, text)


def seconds(path, name, per_second, text):
    found = value(path, name, text)
    if per_second is not None:
        return found / per_second
    assert parse_duration_s(found, HOOK_FORM) == parse_duration_s(found, VAULT_FORM)
    return parse_duration_s(found, HOOK_FORM)


@pytest.mark.parametrize("option", TAKE_BARE_SECONDS + NEED_A_UNIT, ids=str)
def test_each_option_takes_each_form(option):
    assert {text: seconds(*option, text) for text in FORMS_S} == FORMS_S


@pytest.mark.parametrize("option", TAKE_BARE_SECONDS, ids=str)
def test_a_bare_number_is_seconds(option):
    assert seconds(*option, "30") == 30


@pytest.mark.parametrize("option", NEED_A_UNIT, ids=str)
def test_an_age_after_which_something_is_deleted_is_never_guessed(option):
    for text in ("14", "6M", "-1d", "1h30", "1y", ""):
        with pytest.raises(click.BadParameter, match=r"is not a time like .* needs a unit"):
            seconds(*option, text)
    assert seconds(*option, "0") == 0
    assert seconds(*option, "1us") > 0


@pytest.mark.parametrize("text", ["30", "1d", "2w", "1h30m", "1.5h", "5 m", "1234567s"])
def test_a_hook_declaration_takes_only_what_older_nodes_can_read(text):
    assert parse_duration_s(text, HOOK_FORM) is None
