"""The text in which commands and pages show the details of an audit record."""

from aspenfs.features.access.core.audit.summary import details_text


def test_details_are_shown_as_named_values():
    details = {"name": "team/app", "readers": [], "rules": [{"who": ["ann", "@ops"], "force": False}]}
    assert details_text(details) == "name=team/app readers=[] rules=[(who=[ann, @ops] force=false)]"


def test_a_text_cannot_pass_for_a_further_field_or_item():
    details = {"title": "x of=root\n", "a=b": ["ann, bob", ""]}
    assert details_text(details) == r'title="x of=root\n" "a=b"=["ann, bob", ""]'
