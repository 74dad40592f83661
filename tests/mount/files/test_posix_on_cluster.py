"""The cases of tests/mount/posix on a mount that is one of three: commits take a round trip."""

import os
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from tests.support.mount.clusters import Cluster
from tests.support.mount.differential import Differential
from tests.support.mount.mounting import ROOT
from tests.support.sizes import long_only, sized

pytestmark = [pytest.mark.mount, pytest.mark.timeout(900)]
SMALL_LOG = True

# These would take minutes here.
LEFT_OUT: Final = ("ext4", "a_large_directory", "emptied_while")
# These run with --long: cases about one file, which the random calls below cover on several mounts, and cases
# that make hundreds of names for a question that a single node answers in the same way.
LONG_ONLY: Final = (
    "test_attributes.py", "test_data.py", "test_ranges.py", "test_xattr.py",
    "seekdir_returns", "names_of_any_bytes", "a_path_of_path_max",
)  # fmt: skip


@long_only
def test_a_mount_of_several_answers_as_one_alone_does() -> None:
    left_out = LEFT_OUT + LONG_ONLY[: sized(len(LONG_ONLY), long=0)]
    chosen = " and ".join(f"not {part}" for part in left_out)
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-k", chosen, "-p", "no:cacheprovider", "tests/mount/posix"],
        cwd=ROOT,
        env={**os.environ, "ASPEN_TEST_NODES": "3"},
        capture_output=True,
        text=True,
        timeout=850,
    )
    assert done.returncode == 0, done.stdout[-5000:]


def test_random_calls_on_three_strict_mounts_have_the_outcomes_of_ext4(ext4: Path) -> None:
    """Longer: `tools/stress posix --nodes 3`."""
    before = os.umask(0o022)
    try:
        with Cluster(3, options="consistency=strict", mode="mixed", deadline_s=300) as cluster:
            cluster.start()
            for seed, order in enumerate([(3, 1, 2), (2, 3, 1)], 1):  # a holder of each mode
                right = ext4 / f"random-several-{seed}/in"
                first, *others = (cluster[number].mountpoint / f"files/{seed}/in" for number in order)
                for place in (right, first):
                    place.mkdir(parents=True)
                Differential(right, first, seed, others, users=True).run(sized(150, long=750))
            assert len(set(cluster.digests().values())) == 1
    finally:
        os.umask(before)
