"""References and warnings of .env files. `tools/stress env-files` compares them with Compose too."""

import io
import json
import string

import pytest
from dotenv import dotenv_values
from hypothesis import given
from hypothesis import strategies as st

from aspenfs import errors
from aspenfs.features.secrets.service.env_files import EnvDifference, parse_env, read_env, write_env
from tests.support.secrets.systemd_env import by_systemd

EARLIER = "A=one\nE=\n"


@pytest.mark.parametrize(
    ("typed", "expanded", "difference"),
    [
        ("x${A}${E}}", "xone}", None),
        ('"${A}\\n${U:-a b}" # $A', "one\na b", None),
        ("'$A $$'", "$A $$", None),
        ("5$ $1", "5$ $1", None),
        ("'${A}'", "${A}", "QUOTED_REFERENCE"),
        ("${E:-x}", "x", "OPERATOR"),
        ("${E-x}${U-y}${A:+z}${E:+w}${A:?why}", "yzone", "OPERATOR"),
        ("${U:-${A:-${U}}}", "one", "OPERATOR"),
        ("${OUTER:-x}", "x", "INHERITED"),
        ("pa$$A$word", "pa$$A$word", "DOLLAR"),
        ("x$A/y", "x$A/y", "BARE_REFERENCE"),
        (r'"\\$A"', r"\$A", "BARE_REFERENCE"),
        (r'"\$A"', r"\$A", "ESCAPE"),
        (r'"5\$"', r"5\$", "ESCAPE"),
        (r"'\'\\'", "'\\", "BACKSLASHES SYSTEMD"),
        (r"a\nb", r"a\nb", None),
        (" # note", "", "COMMENT"),
        ("x\t# note", "x", "COMMENT"),
        ('"x\r\ny"', "x\ny", "CARRIAGE_RETURN"),
    ],
)
def test_a_line_is_expanded_and_gets_a_warning_if_others_read_it_differently(typed, expanded, difference):
    file = read_env(f"{EARLIER}\nV={typed}\r\n", expands=True, inherited={"OUTER", "A"})
    assert file.fields["V"] == expanded
    assert file.differences == {EnvDifference[name]: [4] for name in (difference or "").split()}


@pytest.mark.parametrize(
    "typed",
    [
        "${hush}\nhush=later",
        "${V}",
        "${PATH}",
        "${E:?hush}",
        "${hush",
        "${A:-hush",
        "${A/hush}",
        "${U:-" * 999,
    ],
    ids=lambda typed: typed[:12],
)
def test_a_bad_reference_is_an_error_only_when_expanding_and_is_not_shown(typed):
    read_env(text := f"{EARLIER}V={typed}")
    with pytest.raises(errors.InvalidArgument, match=r"^line 3: (?!.*hush)"):
        read_env(text, expands=True)


def test_a_line_that_compose_takes_for_a_comment_or_for_another_name_gets_a_warning():
    differences = read_env("# note\rA=1\nB:c=2").differences
    assert differences == {EnvDifference.CARRIAGE_RETURN: [2], EnvDifference.COLON: [3]}


def test_an_expanded_value_is_not_expanded_again():
    assert read_env("A='${U}'\nB=${A}", expands=True).fields["B"] == "${U}"


def test_lines_that_double_each_other_fill_no_memory():
    lines = [f"V{number + 1}=${{V{number}}}${{V{number}}}" for number in range(24)]
    with pytest.raises(errors.InvalidArgument, match="expand to more than"):
        read_env("\n".join(["V0=x", *lines]), expands=True)


@given(
    st.sampled_from(["", "'", '"']),
    st.lists(st.sampled_from([*"A$\\{} #", "${A}", "${E:-x}", "${U:-", "${A-x}"]), max_size=4).map("".join),
    st.booleans(),
)
def test_python_dotenv_agrees_with_each_file_that_gets_no_warning(quote, value, expands):
    text = f"{EARLIER}V={quote}{value}{quote}"
    try:
        file = read_env(text, expands=expands)
    except errors.InvalidArgument:
        return
    assert file.differences or file.fields == dotenv_values(stream=io.StringIO(text))


def test_the_last_of_repeated_names_wins_with_a_warning():
    file = read_env("A=1\nB=${A}\nA=${A}2", expands=True)
    assert file == ({"A": "12", "B": "1"}, {EnvDifference.REPEATED: [3]})


@pytest.mark.parametrize("quote", ["", "'", '"'])
def test_a_backslash_gets_a_warning_if_systemd_reads_it_differently(tmp_path, quote):
    for escaped in string.printable.replace("n", ""):
        if (quote, escaped) == ("'", "\\"):  # which is refused
            continue
        text = f"V={quote}a\\{escaped}b=c{quote}\n"
        (tmp_path / "env").write_text(text)
        file = read_env(text)
        if by_systemd(tmp_path / "env") == [f"V={file.fields['V']}".encode()]:
            assert EnvDifference.SYSTEMD not in file.differences, text
        else:
            assert file.differences, text


def test_a_written_value_that_names_another_field_is_imported_again():
    fields = {"A": "1", "B": "it's\n$A"}
    file = read_env(text := write_env(fields))
    file.require_expanded("")
    assert file.fields == dotenv_values(stream=io.StringIO(text)) == fields
    with pytest.raises(errors.InvalidArgument, match="another field"):
        write_env({"A": "1", "B": "\\ $A"})


def test_a_continued_comment_gets_a_warning_only_before_an_assignment():
    assert read_env("# a \\\n# b\nA=1\n# c \\\nB=2").differences == {EnvDifference.CONTINUED_COMMENT: [5]}


@given(st.text(st.sampled_from(list("a1 \t\r\n\\'\"#$={}n:-é\x85\u2028"))))
def test_a_written_file_is_read_back_exactly_or_refused(value):
    fields = {"A": value, "export": "2"}
    try:
        text = write_env(fields)
    except errors.InvalidArgument:
        assert "${" in value
        return
    assert parse_env(text) == fields
    assert dotenv_values(stream=io.StringIO(text, newline=None)) == fields


@pytest.mark.parametrize("fields", [{"A": ["${HOME}"]}, {"A B": "1"}, {"A": "\0"}, {"A": "${HOME}"}])
def test_a_field_that_no_file_can_hold_is_refused(fields):
    with pytest.raises(errors.InvalidArgument, match="the field 'A"):
        write_env(fields)


def test_a_value_that_is_no_string_is_written_as_json():
    fields = {"port": 5432, "tls": True, "proxy": None, "hosts": ["a", "it's"], "pool": {"size": 1.5}}
    texts = dotenv_values(stream=io.StringIO(write_env(fields)))
    assert {name: json.loads(text) for name, text in texts.items()} == fields
