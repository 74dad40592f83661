"""Users' text as HTML."""

import re
from html import unescape

import pytest

from aspenfs.features.site.web.markup import CpuBudget, highlight, markdown


def rendered(text: str) -> str:
    return markdown(
        text, CpuBudget(60), pages="/tree", images="/raw", source="guides/a.md", numbers="/issues/"
    )


@pytest.mark.parametrize(
    "text",
    [
        "<script>x</script> <a href=x>",
        "[x](javascript:x) [x](JaVa&#83;cript:x) [x](<java\tscript:x>) [x](< javascript:x>) <javascript:x>",
        "[x][1]\n\n[1]: vbscript:x",
        "![x](data:image/png;base64,AA) [x](file:///x)",
        '```"><script>\n<script>\n```\n```html\n<script>\n```\n```\n<pre><script>\n```',
    ],
)
def test_markdown_has_no_raw_html_and_no_script_addresses(text: str) -> None:
    assert not re.search("<(script|a|img)|wrap", rendered(text))


@pytest.mark.parametrize(
    ("text", "html"),
    [
        ("[x](b.md#use)", 'href="/tree/guides/b.md#text-use"'),
        ("[x](../../../b.py#L3)", 'href="/tree/b.py#L3"'),
        ("![x](/b.png)", 'src="/raw/b.png"'),
        ("![x](//example.org/b.png)", '<a href="//example.org/b.png" rel="nofollow">x</a>'),
        ("[![x](https://example.org/b.png) #1](#y)", '<a href="#text-y" rel="nofollow">x #1</a>'),
        ("(https://example.org/a).", 'href="https://example.org/a"'),
        ("see #12", 'href="/issues/12"'),
        ("# Merge\n# Merge", 'id="text-merge-1"'),
        ("|a|\n|-:|", '<th class="right">'),
        ("- [x] done", "☑ done"),
    ],
)
def test_markdown_is_fitted_to_the_site(text: str, html: str) -> None:
    assert html in rendered(text)


@pytest.mark.parametrize("name", ["a.py", "a.c", "a.html", "a.md", "a.robot", "a.sh-session", "a"])
def test_highlighting_keeps_every_line_as_it_is(name: str) -> None:
    lines = ["", '"""<b>', "\t/* &amp;\f", '*/ """', "", "last"]
    shown = highlight("\r\n".join(lines), name, CpuBudget(60))
    assert [unescape(re.sub("</?span[^>]*>", "", line)) for line in shown] == lines
    assert all(line.count("<") == 2 * line.count("</span>") for line in shown)


def test_markdown_that_would_grow_out_of_bounds_stays_text() -> None:
    assert rendered(f"[a]: /{'x' * 2000}\n\n" + "[a] " * 100).startswith("<pre")


def test_characters_that_reorder_code_are_made_visible() -> None:
    assert highlight("a\u202eb\rc", "a", CpuBudget()) == ["a<mark>U+202E</mark>b<mark>U+000D</mark>c"]


def test_an_endless_match_is_ended_and_the_rest_of_the_page_is_plain_text() -> None:
    budget = CpuBudget(0.05)
    assert budget.run("slow", lambda: [re.match("(a+)+b", "a" * 80)]) is None
    assert CpuBudget().run("slow", lambda: "tried again") is None
    assert highlight("def <", "a.py", budget) == ["def &lt;"]
    assert markdown("*<*", budget) == '<pre class="wrap">*&lt;*</pre>'


def test_absolute_links_and_those_of_a_text_without_a_file_stay_as_they_are() -> None:
    assert 'href="https://example.com/a#b"' in rendered("[x](https://example.com/a#b)")
    assert 'href="../2"' in markdown("[x](../2)", CpuBudget(60))
