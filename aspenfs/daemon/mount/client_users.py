"""Sets `CALLING_USER` during those requests of a client mount whose outcome depends on the local user.

A lookup has no user: after a refusal the kernel would drop the name for everybody, with the mounts below it.
"""

from collections.abc import Awaitable, Callable
from typing import Any, Final

from aspenfs.features.client_mounts.core.protocol import ITEMS_MAX
from aspenfs.features.client_mounts.tree.link import CALLING_USER
from aspenfs.features.client_mounts.tree.remote import RemoteExport
from aspenfs.fuse.operations import Operations
from aspenfs.vfs.permissions import groups_of

_Handler = Callable[..., Awaitable[Any]]
_MAKING: Final = ("create", "mknod", "mkdir", "symlink")
_CHECKED: Final = (
    "open", "opendir", "setattr", "link", "unlink", "rmdir", "rename", "getxattr", "setxattr", "removexattr",
)  # fmt: skip


def name_callers(operations: Operations, remote: RemoteExport) -> None:
    """Wraps the handlers of a mount, so that each runs with its caller in `CALLING_USER`."""

    def wrap(holder: object, name: str, *, makes: bool) -> None:
        handler: _Handler = getattr(holder, name)

        async def as_caller(*arguments: Any) -> Any:
            if not (remote.export.trust or makes):
                return await handler(*arguments)
            # The tap's current request may be a later one: pyfuse3 awaits `getxattr` before some `setxattr`.
            caller = arguments[-1]
            user = None
            if remote.export.trust:
                user = caller.uid, caller.gid, groups_of(caller.pid)[:ITEMS_MAX]
            elif caller.uid not in (0, remote.owner[0]):
                user = caller.uid, caller.gid, ()
            token = CALLING_USER.set(user)
            try:
                return await handler(*arguments)
            finally:
                CALLING_USER.reset(token)

        setattr(holder, name, as_caller)

    for name in (*_MAKING, *_CHECKED):
        wrap(operations, name, makes=name in _MAKING)
    wrap(operations.fs.files, "make_unnamed", makes=True)  # O_TMPFILE does not pass through pyfuse3
