"""The list of conditions with older members, failing checks and changing leaders."""

from unittest.mock import Mock

import msgpack
import trio

from aspenfs.daemon.status.health_checks import PacedCheck
from aspenfs.features.events.core.cluster_events import ObservedCluster, ObservedMember
from aspenfs.features.events.core.condition_events import SETTLE_NS, ConditionLog
from aspenfs.host.system import SystemClock, SystemEntropy
from aspenfs.monitoring import conditions
from aspenfs.state_machine import journal
from aspenfs.state_machine.memory_store import MemoryStore
from aspenfs.state_machine.types import put
from tests.support.trio_loop import in_trio


def test_a_check_that_fails_is_a_condition_and_is_logged_once(caplog):
    check = PacedCheck(Mock(side_effect=KeyError), conditions.OTHER_PROBLEM)
    check.run(0)
    check.run(9)
    assert ([one.kind.name for one in check.found], len(caplog.records)) == (["task_failing"], 1)
    caplog.clear()


@in_trio
async def test_a_condition_has_two_events_whoever_leads_and_does_not_end_with_its_members_link():
    store = MemoryStore(SystemClock(), SystemEntropy(), trio.Event)
    await store.txn([], [put(journal.HEAD, journal.HEAD_FIELDS.pack(0, 0))])
    failing = [conditions.Condition("mirror_failing", "n2", "warning", 0, "payroll", "", "forge/payroll")]

    async def lead(found, for_ns=SETTLE_NS, is_up=True):
        log, before = ConditionLog(store), store.revision
        for now_ns in 0, for_ns:
            await log.log_changes(
                found, ObservedCluster(1, 1, {2: ObservedMember("n2", "voter", is_up)}), now_ns
            )
        if store.revision == before:
            return None
        notice = store.get(journal.NOTICE + b"\0").value
        assert b"payroll" not in notice
        return msgpack.unpackb(notice)[0]

    assert await lead(failing, for_ns=SETTLE_NS - 1) is None
    assert [await lead(failing), await lead(failing)] == ["condition.raise", None]
    assert await lead([], is_up=False) is None
    assert [await lead([]), await lead([])] == ["condition.clear", None]

    muted = [failing[0]._replace(is_muted=True)]
    assert await lead(muted) is None
    assert await lead(failing) == "condition.raise"
    assert await lead(muted, is_up=False) == "condition.clear"
    assert msgpack.unpackb(store.get(journal.NOTICE + b"\0").value)[1]["muted"]
