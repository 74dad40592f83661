"""Names the openers that `aspen setup` gives to hosts, and revokes those of removed members.

The daemon revokes them, because the node on which a member is removed may be sealed, or be that member.
"""

import logging
import re
from pathlib import Path
from typing import Final

import trio

from aspenfs.cluster.members import manager
from aspenfs.features.access.core.router import AccessCore
from aspenfs.features.setup.service import choices
from aspenfs.features.setup.service.requests import as_root

log = logging.getLogger(__name__)

KEY_END: Final = slice(-8, None)  # of a recipient, and of its opener's name
_NAME: Final = re.compile(r".+-node([0-9]{1,19})-\w{8}")


def opener_path(host: str, node: int, recipient: str) -> str:
    """Returns the path of a host's opener. The host's name is only for people, since it can change."""
    return f"sys/openers/{host}-node{node}-{recipient[KEY_END]}"


def node_of(opener: str) -> int:
    """Returns the node that an opener belongs to, or 0 for one that an administrator has named."""
    return int(match[1]) if (match := _NAME.fullmatch(opener)) else 0


async def revoke_removed(core: AccessCore, directory: Path) -> None:
    """Deletes the openers of removed members.

    It does nothing until this host is set up: after a restore, a former host's key may be its only one.
    """
    for opener in [*core.seal.needed().wraps]:
        row = core.store.get(manager.key_of(node_of(opener)))
        is_removed = row is not None and manager.unpack(row.value).state == "removed"
        if is_removed and await trio.Path(directory, choices.FILE_NAME).exists():
            await as_root(core, "delete", f"sys/openers/{opener}")
            log.info("revoked the auto-unseal key of a removed member opener=%s", opener)
