"""A diff ends when its CPU time is spent."""

from aspenfs.features.changes.cli import changes
from aspenfs.features.secrets.web.filters import changed_lines
from aspenfs.host.cpu_budget import CpuBudget

# difflib finds one common line in each pass over the rest, which takes it many seconds.
BEFORE = "".join(f"{n % 101}\n" for n in range(3000))
AFTER = BEFORE.replace("\n", "\nx\n")


def test_the_command_gives_up():
    (line,) = changes._diff(BEFORE, AFTER)
    assert "takes too long" in line


def test_the_diffs_of_a_page_share_its_budget():
    budget = CpuBudget(0.05)
    assert changed_lines("b", "a", CpuBudget()) == [("removed", "a"), ("added", "b")]
    assert "takes too long" in changed_lines(BEFORE, AFTER, budget)[0][1]
    assert "takes too long" in changed_lines("b", "a", budget)[0][1]
