"""Sends keepalives to a control client while a slow method runs, so that the client does not time out.

A request is slow if its time grows with the data. The server sends `{id, working}` for it each second, to
clients that have asked for the feature KEEPALIVE. Any other request that takes long is stuck, so its client
is left to time out.

`with_keepalive` sends the item None instead, to every client. Released clients expect that of some methods.
"""

import re
from collections.abc import Awaitable, Callable
from typing import Any, Final

import trio

from aspenfs.control.command import Call, Handler
from aspenfs.control.protocol import ControlRequest

_PERIOD_S: Final = 1

# fmt: off
SLOW_METHODS: Final = frozenset({
    "account.end", "account.end-others", "account.list", "account.revoke-token", "account.show",
    "backup", "check", "chunks.check", "state.compare", "state.digest",
    "client.list", "client.revoke", "export.create", "export.delete", "export.list",
    "forge.channel.create", "forge.channel.delete", "forge.channel.unrecord",
    "forge.delete", "forge.fsck", "forge.gc", "forge.list", "forge.mirror", "forge.rename", "forge.show",
    "forge.import_finish", "forge.import_prune", "forge.import_refs", "forge.import_stored",
    "hook.dead", "hook.discard", "hook.dry_run", "hook.redrive", "hook.remove", "hook.replay",
    "kv.compact", "kv.erase", "kv.guard", "kv.history", "lease.list", "lease.revoke",
    "quota.list", "quota.remove", "quota.set",
    "secrets.check", "secrets.leftovers",
    "snapshot.delete", "snapshot.diff", "snapshot.list", "snapshot.restore",
    "topic.delete", "topic.delete_group", "topic.groups", "topic.list", "topic.redrive", "topic.seek",
    "topic.upload",
    "tracker.diff", "tracker.dismiss", "tracker.list", "tracker.merge", "tracker.open_patch",
    "tracker.open_thread", "tracker.reflog", "tracker.review", "tracker.rollback", "tracker.show",
    "tracker.threads", "tracker.waiting",
    "trash.empty", "trash.list", "trash.restore",
})
# fmt: on
# The routes of Vault's API that work through all tokens, leases or certificates of a kind.
_SLOW_ROUTE: Final = re.compile(r"/(tidy|revoke[\w-]*|remount|rotate)(/|$)")
# Grants and changes of identities work through all members of a group.
_SLOW_PREFIXES: Final = ("identity/", "auth/unix/")


def is_slow(request: ControlRequest) -> bool:
    """Returns whether the time of a request grows with the data."""
    if request.method == "kv.range":
        start = request.params.get("start")
        is_one_key = isinstance(start, bytes) and request.params.get("end") == start + b"\0"
        return not is_one_key
    if request.method == "secrets.request":
        return _is_slow_route(request.params.get("operation"), request.params.get("path"))
    return request.method in SLOW_METHODS


def _is_slow_route(operation: object, path: object) -> bool:
    # A deletion may be that of an engine with its secrets, or of a login with its tokens.
    if operation in ("list", "delete"):
        return True
    if not isinstance(path, str):
        return False
    if operation == "read":
        return path.endswith("/crl/rotate")  # Vault's API rebuilds a revocation list by a read
    return operation == "update" and (path.startswith(_SLOW_PREFIXES) or bool(_SLOW_ROUTE.search(path)))


def beside_keepalives(handler: Handler, send: Callable[[Call], Awaitable[None]]) -> Handler:
    """Wraps `handler` so that `send` is awaited every second while it runs, and never after its end."""

    async def keep_sending(call: Call) -> None:
        while True:
            await trio.sleep(_PERIOD_S)
            await send(call)

    async def handle(call: Call) -> Any:
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(keep_sending, call)
                result = await handler(call)
                nursery.cancel_scope.cancel()
        except ExceptionGroup as group:
            raise group.exceptions[0] from None
        return result

    return handle


def with_keepalive(handler: Handler) -> Handler:
    """Wraps `handler` so that the item None is sent every second while it runs."""
    return beside_keepalives(handler, lambda call: call.item(None))
