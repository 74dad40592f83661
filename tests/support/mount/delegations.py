"""Makes a real node the holder of a delegation."""

import itertools

from tests.support.mount.clusters import Cluster, Node

ACCEPTED = "files_changes_accepted"
_numbers = itertools.count()


def held_directory(cluster: Cluster, holder: Node) -> str:
    """A new directory in which `holder` has just accepted a change ahead of the log."""
    path = f"files/held-{next(_numbers)}"
    holder.sh(f"mkdir {path}")

    def accepts() -> bool:
        before = holder.figure(ACCEPTED)
        holder.sh(f"mkdir {path}/probe; rmdir {path}/probe")
        return holder.figure(ACCEPTED) >= before + 2

    cluster.wait_for(accepts)
    return path
