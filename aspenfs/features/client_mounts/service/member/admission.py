"""Applies the rule of `host/loop/fair_shares.py` to the calls of client mounts.

As on a member's own mount, new work begins with an open, a creation or a large write.
"""

from typing import Final

from aspenfs.features.client_mounts.core.protocol import WireCall
from aspenfs.features.client_mounts.service.member.session import Session
from aspenfs.host.loop.fair_shares import BULK_BYTES, BYTE_COST_S, CHANGE_COST_S, cost_of_open_s

_WRITES: Final = frozenset({"write", "write_behind"})


async def admit(session: Session, wire: WireCall, tree: str) -> None:
    """Charges a call to its client and tree, and lets it wait if those are busy."""
    shares = session.member.entrances.shares
    if shares is None or tree == "/":  # a call without a tree, such as `forget`, belongs to earlier work
        return
    caller = session.key, tree
    cost_s = _cost_s(wire)
    if not cost_s:
        shares.note_request(caller)
    elif wire.name in _WRITES and tree != "files":  # after a pause the timer would store half a value
        shares.charge(caller, cost_s)
    elif not shares.try_begin(caller, cost_s):
        await shares.wait(caller, cost_s, is_create=wire.name == "create")


def _cost_s(wire: WireCall) -> float:
    """Returns the cost of a call that begins new work, and 0 for any other."""
    if wire.name == "open":
        return cost_of_open_s(wire.arguments.flags)
    if wire.name == "create":
        return CHANGE_COST_S
    if wire.name in _WRITES and len(wire.arguments.data) >= BULK_BYTES:
        return len(wire.arguments.data) * BYTE_COST_S
    return 0.0
