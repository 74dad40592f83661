"""Makes an absent node fetch the whole state when it returns."""

from aspenfs.limits import RAFT_LOG_BYTES_MAX
from tests.support.mount.clusters import Node
from tests.support.waiting import wait_for

WHOLE_STATE = "the log does not reach back: fetching the state"


def outrun_log(writer: Node, present: list[Node], directory: str) -> None:
    """Writes until the logs of the nodes `present` do not reach back to now. A node cuts its log only when
    its state database has the entries, which is some time after their commit."""
    count = RAFT_LOG_BYTES_MAX // 1_000_000 + 3
    writer.sh(
        f"mkdir -p {directory}; head -c 1000000 /dev/urandom > /tmp/$$.value\n"
        f"for i in $(seq {count}); do dd if=/tmp/$$.value of={directory}/$i bs=1M status=none; done\n"
        "rm /tmp/$$.value"
    )
    written = writer.call("status")["revision"]
    assert wait_for(lambda: all(node.call("status")["figures"]["applied"] >= written for node in present), 60)
