"""Diffs of real git as rows, and files as text."""

import re
from pathlib import Path

import pytest

from aspenfs.features.forge.web.pages.filters import decoded, diff_files
from aspenfs.features.site.web.process import environment
from aspenfs.host.cpu_budget import CpuBudget
from tests.support.forge.gits import commit, make, run


def test_a_diff_is_read_whatever_its_files_are_called_and_wherever_it_is_cut(tmp_path: Path) -> None:
    work = make(tmp_path / "work", 0)
    for name in ("ends", "gone", "mode", 'old "é\t'):
        commit(work, name, f"{name}\n")
    (work / "gone").unlink()
    (work / "mode").chmod(0o755)
    (work / 'old "é\t').rename(work / "new")
    (work / "ends").write_bytes(b"ends\r\n")
    (work / 'b"é\n').write_bytes(b"\0")
    commit(work, "a b", "diff --git a/x b/x\n@@ -1 +1 @@")
    diff = run(work, "git", "-c", "core.quotePath=false", "diff", "HEAD~").stdout
    files, is_cut = diff_files(diff, CpuBudget(0))
    assert not is_cut
    assert {file.path.decode(): file.notes for file in files} == {
        "a b": ["new file"],
        'b"é\n': ["new file", "binary, not shown"],
        "ends": [],
        "gone": ["deleted"],
        "mode": ["now executable"],
        "new": ['renamed from old "é\t'],
    }
    assert [row.kind for row in files[0].rows] == ["hunk", "added", "added", "hunk"]
    assert [tuple(row) for row in files[2].rows[1:]] == [("removed", 1, 0, "ends"), ("added", 0, 1, "ends␍")]
    for size in range(1, len(diff)):
        assert diff_files(diff[:size], CpuBudget(0))[1] != diff[:size].endswith(b"\n")


CHANGE = b"""diff --git a/a.py b/a.py
@@ -7,3 +7,4 @@
 same
-x = f("<a>", 1)
-quite other words
+# new
+x = f("<b>", 1, 2)
+nothing alike
"""


def test_similar_lines_are_paired_and_their_changed_words_are_marked() -> None:
    (file,), _ = diff_files(CHANGE, CpuBudget(60))
    shown = [[row and re.sub("</?span[^>]*>", "", row.content) for row in pair] for pair in file.pairs[2:]]
    assert shown == [
        [None, "# new"],
        [
            "x = f(&quot;&lt;<del>a</del>&gt;&quot;, 1)",
            "x = f(&quot;&lt;<ins>b</ins>&gt;&quot;, 1<ins>, </ins><ins>2</ins>)",
        ],
        ["quite other words", "nothing alike"],
    ]
    assert [(row.old, row.new) for row in file.rows[1:]] == [(7, 7), (8, 0), (9, 0), (0, 8), (0, 9), (0, 10)]


@pytest.mark.parametrize("view", ["", "split"])
def test_what_belongs_to_a_line_is_shown_once_below_it_or_apart(view: str) -> None:
    templates = environment(["aspenfs.features.site.web", "aspenfs.features.forge.web.pages"])
    places = [(b"a.py", "old", 7), (b"a.py", "new", 9), (b"a.py", "new", 1), (b"b.py", "new", 9)]
    html = templates.get_template("diff.html").render(
        diff={"text": CHANGE, "is_cut": False, "commit": "c", "wider": 20, "whole": 99},
        query={"view": view},
        base="",
        budget=CpuBudget(0),
        below={place: f"note{at}" for at, place in enumerate(places)},
        show_below=lambda note, _anchor: note,
        comment_url="?",
    )
    order = " ".join(re.findall(r'note\d|(?<=id="F1)R\d+', html))
    assert order == "R7 note0 R8 R9 note1 R10 note2 note3"
    links = re.findall(r'"\?path=a.py&amp;side=(\w+)&amp;line=(\d+)#', html)
    assert sorted(map("".join, links)) == ["new10", "new7", "new8", "new9", "old8", "old9"]


@pytest.mark.parametrize(
    ("encoding", "shown"),
    [("utf-8", "café"), ("utf-8-sig", "café"), ("latin-1", "caf\ufffd"), ("utf-16", None)],
)
def test_a_file_is_shown_as_utf_8_or_is_binary(encoding: str, shown: str | None) -> None:
    assert decoded("café".encode(encoding)) == shown
