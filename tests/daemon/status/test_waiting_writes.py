"""The warning about writes that wait says whether they will go on."""

from unittest.mock import Mock, patch

import pytest

from aspenfs.daemon.status.waiting_writes import WaitingWrites
from aspenfs.daemon.waiting_record import FileList
from aspenfs.vfs.filesystem import FileSystem


@pytest.mark.parametrize(("is_removed", "outlook"), [(False, "they go on"), (True, "they cannot go on")])
def test_only_a_present_member_promises_that_its_writes_go_on(tmp_path, is_removed, outlook):
    options = Mock(state_dir=tmp_path, mountpoint="/mnt/aspen", client=None)
    writes = WaitingWrites(FileSystem([], 0), options, is_cut_off=lambda: True, is_removed=lambda: is_removed)
    with patch.object(writes, "_waiting", return_value=FileList(["files/log"])):
        [warning] = writes.warnings()
    assert warning.advice.startswith(outlook)
    assert "umount -f -l /mnt/aspen" in warning.advice
