"""The checks of delegations that no sabotage reaches first: each fires on a report that breaks its rule."""

from unittest.mock import Mock

import pytest

from aspenfs.features.files.core import layout
from aspenfs.state_machine.types import NO_ATTRIBUTES, Event, Record
from tools.simulator.invariants import Violation
from tools.simulator.workloads.delegation_checks import AcceptedTxnRecord, DelegationChecker

KEY, UNMARKED = layout.inode_key(7), Record(bytes(256), 1, 1, 1, 0, 0, NO_ATTRIBUTES)


def accept_without_a_grant(*, has_lease: bool) -> tuple[DelegationChecker, Mock]:
    ledger, host = DelegationChecker(Mock()), Mock(node=1)
    host.store.ahead.accepted, host.store.is_current = [], lambda inodes: has_lease
    ledger.follow(host)
    host.store.ahead.accepted[0]([Event(KEY, None, UNMARKED)])
    return ledger, host


def test_a_host_with_a_read_lease_must_know_that_it_has_no_grant() -> None:
    with pytest.raises(Violation, match=r"^files-owner:"):
        accept_without_a_grant(has_lease=True)


def test_a_revoked_host_may_accept_work_but_not_drop_it_silently() -> None:
    ledger, host = accept_without_a_grant(has_lease=False)
    host.store.ahead.settled = 1
    with pytest.raises(Violation, match=r"^files-silence:"):
        ledger.check_losses(host)


def test_a_group_must_leave_the_rows_that_its_host_has_shown() -> None:
    shown = Event(KEY, UNMARKED, None)
    ledger, group = DelegationChecker(Mock()), [AcceptedTxnRecord(1, [shown])]
    ledger._check_effect(5, group, [shown])
    with pytest.raises(Violation, match=r"^files-effect: entry 5 leaves"):
        ledger._check_effect(5, group, [])
