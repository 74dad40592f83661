"""SOPS files against the original: it reads what we write, and we read what it writes, byte for byte."""

import json
import re
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from ruamel.yaml import YAML

from aspenfs.crypto.sops import formats
from tests.support.secrets.sops_sealing import (
    CLOCK,
    ENTROPY,
    GROUPS,
    KEYS,
    RECIPIENTS,
    grouped,
    opened,
    original,
    sealed,
)
from tests.support.sizes import sized

# fmt: off
SCALARS = [
    "1", "-5", "+5", "0x1F", "0o17", "0b11", "1_000", "1.10", "1e3", ".5", "5.", "1e-7",
    "9223372036854775807", ".inf", "-.inf", ".nan", "true", "FALSE", "null", "~", "yes", "y", "on",
    '"quoted"', "'single'", '"a\\nb"', "''", '""', '"12"', "'true'", "12:30:45", "2001-12-14",
    "2001-12-14T21:59:43.10-05:00",
    "{}", "[]", "--", "a:b", "a#b", "é", '"\\u00e9\\U0001f600"', "http://x/?a=1&b=%20",
    *("two words", "!!str 5", "!foo bar", "!!binary aGVsbG8=", '{k: 1, l: [a, "b"]}'),
    *("|\n{0}one\n{0}  two\n", "|-\n{0}one\n\n{0}two", ">\n{0}folded\n{0}text\n"),
]
# fmt: on


@st.composite
def yaml_texts(draw: st.DrawFn) -> str:
    """Mappings and lists in each other, with comments and empty lines where people put them."""
    lines: list[str] = []

    def comment(indent: str, what: str = "about") -> None:
        if draw(st.integers(0, 3)) == 0:
            lines.append(f"{indent}# {what} {len(lines)}")
        if draw(st.integers(0, 6)) == 0:
            lines.append("")

    def entries(column: int, depth: int, is_list: bool) -> None:
        indent = " " * column
        for number in range(draw(st.integers(1, 3))):
            comment(indent)
            start = f"{indent}-" if is_list else f"{indent}k{number}:"
            kind = draw(st.integers(0, 4)) if depth else 4
            if kind < 2:
                lines.append(start)
                entries(column + draw(st.sampled_from((2, 4))), depth - 1, kind == 0)
            else:
                scalar = draw(st.sampled_from(SCALARS)).replace("{0}", indent + "  ")
                behind = "" if "\n" in scalar or draw(st.integers(0, 4)) else f"  # behind {len(lines)}"
                lines.append(f"{start} {scalar}{behind}".rstrip("\n"))
        comment(indent, "end")

    entries(0, 3, False)
    return "\n".join(lines) + "\n"


def read_yaml(data: bytes) -> Any:
    """Python's YAML reader has dates and times of its own, and NaN is not equal to itself."""
    return repr(YAML(typ="safe", pure=True).load(data))


def test_digits_after_an_underscore_stay_text():
    plain = b"a: _2024_01\n"
    assert original(original(plain, "encrypt", "yaml", "--age", RECIPIENTS[0]), "decrypt") == plain
    assert original(sealed(plain.decode()), "decrypt") == plain


@settings(max_examples=sized(10, long=25))
@given(yaml_texts())
def test_the_original_reads_yaml_that_we_encrypt(plain: str) -> None:
    encrypted = sealed(plain)
    theirs = original(encrypted, "decrypt")
    # The original has rules of its own for comments that stand above nothing, and may not open some.
    is_common = "\n\n" not in plain and "# end" not in plain
    assert not re.search("ENC" if is_common else "^ *[^# ].*ENC", theirs.decode(), re.MULTILINE)
    assert read_yaml(theirs) == read_yaml(
        original(original(plain.encode(), "encrypt", "yaml", "--age", RECIPIENTS[0]), "decrypt")
    )
    assert read_yaml(opened(encrypted).plain) == read_yaml(theirs)
    assert opened(encrypted).plain.count(b"#") >= theirs.count(b"#")


@settings(max_examples=sized(10, long=25))
@given(yaml_texts())
def test_we_read_yaml_that_the_original_encrypts(plain: str) -> None:
    encrypted = original(plain.encode(), "encrypt", "yaml", "--age", RECIPIENTS[0])
    ours = opened(encrypted).plain
    assert b"ENC[" not in ours
    assert read_yaml(ours) == read_yaml(original(encrypted, "decrypt"))


@pytest.mark.parametrize("value", ["{k: 1}", "[1, [2]]  # behind", "[]"])
def test_a_comment_below_a_value_in_braces_belongs_to_the_next_key(value: str) -> None:
    plain = f"a: {value}\n# sops:enc\nb: hunter2\n"
    selected = sealed(plain, encrypted_comment_regex="sops:enc")
    assert b"hunter2" not in selected
    for encrypted in (selected, sealed(plain)):
        assert original(encrypted, "decrypt").endswith(b"# sops:enc\nb: hunter2\n")


TEXTS = st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\0"), max_size=8)
JSON = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**53), 2**53)
    | st.floats(allow_nan=False, allow_infinity=False)
    | TEXTS,
    lambda below: (
        st.lists(below, max_size=3)
        | st.dictionaries(TEXTS.filter(lambda key: key != "sops"), below, max_size=3)
    ),
    max_leaves=12,
)


@settings(max_examples=sized(10, long=25))
@given(st.dictionaries(TEXTS.filter(lambda key: key != "sops"), JSON, max_size=4), st.sampled_from([None, 2]))
def test_json_both_ways(data: dict[str, Any], indent: int | None) -> None:
    plain = json.dumps(data, indent=indent).encode()
    ours = sealed(plain, "json")
    assert numbers(original(ours, "decrypt", "json")) == numbers(plain)
    assert numbers(opened(ours, "json").plain) == numbers(plain)
    theirs = original(plain, "encrypt", "json", "--age", RECIPIENTS[0])
    assert numbers(opened(theirs, "json").plain) == numbers(plain)


