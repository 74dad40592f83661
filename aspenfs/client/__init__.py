"""The client for keys, watches, leases, locks and topics (docs/reference/python.md). Start with `Client`.

The names in `__all__` are public and stay compatible. The modules are internal: the `aspen` command shares
them with `Client`. None imports click or trio. Each name is imported at its first use, because every start of
`aspen` imports this package.

The commands use the lower modules directly, because they report outages and keep their released errors.
"""

import importlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from aspenfs.client.api import Client, Message, Topic
    from aspenfs.client.connection import KeyEvent, KeyRecord
    from aspenfs.client.keys import Compare, If, Op, Operation, OpResult, TxnResult
    from aspenfs.client.leases import Lease
    from aspenfs.client.locks import Lock
else:

    def __getattr__(name: str) -> object:
        if name in __all__:
            for module in ("connection", "keys", "leases", "locks", "api"):
                if name in (exported := vars(importlib.import_module(f"{__name__}.{module}"))):
                    return exported[name]
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


__all__ = [
    "Client", "Compare", "If", "KeyEvent", "KeyRecord", "Lease", "Lock", "Message", "Op", "OpResult",
    "Operation", "Topic", "TxnResult",
]  # fmt: skip
