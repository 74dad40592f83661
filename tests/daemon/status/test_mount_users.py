"""Which of a mount's units the status names as down. `tools/stress boot` has the real systemd."""

import pytest

from aspenfs.daemon.status.mount_users import is_down

NEVER_STARTED = {
    "ActiveState": "inactive",
    "Job": "",
    "Type": "simple",
    "RemainAfterExit": "no",
    "WantedBy": "multi-user.target",
    "RequiredBy": "",
    "InactiveExitTimestampMonotonic": "0",
    "ConditionTimestampMonotonic": "0",
}


@pytest.mark.parametrize(
    ("properties", "is_named"),
    [
        ({}, True),
        ({"ActiveState": "failed", "InactiveExitTimestampMonotonic": "11"}, True),
        ({"InactiveExitTimestampMonotonic": "9"}, True),  # it was stopped with the former mount
        ({"InactiveExitTimestampMonotonic": "11"}, False),  # somebody has stopped it since
        ({"InactiveExitTimestampMonotonic": "9", "Type": "oneshot"}, False),
        ({"ConditionTimestampMonotonic": "11"}, False),
        ({"ActiveState": "active"}, False),
        ({"Job": "17"}, False),
        ({"WantedBy": ""}, False),
    ],
)
def test_a_unit_is_down_if_a_boot_would_start_it_and_this_mount_has_not(properties, is_named):
    assert is_down(NEVER_STARTED | properties, mounted_us=10) == is_named
