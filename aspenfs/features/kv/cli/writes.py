"""Sends the transaction of `aspen kv put`, `cas` or `txn` to this host's node."""

import os
from collections.abc import Sequence
from typing import Any

from aspenfs.client.connection import ControlClient, ControlResponse
from aspenfs.host import user_files
from aspenfs.vfs.spellings import mistaken_for

Clauses = Sequence[dict[str, Any]]


def run_txn(client: ControlClient, compares: Clauses, then: Clauses, else_: Clauses = ()) -> ControlResponse:
    """Runs a transaction whose new keys follow the user's umask.

    Raises InvalidArgument, and writes nothing, if the name of a new key is probably a mistake.
    """
    for clause in (*then, *else_):
        if clause["op"] in ("put", "append") and mistaken_for(os.fsdecode(clause["key"])):
            client.call("kv.check_name", key=clause["key"])
    return client.txn(compares, then, else_, umask=user_files.umask())
