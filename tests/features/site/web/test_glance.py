"""Initials, marked mentions, and the words for git's audit records."""

import pytest

from aspenfs.features.site.web.audit.audit_git import words_for
from aspenfs.features.site.web.filters import avatar
from aspenfs.features.site.web.initials import initials_of
from aspenfs.features.site.web.markup import markdown
from aspenfs.host.cpu_budget import CpuBudget

OLD, NEW = "a" * 40, "b" * 40


@pytest.mark.parametrize(
    ("name", "initials"),
    [("ann", "A"), ("ann_b_c", "AB"), ("oidc:ann.lee@example.org", "AL"), ('"><i>', "I"), ("-", "?")],
)
def test_initials_are_the_first_letters_of_a_name(name, initials):
    assert initials_of(name) == initials
    assert avatar(name).endswith(f' data-initials="{initials}"></span>')


def test_only_mentions_in_prose_are_marked_also_beside_html():
    text = "<b>@Ann.</b> `@ann` bob@ann [@ann](/a) @eve <x>"
    html = markdown(text, CpuBudget(), mentioned=("ann",), reader="ann")
    assert html.count("mention") == 1
    assert '<b><span class="mention own">@Ann</span>.</b>' in html


@pytest.mark.parametrize(
    ("result", "refs", "words"),
    [
        ("ok", [["refs/heads/main", OLD, NEW]], "pushed aaaaaaaa..bbbbbbbb to main in"),
        ("ok", [["refs/for/main", None, NEW]], "pushed bbbbbbbb for review to main in"),
        ("ok", [["refs/heads/a,b", OLD, None]], 'deleted the branch "a,b" in'),
        ("ok", [["refs/tags/v", OLD, None]] * 4, "deleted the tag v, " * 3 + "changed further refs in"),
        ("ok", "...", "pushed to"),
        ("NotPermitted", [["refs/heads/main", OLD, NEW]], "tried to push to"),
    ],
)
def test_a_push_is_worded_whatever_its_record_has_kept(result, refs, words):
    assert words_for({"act": "git.push", "result": result, "details": {"refs": refs}}) == words
