"""Keeps a mirror from dropping pushes: refuses those that an update would undo, and finds the others."""

from collections.abc import Collection
from typing import Final

import msgpack

from aspenfs import errors
from aspenfs.features.forge.core import rows
from aspenfs.features.forge.core.refs import reflog
from aspenfs.features.forge.core.remotes import NAMESPACES
from aspenfs.features.forge.core.repository import Repository

BY_MIRROR: Final = "mirror"  # stands in place of a token's accessor in the changes of a mirror's update


def check_not_mirrored(repository: Repository, ref: bytes) -> None:
    """Raises NotPermitted if only the mirror may change the ref. One that does not prune takes pushes."""
    record = repository.store.get(rows.MIRROR + repository.id)
    name = repository.settings.name
    mirror = msgpack.unpackb(record.value) if record else {}
    if mirror.get("prune") and not mirror.get("push") and ref.startswith(NAMESPACES):
        raise errors.NotPermitted(
            f"{name} is a mirror, whose next update would undo this: "
            f"push to its source, or stop mirroring with `aspen forge mirror {name} --stop`"
        )


async def pushed_since(repository: Repository, refs: Collection[bytes], since_ns: int) -> set[bytes]:
    """Returns those of `refs` whose latest change came after that time, and not from the mirror."""
    undecided = set(refs)
    pushed = set()
    for page in reflog.pages(repository):
        for entry in page:
            if entry.change.name in undecided and entry.time_ns > since_ns and entry.token != BY_MIRROR:
                pushed.add(entry.change.name)
            undecided.discard(entry.change.name)
        if not undecided or page[-1].time_ns <= since_ns:
            break
        await repository.chunks.yield_to_loop()
    return pushed
