"""The method `kv.retention`, which shows how far the history reaches and sets how long it lasts."""

from functools import partial
from typing import Any

from aspenfs.control.command import Call, Command
from aspenfs.features.kv.service.rpc import int_param
from aspenfs.monitoring.setting import CLUSTER, DEFAULT, Setting
from aspenfs.seams import Clock
from aspenfs.state_machine.history import retention
from aspenfs.state_machine.history.reach import reach_of
from aspenfs.state_machine.store import Store


def retention_commands(store: Store, clock: Clock) -> dict[str, Command]:
    show = partial(_show, store, clock)
    return {
        "kv.retention": Command(show, for_users=show),
        "kv.set_retention": Command(partial(_set, store, clock), audited=True),
    }


def cluster_settings(store: Store) -> list[Setting]:
    retention_s = retention.retention_s(store.all_rows())
    source = DEFAULT if retention_s == retention.RETENTION_S_MAX else CLUSTER
    return [Setting("kv.retention_s", retention_s, source, "aspen kv retention TIME")]


async def _show(store: Store, clock: Clock, call: Call) -> dict[str, Any]:
    """Returns {retention_s, in_force, revision, since_s}. The last two are the reach, or nil."""
    await store.barrier()
    state = store.all_rows()
    reach = reach_of(state, clock.time_ns())
    return {
        "retention_s": retention.retention_s(state),
        "in_force": True,  # release 0.10.0 has this field, and scripts may read it
        "revision": reach and reach.revision,
        "since_s": reach and reach.since_s,
    }


async def _set(store: Store, clock: Clock, call: Call) -> dict[str, Any]:
    """Sets `retention_s`, and returns like `_show`."""
    operation = retention.setting(int_param(call.params, "retention_s"))
    outcome = await store.txn([], [operation])
    await store.committed(outcome.revision)
    return await _show(store, clock, call)
