"""How the outputs that the manual shows are compared with real ones."""

import re

import pytest

from tests.support.mount.sessions import pattern, sessions

PAGE = """
<!-- varies: web1, 1 -->

```console
$ report web1
web1  wrote 1.5 KiB in 20 ms at 2027-01-02T10:00:00Z: commit 3fa9c1d, revision 1, version 2
```
"""
PRINTED = "db    wrote 900 B in 1.2 s at 2031-11-30T23:59:01Z: commit 1234567, revision 77, version 2\n"


@pytest.fixture
def step(tmp_path):
    page = tmp_path / "page.md"
    page.write_text(PAGE)
    return sessions(str(page))[0][0]


def test_values_may_vary_in_the_output_and_stay_in_the_command(step):
    command, shown = step
    assert command == "report web1\n"
    assert re.fullmatch(pattern(shown), PRINTED)


@pytest.mark.parametrize(
    ("right", "wrong"),
    [
        ("wrote", "read"),
        ("version 2", "version 3"),
        ("900 B", "9 s"),
        ("1234567", "None"),
        ("\n", "\nmore\n"),
    ],
)
def test_wording_and_plain_numbers_may_not_vary(step, right, wrong):
    _, shown = step
    assert not re.fullmatch(pattern(shown), PRINTED.replace(right, wrong))
