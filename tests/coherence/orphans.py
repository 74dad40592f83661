"""What tests of files without a name write, and the rows that such files leave in the store."""

from aspenfs.features.files.core import layout
from tests.support.coherence.hosts import Hosts
from tests.support.sizes import sized

SEEDS = range(sized(4, long=10))
DATA = b"z" * 30_000
LONG_S = 30.0  # for all housekeeping to be over


def inodes(hosts: Hosts) -> int:
    return sum(1 for _ in hosts.rows(layout.INODE_PREFIX))


def left_over(hosts: Hosts) -> list[bytes]:
    return [key for prefix in (layout.ORPHAN_PREFIX, layout.HOLD_PREFIX) for key, _ in hosts.rows(prefix)]
