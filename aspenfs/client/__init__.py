"""The client for keys, watches, leases, locks and topics (docs/reference/python.md). Start with `Client`.

The names in `__all__` are public and stay compatible. The modules are internal: the `aspen` command shares
them with `Client`. None imports click or trio. Each name is imported at its first use, because every start of
`aspen` imports this package.

The commands use the lower modules directly, because they report outages and keep their released errors.
"""

lazy from aspenfs.client.api import Client, Message, Topic
lazy from aspenfs.client.connection import KeyEvent, KeyRecord
lazy from aspenfs.client.keys import Compare, If, Op, Operation, OpResult, TxnResult
lazy from aspenfs.client.leases import Lease
lazy from aspenfs.client.locks import Lock

__all__ = [
    "Client", "Compare", "If", "KeyEvent", "KeyRecord", "Lease", "Lock", "Message", "Op", "OpResult",
    "Operation", "Topic", "TxnResult",
]  # fmt: skip
