"""HCL and JSON: what is read, and that each fault is named with its line."""

import json
from contextlib import suppress
from typing import Any

import hcl2
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from aspenfs import errors
from aspenfs.features.access.core.policies import hcl
from aspenfs.features.access.core.policies.hcl import HclBody, HclItem, Value


def _plain(value: Value) -> Any:
    """As Python's own values: for comparison."""
    match value:
        case HclBody(items):
            return {key: _plain(inner) for (key, *_), inner, _ in items}
        case list():
            return [_plain(inner) for inner in value]
        case _:
            return value


def test_blocks_and_assignments_have_their_keys_and_lines() -> None:
    text = '# a comment\npath "a/*" {\n  n = -1\n  x = [1.5, true, "t\\"x",] /* here\n too */\n}\nname = "n"'
    assert hcl.parse(text) == HclBody(
        [
            HclItem(
                ("path", "a/*"), HclBody([HclItem(("n",), -1, 3), HclItem(("x",), [1.5, True, 't"x'], 4)]), 2
            ),
            HclItem(("name",), "n", 7),
        ]
    )


@pytest.mark.parametrize(
    "change",
    [
        lambda text: "\ufeff" + text,
        lambda text: text.replace("\n", "\r\n"),
        lambda text: text.replace("  ", "\t"),
        lambda text: text.replace("  ", "\xa0\xa0"),
        lambda text: text.rstrip("\n"),
        lambda text: text.replace("\n}", "\n} # end\n// more") + "#",
        lambda text: text + "\n\n\n",
    ],
)
def test_text_as_editors_and_pages_leave_it_means_the_same(change: Any) -> None:
    text = 'path "a" {\n  policy = "read"\n}\n'
    assert _plain(hcl.parse(change(text))) == _plain(hcl.parse(text))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("path “a” {}", "line 1: “ is not a valid quote"),
        ("\n\npath 'a' {}", "line 3: ' is not a valid quote"),
        ('path "a {}\n', 'line 1: unterminated string: the closing " is missing on this line'),
        ('path "a" {\n', "line 2: a name is missing before the end of the text"),
        ('path "a" { x = [1 2] }', "line 1: ] is missing before 2"),
        ('path "a" { x = read }', 'line 1: read needs quotes: "read"'),
        ('path "a" = {}', 'line 1: path "a" needs a block'),
        ("a = \n\n}", "line 3: a value is missing before }"),
        ("/* open", "line 1: unterminated comment"),
        ('a = "\\q"', "line 1: "),
        ("a = 1\0", "line 1: unexpected character '\\x00'"),
        ("a = 123456789012345678901234567890", "line 1: a number cannot have more than 20 digits"),
        ('{"a": 1} b', "line 1: unexpected b after the end"),
        ('{"a": 1,\n"b" 2}', "line 2: "),
        ('{"a" {}}', "line 1: : is missing after"),
        ("}", "line 1: a name is missing before }"),
        ("a = " + "[" * 1000, "line 1: nested more than 16 levels"),
        ("a { " * 5000, "line 1: nested more than 16 levels"),
        ('path "a" "b" {}', "line 1: path has more than one name"),
        ("#" * (hcl.TEXT_CHARACTERS_MAX + 1), "characters"),
    ],
)
def test_a_fault_is_named_with_its_line(text: str, message: str) -> None:
    with pytest.raises(errors.InvalidArgument) as caught:
        hcl.parse(text)
    assert message in str(caught.value)


_WORD = st.from_regex(r"[a-z_][a-z0-9_]{0,8}", fullmatch=True).filter(
    lambda word: (
        word not in ("for", "if", "in", "else", "endif", "endfor", "for_each", "null", "true", "false")
    )
)
_SCALAR = st.none() | st.booleans() | st.integers(-(10**9), 10**9) | st.text(max_size=8)
_JSON = st.dictionaries(
    _WORD,
    st.recursive(_SCALAR, lambda of: st.lists(of, max_size=3) | st.dictionaries(_WORD, of, max_size=3)),
    max_size=4,
)


@given(_JSON, st.sampled_from([None, 2]))
def test_json_means_what_it_says(value: dict[str, Any], indent: int | None) -> None:
    for text in (json.dumps(value, indent=indent), json.dumps(value, indent=indent, ensure_ascii=False)):
        assert _plain(hcl.parse(text)) == value


@given(st.text(max_size=60) | st.text('path{}[]="=,:#/*\\ \n1a.-', max_size=60))
def test_any_text_is_read_or_refused(text: str) -> None:
    with suppress(errors.InvalidArgument):
        assert isinstance(hcl.parse(text), HclBody)


@settings(deadline=None)  # its first text takes seconds
@given(
    st.lists(
        st.tuples(
            st.text("abc/+*-_ é", min_size=1, max_size=12),
            st.lists(st.sampled_from(["read", "list", "deny"]), max_size=3),
            st.integers(0, 10**6),
        ),
        max_size=4,
    )
)
def test_policies_mean_the_same_to_python_hcl2(rules: list[tuple[str, list[str], int]]) -> None:
    """A reader of another make: of version 2 of the language, which has the same blocks."""
    text = "".join(
        f'path "{path}" {{ # text\n  capabilities = {json.dumps(words)}\n  max_wrapping_ttl = {ttl}\n}}\n'
        for path, words, ttl in rules
    )
    theirs = [
        (path.strip('"'), [word.strip('"') for word in block["capabilities"]], block["max_wrapping_ttl"])
        for entry in hcl2.loads(text).get("path", [])
        for path, block in entry.items()
    ]
    ours = [(item.keys[1], *_plain(item.value).values()) for item in hcl.parse(text).items]
    assert ours == theirs == rules
