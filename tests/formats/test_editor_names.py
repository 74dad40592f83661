"""The table of editors' names. Members of several releases must agree on some of its sets."""

import re

from aspenfs.formats.editor_names import TABLE, Use, forms_for


def examples(use):
    return " ".join(sorted(form.example.replace("NAME", "a") for form in forms_for(use)))


def test_each_example_has_its_form():
    assert [form for form in TABLE if not re.fullmatch(form.pattern, form.example)] == []


def test_the_forms_on_which_members_must_agree_are_as_released():
    assert examples(Use.TRACED_BACKUP) == "a.backup a.bak a.old a.orig a.save a.~1~ a~"
    assert examples(Use.SWAP) == "#a# .#a .a.kate-swp .a.swp .a.swpx .swp"
