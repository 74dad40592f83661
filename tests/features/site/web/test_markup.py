"""Users' text as HTML."""

import re
from html import unescape

import pytest

from aspenfs.features.site.web.markup import highlight, linked, markdown
from aspenfs.host.cpu_budget import CpuBudget


def rendered(text: str) -> str:
    return markdown(
        text, CpuBudget(60), pages="/tree", images="/raw", source="guides/a.md", numbers="/issues/"
    )


@pytest.mark.parametrize(
    "text",
    [
        "<script>x</script> <img src=//example.org/b.png>\n\n<p><IMG SRC='https://example.org/b.png'>",
        "[x](javascript:x) [x](JaVa&#83;cript:x) [x](<java\tscript:x>) [x](< javascript:x>) <javascript:x>",
        "[x][1]\n\n[1]: vbscript:x",
        "![x](data:image/png;base64,AA) [x](file:///x)",
        '```"><script>\n<script>\n```\n```html\n<script>\n```\n```\n<pre><script>\n```',
    ],
)
def test_markdown_has_no_scripts_and_no_pictures_of_other_sites(text: str) -> None:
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
        ("(https://example.org/a_(b)).", ">https://example.org/a_(b)</a>)."),
        ("https://example.org/a#b(), c", ">https://example.org/a#b()</a>, c"),
        ("https://example.org/a(b)))).)", ">https://example.org/a(b)</a>))).)"),
        ("[https://example.org/?a[]]", ">https://example.org/?a[]</a>]"),
        ("# Merge\n# Merge", 'id="text-merge-1"'),
        ("|a|\n|-:|", '<th class="right">'),
        ("- [x] done", "☑ done"),
        (
            '<p align="center"><img src="b.png" width=9>',
            '<p align="center"><img src="/raw/guides/b.png" width="9">',
        ),
        ("<details><summary>a</summary>\n\n*b*<!-- c -->", "</summary>\n<p><em>b</em></p>\n</details>"),
        (
            '<a href="b.md" name=main>see #1</a>',
            '<a href="/tree/guides/b.md" name="text-main" rel="nofollow">see #1<',
        ),
        ('<img src="https://example.org/b.png" alt="&lt;b>x"> y', " y"),
        ("```py\nif\n```", '<span class="k">if</span>'),
    ],
)
def test_markdown_is_fitted_to_the_site(text: str, html: str) -> None:
    assert html in rendered(text)


@pytest.mark.parametrize(
    ("text", "html"),
    [
        ("[x](notes/b.md#use)", 'href="/tree/notes/b.md#text-use"'),
        ("![x][1]\n\n[1]: ./b.png", 'src="/raw/b.png"'),
        ("<img src=b.png>", 'src="/raw/b.png"'),
        ("[x](/forge/b)", 'href="/forge/b"'),
        ("[x](../patches/2)", 'href="../patches/2"'),
        ("[x](#comment-2)", 'href="#comment-2"'),
        ("[x] #1", 'href="/issues/1"'),
    ],
)
def test_a_relative_address_in_a_comment_means_a_file(text: str, html: str) -> None:
    assert html in markdown(text, CpuBudget(60), pages="/tree", images="/raw", numbers="/issues/")


def test_only_the_harmless_part_of_html_is_kept() -> None:
    text = (
        '</article><div class="notice" style="color:red" onclick=x id=main><style>*{}</style>'
        '<form action=/x><button>b</button></form><iframe src=/x></iframe><a href="java&#9;script:x">c</a>'
        '<img srcset="//example.org/b 1x" alt=">" src="//example.org/b"><base href=//a><svg onload=x>'
    )
    assert (
        re.sub('&gt;|>(?=")', "", rendered(text))
        == '<div id="text-main">b<a rel="nofollow">c</a><img alt=""></div>'
    )
    tags = " ".join(re.findall("<[^>]*>", markdown(text, CpuBudget(60))))
    assert tags.startswith('<div id="text-main"> <a rel="nofollow">')
    assert not re.search("article|style|form|frame|script|src|base|svg|onclick", tags)
    assert "<div>" not in rendered("<div>" * 10_001)


@pytest.mark.parametrize(
    ("text", "html"),
    [
        ("<details><summary>a</summary>\n\n*b*<!-- c -->", "</summary>\n<p><em>b</em></p>\n</details>"),
        ("Vec<String>, List<S>\n<kbd>q</kbd>", "Vec&lt;String&gt;, List&lt;S&gt;<br>\n<kbd>q</kbd>"),
        ('<img alt=x src="https://example.org/b">', '<a href="https://example.org/b" rel="nofollow">x</a>'),
        ('<img alt=x src="javascript:x">', '<a rel="nofollow">x</a>'),
        ("<b>#1</b>", '<b><a href="/issues/1"'),
    ],
)
def test_a_comment_keeps_harmless_html_and_shows_other_tags_as_text(text: str, html: str) -> None:
    assert html in markdown(text, CpuBudget(60), numbers="/issues/")


def test_commit_ids_and_numbers_become_links_but_not_words_and_other_ids() -> None:
    text = f"<T> #7 (1a2b3c4) `5d6e7f80`, {'a1' * 20}. 1234567 defaced 123e4567-e89b x/1a2b3c4 {'a1' * 32}"
    for render in (markdown, linked):
        html = render(text, CpuBudget(60), numbers="i/", commits="c/")
        assert re.findall('href="(.*?)"', html) == ["i/7", "c/1a2b3c4", "c/5d6e7f80", f"c/{'a1' * 20}"]
        html = render(text, CpuBudget(60), commits="c/", commit_digits=64)
        assert re.findall('href="(.*?)"', html)[-2:] == [f"c/{'a1' * 20}", f"c/{'a1' * 32}"]
        assert "&lt;T&gt;" in html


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
