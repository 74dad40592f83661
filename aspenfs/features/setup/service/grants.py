"""Gives the node that has joined with a certain ticket one opener of its own.

    secrets.unseal.ticket    [node, the ticket's secret, age recipient]  ->  nil

The ticket holds no key, so it is worthless once it is used, revoked or expired. A sealed member can read and
write every row that is in clear. Therefore the grant is in a sealed row, and redeeming it takes the ticket's
secret, of which the cluster has only a hash:

    setup/grants    {hash of the ticket in hex: [expiry in ns, the recipient that is being added or ""]}
"""

import json
from typing import Final

from aspenfs import errors, limits
from aspenfs.cluster.peers import tickets
from aspenfs.crypto.age.keys import recipient as parse_recipient
from aspenfs.features.access.core.request import JSON
from aspenfs.features.access.core.router import AccessCore
from aspenfs.features.access.core.storage import ENTRIES
from aspenfs.features.access.core.unsealed import SYSTEM
from aspenfs.features.setup.service.openers import opener_path
from aspenfs.features.setup.service.requests import as_root, change_row
from aspenfs.state_machine.types import Operation, delete

KIND: Final = "secrets.unseal.ticket"
CATCH_UP_NS: Final = 6 * 3600 * 10**9  # after the ticket's expiry, for a node that joined before it
_ROW: Final = "setup/grants"
_WITHDRAWN_MAX: Final = limits.TXN_OPS_MAX // 2  # by `void_all`; further tickets can join, and open nothing
_REFUSED: Final = "this ticket cannot unseal the secrets, or it is used, revoked or expired"


async def grant(core: AccessCore, ticket_hash: bytes) -> None:
    """Lets an unused ticket open the secrets. Raises Sealed or NotFound."""

    def add(grants: JSON) -> JSON:
        stored = tickets.find(core.store, ticket_hash)
        if stored is None or stored[0].node:
            raise errors.NotFound("the ticket was already used or revoked")
        valid = {name: entry for name, entry in grants.items() if entry[0] > core.clock.time_ns()}
        return {ticket_hash.hex(): [stored[0].expires_ns + CATCH_UP_NS, ""], **valid}

    await change_row(core, _ROW, add)


async def redeem(core: AccessCore, ticket_hash: bytes, node: int, host: str, recipient: str) -> None:
    """Adds the opener, and deletes the grant. After a failure it can be repeated for the same recipient.

    Raises Sealed, InvalidArgument or AccessDenied.
    """
    name = ticket_hash.hex()
    recipient = str(parse_recipient(recipient))

    def reserve(grants: JSON) -> JSON:
        stored = tickets.find(core.store, ticket_hash)
        if stored is None or stored[0].node != node:
            raise errors.AccessDenied(_REFUSED)
        expires_ns, reserved = grants.get(name, (0, ""))
        if expires_ns <= core.clock.time_ns() or reserved not in ("", recipient):
            raise errors.AccessDenied(_REFUSED)
        return {**grants, name: [expires_ns, recipient]}

    await change_row(core, _ROW, reserve)
    await as_root(core, "update", opener_path(host, node, recipient), recipient=recipient)
    await change_row(core, _ROW, lambda grants: {key: entry for key, entry in grants.items() if key != name})


async def void_all(core: AccessCore) -> list[Operation]:
    """Returns the operations that delete all grants, and withdraw those of their tickets that are unused."""
    value, _ = await core.opened().storage_of(SYSTEM).get(_ROW) or (b"{}", 0)
    hashes = map(bytes.fromhex, json.loads(value))
    unused = []
    for ticket_hash in hashes:
        stored = tickets.find(core.store, ticket_hash)
        if stored and not stored[0].node:  # a used ticket names the node that has joined with it
            unused.append(ticket_hash)
    row = ENTRIES + bytes.fromhex(SYSTEM.storage) + _ROW.encode()
    return [delete(row), *map(tickets.withdraw, unused[:_WITHDRAWN_MAX])]
