"""Gitea's texts and names are fitted to the tracker's limits without a silent loss."""

from aspenfs.features.forge.cli.gitea_import.conversion import Converter
from aspenfs.features.forge.core.validation import check_label, check_line, check_text
from tests.support.forge.gitea_answers import issue, written


def test_long_texts_are_continued_and_odd_names_are_reported():
    title, body, converter = "t" * 255, "€" * 50_000 + "\nend", Converter({})
    names = ["kind/bug", ".a,b", *(f"z{number:02}" for number in range(49))]
    item, rest = converter.item(issue(1, title, body=body, labels=[{"name": one} for one in names]))
    texts = [check_text("body", one) for one in (item.body, *(entry.text for entry in rest))]
    assert "".join(texts).replace("*(continued)*\n\n", "") == f"{title}\n\n{body}"
    assert check_line("title", item.title).endswith("t…")
    assert [check_label("label", one) for one in item.labels][:2] == ["_a;b", "kind:bug"]
    assert converter.notes == ["the labels z48 of #1: it has 50"]
    assert "the label kind/bug is called kind:bug" in converter.changes


def test_only_a_mapped_login_becomes_a_local_name():
    comments = [
        written(1, "Ann", "a"),
        written(2, "root", "\0"),
        written(3, "ann", "c", original_author="ann"),
    ]
    found = Converter({"ann": "anna"}).comments(1, comments)
    assert [(one.author, one.text) for one in found] == [
        ("anna", "a"),
        ("gitea:root", "\ufffd"),
        ("migrated:ann", "c"),
    ]
