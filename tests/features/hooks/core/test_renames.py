"""Which hooks follow a renamed repository, since they select it only under its former name."""

import pytest

from aspenfs.features.hooks.core.declaration import parse
from aspenfs.features.hooks.core.renames import stays_behind


@pytest.mark.parametrize(
    ("line", "is_left"),
    [
        ('prefix = "forge/team/"', True),
        ('prefix = "forge/team/app/refs/tags/"', True),
        ('where.subject = "*/app/refs/heads/main"', True),
        ('where.subject = "forge/team/*"', True),
        ('where.data.repository = "team/app"', True),
        ("", False),
        ('prefix = "forge/team/app2/"', False),
        ('where.subject = "forge/*/refs/heads/main"', False),
        ('where.subject = ["forge/team/app/*", "forge/web/*"]', False),
    ],
)
def test_a_hook_stays_behind_if_a_filter_needs_the_former_name(line, is_left):
    hook = parse(f'events = ["forge.*"]\ntopic.name = "t"\n{line}')
    assert stays_behind(hook, "team/app", ["web"]) == is_left
