"""What the POSIX cases and those of kv/ leave out on a client, and why (docs/clients.md).

They run there with `ASPEN_TEST_NODES=1 ASPEN_TEST_CLIENT=root`, or with three nodes. With `owned` in place of
`root` the export acts as another user, who may not write the keys that `aspen kv` puts. With `trusted` it has
`--trust root`, and runs more cases.
"""

import os
from typing import Final

import pytest

from tests.support.mount.calls import USER

ON_CLIENT: Final = "ASPEN_TEST_CLIENT" in os.environ
IS_SQUASHED: Final = os.environ.get("ASPEN_TEST_CLIENT", "trusted") != "trusted"
NEW_OWNER: Final = 0 if IS_SQUASHED else USER  # for a case in which chown(2) is one call among others
LEFT_OUT: Final = {
    "an export refuses set-user-ID and set-group-ID programs": (
        "test_chmod_sets_all_twelve_bits",
        "test_set_group_id_is_dropped_by_a_chmod_of_an_owner_outside_the_group",
        "test_chown_clears_the_set_id_bits",
        "test_a_write_by_another_user_clears_the_set_id_bits",
        "test_truncation_by_another_user_clears_the_set_id_bits",
        "test_set_group_id_without_x_stays_for_members_only",
        "test_root_writes_and_the_set_id_bits_stay",
        "test_a_mount_is_nosuid_unless_asked",
        "test_set_group_id_of_a_new_file_needs_membership",
        "test_fallocate_by_a_user_takes_set_id_bits",
        "test_a_copy_by_a_user_takes_set_id_bits_and_moves_times",
        *(
            f"test_creation_takes_mode_and_umask[aspen-{mask}-{mode}]"
            for mask in (0, 0o022, 0o077, 0o777)
            for mode in (0o4755, 0o2755)
        ),
    ),
    "an export refuses devices": (
        "test_devices_keep_their_numbers",
        "test_a_mount_is_nodev_unless_asked",
        "test_a_whiteout_stays_where_the_name_was",
    ),
    "a client has only the exported trees": ("test_the_root_holds_the_trees_and_nothing_else",),
}
LEFT_OUT_IF_SQUASHED: Final = {
    "an export refuses chown(2), and all that a client makes belongs to one user": (
        "test_only_the_owner_and_root_change_modes",
        "test_sticky_may_be_set_on_files_by_their_owner",
        "test_only_root_gives_files_away",
        "test_chown_to_nothing_new",
        "test_who_may_change_times",
        "test_a_new_directory_is_empty_and_owned_by_its_maker",
        "test_a_set_group_id_directory_hands_down_its_group",
        "test_the_sticky_bit_keeps_what_belongs_to_others",
        "test_the_sticky_bit_guards_both_ends",
        "test_an_open_descriptor_outlives_its_permissions",
        "test_open_checks_permissions_by_owner_group_and_others",
        "test_the_creator_owns_the_file",
        "test_access",
        "test_who_may_make_a_file_without_a_name",
        "test_chmod_chown_and_touch",
    ),
    "an export refuses extended attributes outside user.": ("test_namespaces_and_permissions",),
}
_NAMES: Final = frozenset().union(*LEFT_OUT.values(), *(LEFT_OUT_IF_SQUASHED.values() if IS_SQUASHED else ()))


def is_left_out(item: pytest.Item) -> bool:
    return "[ext4" in item.name or item.name in _NAMES or item.name.partition("[")[0] in _NAMES
