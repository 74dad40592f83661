"""Diffs of real git as rows, and files as text."""

from pathlib import Path

import pytest

from aspenfs.features.forge.web.pages.filters import decoded, diff_files
from aspenfs.features.site.web.markup import CpuBudget
from tests.features.forge.gits import commit, make, run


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


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "latin-1"])
def test_text_of_other_programs_is_shown(encoding: str) -> None:
    assert decoded("café".encode(encoding)) == "café"
