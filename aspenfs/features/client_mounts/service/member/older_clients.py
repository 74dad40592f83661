"""Refuses clients that are more than one release behind this member.

A client's successor does not inherit the writes that it has not sent. So they would be lost at its upgrade,
unless a member has taken them before. A mount that was running before the members were upgraded is therefore
admitted to finish the files that it has open, and is refused each further one.
"""

from typing import Final

from aspenfs import errors
from aspenfs.features.client_mounts.core.protocol import Attach
from aspenfs.features.client_mounts.service.member import slot_table
from aspenfs.host.installation.releases import PREVIOUS, is_before
from aspenfs.state_machine.store import Store

OPENING_CALLS: Final = frozenset({"open", "create"})  # a recovery uses `reopen`
_SAME_PROTOCOL_SINCE: Final = "0.7.0"  # a member would misread the calls of an older client


def refusal(attach: Attach) -> str:
    """Returns why this client is too old, with the remedy, or ""."""
    if not is_before(attach.release, PREVIOUS):
        return ""
    return (
        f"release {attach.release} of this client is too old for the members: install {PREVIOUS} on it and "
        "run `aspen restart`, or unmount it and mount it with the members' release"
    )


def check_admitted(attach: Attach, client: str, store: Store) -> None:
    """Raises UpgradeNeeded for an older client, unless it may have writes to send.

    A mount has a table of slots until it is unmounted. The error is no AccessDenied, at which a client would
    give up its waiting calls.
    """
    if not (cause := refusal(attach)):
        return
    if is_before(attach.release, _SAME_PROTOCOL_SINCE) or not slot_table.heads_of(store, [client]):
        raise errors.UpgradeNeeded(cause)
