"""The tests of coherence on `nowsync` mounts: a change is seen elsewhere though it was not yet committed.

The slow ones run with `ASPEN_TEST_MODE=nowsync pytest tests/mount/coherence/test_coherence.py`.
"""

from tests.support.mount.cases_coherence import (  # noqa: F401 – pytest collects them here
    test_a_directory_removed_elsewhere_is_still_there_for_who_is_in_it,
    test_a_file_that_grows_at_one_mount_is_seen_whole_at_another,
    test_a_mapping_shows_what_was_written_elsewhere_soon,
    test_a_truncation_is_seen_against_cached_pages,
    test_an_exclusive_create_succeeds_at_one_mount_only,
    test_appends_at_every_mount_overwrite_nothing,
    test_each_opendir_sees_what_another_host_has_made,
    test_names_that_another_kernel_holds_are_dropped_within_a_moment,
    test_pages_appended_at_two_mounts_by_who_may_map_them,
    test_renames_at_two_mounts_never_make_a_loop,
    test_renames_that_race_leave_each_file_once,
    test_times_and_modes_of_another_host_arrive,
    test_what_is_made_and_removed_is_seen_at_once_by_who_looks_then,
    test_what_is_written_after_a_replacement_elsewhere_is_in_the_new_file,
    test_what_was_closed_anywhere_is_read_by_who_opens_after_it,
)

MODE = "nowsync"