def numbers(text: bytes) -> Any:
    """As JavaScript and Go read them: 1 and 1.0 are one."""
    return json.loads(text, parse_int=float)


@settings(max_examples=sized(10, long=20))
@given(st.binary(max_size=200))
def test_binary_both_ways(plain: bytes) -> None:
    assert original(sealed(plain, "binary"), "decrypt", "binary") == plain
    assert opened(sealed(plain, "binary"), "binary").plain == plain
    theirs = original(plain, "encrypt", "binary", "--age", RECIPIENTS[0])
    assert opened(theirs, "binary").plain == plain


DOTENV = """# comment
A=1
export B=two words

C="quoted"
#D=off
E=multi\\nline
 F = g
G=
H='x' # trailing
I=a=b
A=again
"""
INI = """; top comment
outside = 1

# two
other: value
[sec one]
a = b ; inline
c = 'single'
d = `back`
# first
# second
e = \"\"\"multi
line\"\"\"
f =
i_unencrypted = 5 # c

[empty]
[sec one.child]
Z=%(a)s
k="a;b"
l = "with space "
; end
"""


def without_blanks(text: bytes) -> list[str]:
    return ["".join(line.split()) for line in text.decode().splitlines() if line.strip()]


def test_dotenv_both_ways() -> None:
    assert opened(sealed(DOTENV, "dotenv"), "dotenv").plain.decode() == DOTENV
    assert original(sealed(DOTENV, "dotenv"), "decrypt", "dotenv").decode() == DOTENV.replace("\n\n", "\n")
    theirs = original(DOTENV.encode(), "encrypt", "dotenv", "--age", RECIPIENTS[0])
    assert opened(theirs, "dotenv").plain.decode() == DOTENV.replace("\n\n", "\n")


def test_ini_both_ways() -> None:
    ours = sealed(INI, "ini")
    assert opened(ours, "ini").plain.decode() == INI
    read = original(ours, "decrypt", "ini")
    assert b"ENC[" not in read
    assert {"c=single", "k=`a;b`", "i_unencrypted=5", ";inline", "a=b"} <= set(without_blanks(read))
    theirs = original(read, "encrypt", "ini", "--age", RECIPIENTS[0])
    assert without_blanks(opened(theirs, "ini").plain) == without_blanks(original(theirs, "decrypt", "ini"))


def test_several_documents_both_ways() -> None:
    plain = "a: 1\n---\n# only a comment\n---\nb: [x]\n...\n---\n{c: 2}\n"
    ours = sealed(plain)
    assert opened(ours).plain.decode() == plain
    assert original(ours, "decrypt").decode().split("---\n")[0] == "a: 1\n"
    assert b"c: 2\n" in original(ours, "decrypt")
    theirs = original(plain.encode(), "encrypt", "yaml", "--age", RECIPIENTS[0])
    assert opened(theirs).plain.decode() == "a: 1\n---\n# only a comment\n---\nb:\n    - x\n---\nc: 2\n"


@pytest.mark.parametrize(
    "rule",
    [
        {"encrypted_regex": "^(?i:pass)"},
        {"unencrypted_regex": "^(?i:pass)"},
        {"encrypted_suffix": "word"},
        {"unencrypted_suffix": "word"},
        {"encrypted_comment_regex": "sops:enc"},
        {"unencrypted_comment_regex": "sops:clear"},
        {"encrypted_suffix": "word", "mac_only_encrypted": True},
    ],
)
def test_rules_of_selection_both_ways(rule: dict[str, Any]) -> None:
    plain = """# sops:clear
user: 10
# sops:enc
Password: x
list: # sops:enc
  - 1.50
  - a: 2001-12-14
password:
  deep: [1, 2] # sops:clear
other: 0x10 # sops:clear
"""
    ours = sealed(plain, **rule)
    clear = [text for text in ("user: 10", "Password: x", "1.50", "[1, 2]", " 0x10") if text.encode() in ours]
    assert 0 < len(clear) < 5
    theirs = original(ours, "rotate")
    assert [text for text in clear if text.replace("0x10", "16").encode() not in theirs] in (
        [],
        ["1.50"],
        ["[1, 2]"],
    )
    assert read_yaml(original(ours, "decrypt")) == read_yaml(opened(theirs).plain)


def test_key_groups_both_ways() -> None:
    ours = grouped("a: secret")
    assert original(ours, "decrypt", keys=KEYS[1:]) == b"a: secret\n"
    rotated = original(ours, "rotate", keys=KEYS[:2])
    assert rotated.count(b"recipient:") == GROUPS
    assert formats.read_encrypted("yaml", rotated).metadata


def test_the_original_rotates_and_changes_what_we_wrote() -> None:
    ours = sealed("# note\na: 1\nb: {c: x}\n")
    assert opened(original(ours, "rotate")).data == {"a": 1, "b": {"c": "x"}}


@pytest.mark.parametrize("plain", [b"a=1\r\nb=2\r\n", b"a=1\nb_unencrypted=2\r\n"])
def test_carriage_returns_that_the_original_has_kept_survive_a_rotation_and_an_edit(plain: bytes) -> None:
    ours = opened(original(plain, "encrypt", "dotenv", "--age", RECIPIENTS[0]), "dotenv")
    assert original(ours.rotated(ours.metadata, ENTROPY, CLOCK), "decrypt", "dotenv") == plain
    assert opened(ours.changed(ours.plain + b"c=3\n", ENTROPY, CLOCK), "dotenv").plain == plain + b"c=3\n"
