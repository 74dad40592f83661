"""Opening a node's log and state."""

from contextlib import closing

from aspenfs.cluster.store.storage import open_storage
from aspenfs.host.state_directory import identity
from aspenfs.host.system import SystemEntropy
from aspenfs.limits import MIB


def test_a_new_state_has_checksums_also_if_the_identity_was_made_first(tmp_path) -> None:
    identity.create(tmp_path / "node", "a", SystemEntropy())  # as `aspen init` and a join do
    storage = open_storage(
        tmp_path / "node",
        SystemEntropy(),
        name="a",
        disk=None,
        segment_bytes=8 * MIB,
        background=False,
        map_bytes=64 * MIB,
        free_bytes=None,
        salvages=False,
    )
    with closing(storage):
        assert storage.state.sealed
