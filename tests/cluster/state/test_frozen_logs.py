"""The log of each release evaluates today as it did then (`tests/compat/cluster-RELEASE.tar.xz`).

The digests are those that the release's own members have computed. No release is built or run here.
"""

from contextlib import closing

import pytest

from aspenfs.backup.new_cluster import OfflineApplier
from aspenfs.cluster.state.database import StateDb
from aspenfs.cluster.wal.log import Wal
from aspenfs.host.disk import RealDisk
from aspenfs.host.state_directory import identity
from aspenfs.host.state_directory.state_swap import STATE_DIRECTORY, WAL_DIRECTORY
from aspenfs.host.system import SystemClock, SystemEntropy
from aspenfs.state_machine.apply import state_hash
from tests.support import frozen_clusters


def replayed_digests(directory, database, indexes):
    """Replays the log of the member in `directory` on `database`. Returns the digests at these indexes."""
    cluster_id = identity.read(directory).cluster_id
    wal = Wal.open(RealDisk(directory), WAL_DIRECTORY, cluster_id, background=False)
    digests = {}
    with closing(wal), closing(StateDb(database, syncing=False)) as state:
        applier = OfflineApplier(state, SystemClock(), SystemEntropy())
        for entry in wal.replay(state.applied_index + 1):
            applier.replay(entry.kind, entry.payload)
            if entry.index in indexes:
                digests[entry.index] = state_hash(applier.engine.overlay).hex()
    return digests


def assert_replays(release, directory, database):
    checkpoints = frozen_clusters.manifest(release)["checkpoints"]
    digests = replayed_digests(directory, database, {one["index"] for one in checkpoints.values()})
    assert checkpoints
    for step, checkpoint in checkpoints.items():
        assert digests[checkpoint["index"]] == checkpoint["digest"], f"first differs after the step {step}"


@pytest.mark.parametrize("release", frozen_clusters.releases())
def test_a_whole_log_gives_the_digests_of_its_release(release, tmp_path):
    frozen_clusters.unpack(release, 1, tmp_path / "founder")
    assert_replays(release, tmp_path / "founder", tmp_path / "empty")


@pytest.mark.parametrize("release", frozen_clusters.releases())
def test_a_killed_member_reaches_the_digests_of_its_release_from_its_database(release, tmp_path):
    frozen_clusters.unpack(release, 3, tmp_path / "member")
    assert_replays(release, tmp_path / "member", tmp_path / "member" / STATE_DIRECTORY)


def test_each_release_with_a_frozen_state_has_a_frozen_cluster():
    states = list(frozen_clusters.COMPAT.glob("state-*.tar.xz"))
    assert len(frozen_clusters.releases()) == len(states)
