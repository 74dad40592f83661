"""One pack in place of many: each push brings one, and git opens all of them.

Nothing is lost by it. The new pack has all objects, also those that no ref leads to. Former packs are not
listed any more, and stay for those who read them until `RETIRED_NS` is over.
"""

import logging
from dataclasses import replace
from typing import Final

from aspenfs import errors
from aspenfs.forge import rows
from aspenfs.forge.reading import Index
from aspenfs.forge.repository import Repository
from aspenfs.kv.types import EQUAL, compare_mod_revision, put
from aspenfs.runtime.forge.copies import Copies, run_git
from aspenfs.runtime.forge.indexing import DiskFile, index_pack

log = logging.getLogger(__name__)

RETIRED_NS: Final = 24 * 3600 * 1_000_000_000
PACKS_MAX: Final = 50  # packs, or hundreds of loose objects, after which it is done without being asked
LOOSE_MAX: Final = 2_000


def is_due(repository: Repository) -> bool:
    in_use = sum(not stored.retired_ns for stored in repository.packs.values())
    return in_use > PACKS_MAX or len(repository.loose(b"", limit=LOOSE_MAX)) == LOOSE_MAX


async def pack_anew(repository: Repository, copies: Copies, now_ns: int) -> None:
    """Also removes packs that were retired long ago. Corrupt: some object is missing or damaged."""
    for name, stored in list(repository.packs.items()):
        if stored.retired_ns and stored.retired_ns + RETIRED_NS < now_ns:
            await repository.shelf.remove(rows.PACK, name)
    await repository.shelf.remove_parts_without_pack(now_ns - RETIRED_NS)
    former = [name for name, stored in repository.packs.items() if not stored.retired_ns]
    loose = repository.loose(b"")
    if len(former) + bool(loose) < 2:
        return
    async with copies.of(repository) as path:
        code, said = await run_git(path, "repack", "-a", "-d", "-k", "-q")
        if code:
            raise errors.Corrupt(repository.settings.name, 0, said.strip(), "run `aspen forge fsck`")
        for made in (path / "objects/pack").glob("pack-*.pack"):
            name = bytes.fromhex(made.stem.removeprefix("pack-"))
            if name in former:
                continue
            with DiskFile(made) as pack:
                index = await index_pack(pack, copies.directory)
                await _check_complete(repository, Index(index), former, loose)
                objects = Index(index).total
                await repository.shelf.add(rows.PACK, name, pack, index, objects, now_ns)
            await _retire(repository, former, loose, now_ns)
            log.info(
                "packed anew repository=%s packs=%d loose=%d",
                repository.settings.name,
                len(former),
                len(loose),
            )


async def _check_complete(
    repository: Repository, index: Index, former: list[bytes], loose: list[bytes]
) -> None:
    """Whatever git does with them, no object may get lost."""
    for name in loose:
        if index.find(name) is None:
            raise errors.Corrupt(
                repository.settings.name, 0, f"{name.hex()} was not packed", "nothing was changed"
            )
    for pack in former:
        old = await repository.index(pack, repository.packs[pack])
        for place in range(old.total):
            if not place & 1023:
                await repository.chunks.breathe()
            if index.find(old.name(place)) is None:
                shown = old.name(place).hex()
                raise errors.Corrupt(
                    repository.settings.name, 0, f"{shown} was not packed", "nothing was changed"
                )


async def _retire(repository: Repository, former: list[bytes], loose: list[bytes], now_ns: int) -> None:
    for name in former:
        key = rows.PACK + repository.id + name
        record = repository.store.get(key)
        if record is not None:
            retired = replace(rows.read_stored(record.value), retired_ns=now_ns)
            same = compare_mod_revision(key, EQUAL, record.mod_revision)
            await repository.store.txn([same], [put(key, retired.pack())])
    for name in loose:
        await repository.shelf.remove(rows.LOOSE, name)
