"""Lines for a chat. A parser of CommonMark, which Mattermost's markup is based on, judges them."""

import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from markdown_it import MarkdownIt

from aspenfs import errors
from aspenfs.features.events.core.envelope import StreamEvent
from aspenfs.features.hooks.core.chat_line import FIELD_CHARS_MAX
from aspenfs.features.hooks.core.declaration import parse

PIECES = [
    *'`\\\n\r"*_ &\0\udcff)',
    "@all",
    "<!channel>",
    "<http://a|b>",
    "![a](http://b)",
    "{type}",
    "\n\n# ",
]
TEXTS = st.lists(st.sampled_from(PIECES)).map("".join)


def hook(text):
    return parse(f'events = ["kv.*"]\nwebhook.url_secret = "secret/chat"\nwebhook.text = {json.dumps(text)}')


def posted(text, kind="kv.write", **data):
    return json.loads(hook(text).handler.text.body(StreamEvent(kind, "kv/a", data)))["text"]


@settings(derandomize=True)
@given(TEXTS, TEXTS)
def test_a_field_adds_no_markup(first, second):
    line = posted("{data.a} and {data.b} [see](https://x/{data.a})", a=first, b=second)
    _, inline, _ = MarkdownIt().parse(line)
    assert [one.content for one in inline.children if one.type == "text"] == [" and ", " ", "see"]
    assert [one.type for one in inline.children if one.type != "text"] == [
        "code_inline",
        "code_inline",
        "link_open",
        "link_close",
    ]
    assert not {"<", ">"} & set(line)


def test_fields_of_each_kind_are_shown():
    assert posted("{subject} {data.n} {data.no} {data.m.k}", n=0, m={"k": "ü&"}) == "`kv/a` `0` `-` `ü&amp;`"
    assert posted("<https://x/{data.a}|{data.a}>", a="b/c d") == "<https://x/b/c%20d|`b/c d`>"
    assert len(posted("{data.a}", a="<" * 9999)) == FIELD_CHARS_MAX + 3
    assert "missed the events of revisions `1` to `2`" in posted("x", "gap", from_revision=1, to_revision=2)


@pytest.mark.parametrize(
    "text", ["", "a\nb", "{user}", "{type", "{{type}}", "`{type}`", "\\{type}", "{id}{id}", "{id} " * 11]
)
def test_a_line_that_cannot_work_is_refused(text):
    with pytest.raises(errors.InvalidArgument, match=r"webhook\.text: (?!no such)"):
        hook(text)
