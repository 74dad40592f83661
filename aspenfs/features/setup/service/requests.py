"""The feature's access to the secrets: audited requests as root, and two sealed rows of its own."""

import json
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from aspenfs import errors
from aspenfs.features.access.core.request import JSON, SecretsOperation
from aspenfs.features.access.core.router import AccessCore, CallerCredentials
from aspenfs.features.access.core.unsealed import SYSTEM
from aspenfs.state_machine.retry import Retry


async def as_root(core: AccessCore, operation: str, path: str, /, **data: Any) -> JSON:
    caller = CallerCredentials(uid=0, gid=0)
    response = await core.request(caller, SecretsOperation(operation), path, data)
    if response.errors:
        raise errors.InvalidArgument("; ".join(response.errors))
    return response.data or {}


async def change_row(core: AccessCore, path: str, change: Callable[[JSON], JSON]) -> JSON:
    """Replaces the object in a sealed row by `change(object)`, and returns that. Raises Sealed."""
    retry = Retry()
    while retry.attempt():
        await core.store.barrier()
        await core.seal.prepare()
        storage = core.opened().storage_of(SYSTEM)
        value, revision = await storage.get(path) or (b"{}", 0)
        new = change(old := json.loads(value))
        with suppress(errors.Conflict):
            if new != old:
                await storage.commit({path: json.dumps(new).encode()}, {path: revision})
            return new
