"""The cluster arrives at one key from what its hosts' files have."""

from itertools import permutations
from unittest.mock import Mock

import pytest
import trio

from aspenfs.backup import schedule
from aspenfs.crypto.age.x25519 import X25519Identity
from aspenfs.daemon.status.backups import ClusterSchedules
from aspenfs.host.system import SystemClock, SystemEntropy
from aspenfs.state_machine.memory_store import MemoryStore

SETUP, EDITED, NAMED = (str(X25519Identity(bytes([number]) * 32).recipient) for number in (1, 2, 3))
PLAN = schedule.BackupSchedule("/srv/backups")


@pytest.fixture
def start(tmp_path):
    """Gives a host its files, and lets it publish. Returns the recipients for a new schedule there."""
    store = MemoryStore(SystemClock(), SystemEntropy(), trio.Event)

    def start(node, in_file, plan=None):
        state = tmp_path / str(node)
        state.mkdir(exist_ok=True)
        (state / schedule.RECIPIENTS_FILE).write_text(in_file)
        if plan:
            schedule.write(state, plan)
        schedules = ClusterSchedules(state, Mock(wraps=store, node_id=node), bytes(16), str, bool)
        trio.run(schedules.publish)
        return schedules.recipients.current()

    return start


@pytest.mark.parametrize(
    "hosts", [*permutations([(1, SETUP), (2, EDITED, PLAN), (3, SETUP, PLAN._replace(recipients=NAMED))])]
)
def test_a_named_key_wins_in_any_order_of_upgrades(start, hosts):
    for host in hosts * 2:
        start(*host)
    assert start(4, SETUP) == [NAMED]


def test_an_edited_file_counts_before_the_first_schedule_and_under_one(start):
    start(1, SETUP)
    assert start(2, "") == [SETUP]
    assert start(1, EDITED) == [EDITED]
    start(1, EDITED, PLAN)
    assert start(2, SETUP) == [EDITED]
    start(1, NAMED, PLAN)
    assert start(2, SETUP) == [NAMED]
