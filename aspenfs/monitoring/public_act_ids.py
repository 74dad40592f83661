"""Makes the ids of `act_ids.py`, which are unique only in their process, fit for a request or a record."""

import os
from typing import Final

from aspenfs.monitoring.act_ids import ACT_IDS, derived_id

_RUN: Final = os.urandom(8).hex()


def public_id(id_: str) -> str:
    """Returns an id that no other process has, not even a fork of this one."""
    return derived_id(f"{_RUN}.{os.getpid()}", id_)


def act_to_send() -> str:
    """Returns the id that a request of the running command carries, or "" outside an act."""
    act = ACT_IDS.get().act
    return act and public_id(act)
