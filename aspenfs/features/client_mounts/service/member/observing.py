"""Describes the calls of clients for the metrics, `aspen top` and `aspen requests`. No value gets there."""

from typing import Any, Final

from aspenfs.features.client_mounts.core.export import SECRETS, TREES
from aspenfs.features.client_mounts.core.protocol import PATH_ID_BYTES, WireCall
from aspenfs.features.client_mounts.service.member.calls import ClientCall
from aspenfs.features.client_mounts.service.member.client_cache import Known
from aspenfs.features.client_mounts.service.member.session import Opened, Session
from aspenfs.monitoring.entrances import EntranceRequest, Requester

_BY_NAME: Final = frozenset({"lookup", "mknod", "mkdir", "symlink", "unlink", "rmdir", "create", "rename"})


def begin(session: Session, address: str, wire: WireCall) -> EntranceRequest:
    """Starts timing a call. Its tree is that of the ticket or the handle in its first argument, if any."""
    tree = "/"
    match wire.arguments:
        case ((int(), bytes(ticket)), *_) if paths := session.paths.get(ticket[:PATH_ID_BYTES]):
            tree = TREES[paths[0].tree]
        case (int(handle), *_) if wire.name != "watch" and handle in session.handles:
            tree = TREES[session.handles[handle].path.tree]
    requester = Requester(None, 0, address, session.grant.client)
    return session.member.entrances.begin(("client", tree, wire.name), requester)


def end(session: Session, request: EntranceRequest, wire: WireCall, call: ClientCall, outcome: Any) -> None:
    """Ends the timing of a call, whose result or error is `outcome`. An observer gets places and size."""
    entrances = session.member.entrances
    arguments = wire.arguments
    if entrances.observer is not None:
        names = [arguments.name or b"" if wire.name in _BY_NAME else b""]
        names += [arguments.new_name] if wire.name == "rename" else []
        request.places = tuple(zip((_place(session, target) for target in call.targets), names, strict=False))
        if wire.name in ("lookup", "create", "mkdir") and call.entries:
            request.entry = entry if isinstance(entry := _place(session, call.entries[0][0]), int) else 0
        data = arguments.data if wire.name in ("write", "write_behind") else wire.name == "read" and outcome
        request.size = len(data) if isinstance(data, bytes | bytearray | memoryview) else None
    entrances.end(request, outcome)


def _place(session: Session, target: Known | Opened) -> int | bytes:
    scope = session.scopes[target.path.tree]
    if target.path.tree == SECRETS:  # each session has a tree of its own
        return b"secrets/" + scope.describe(target.ino)
    return session.member.filesystem.inodes.inode_of(scope.tree, target.ino)
