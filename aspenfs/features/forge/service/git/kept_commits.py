"""Finds what still keeps rewritten commits after a forced gc: refs of patches, and snapshots.

A secret may be in any commit that no branch or tag has, also in one that a squash or an amendment has
replaced. So each ref of a patch that leads to such a commit counts.
"""

from collections.abc import Iterable
from contextlib import suppress

from aspenfs import errors
from aspenfs.features.forge.core.formats import OBJECT_ID
from aspenfs.features.forge.core.git_runner import GitRunner
from aspenfs.features.forge.core.names import PATCHES, printable_ref
from aspenfs.features.forge.core.refs import reflog
from aspenfs.features.forge.core.repositories import Forge
from aspenfs.features.forge.core.repository import Repository
from aspenfs.state_machine.history.as_of import AsOf
from aspenfs.state_machine.history.snapshots import NAMED
from aspenfs.state_machine.types import prefix_end


async def find_keepers(forge: Forge, repository: Repository, git: GitRunner) -> dict[str, list[str]]:
    """Returns the names of those refs and snapshots, as fields for the result of `forge.gc`."""
    refs = {name: repository.refs.known[name] for name in repository.refs.below(PATCHES)}
    outside = await _outside_branches(repository, git, set(refs.values()))
    return {
        "kept_by_patches": [printable_ref(name) for name, commit in refs.items() if commit in outside],
        "kept_by_snapshots": await _keeping_snapshots(forge, repository, outside),
    }


async def _outside_branches(repository: Repository, git: GitRunner, heads: set[bytes]) -> set[bytes]:
    """Returns the commits that patches have, but no branch or tag."""
    if not heads:
        return set()
    output = await git.run(repository, "rev-list", "--glob=refs/patches", "--not", "--branches", "--tags")
    commits = set(output.stdout.split())
    is_complete = not output.code and not output.cut
    return commits if is_complete else commits | heads


async def _keeping_snapshots(forge: Forge, repository: Repository, outside: set[bytes]) -> list[str]:
    snapshots = forge.store.range(NAMED, prefix_end(NAMED))
    if not snapshots:
        return []
    rewritten = await _rewritten_tips(repository, outside)
    names = []
    for key, row in snapshots:
        name = key.removeprefix(NAMED)
        with suppress(errors.Stale):  # it is older than the repository, or was deleted meanwhile
            store = AsOf(forge.store, name, row.create_revision).as_store
            old = forge.as_of(store, forge.clock).by_id(repository.id)
            # One from between the forced push and the gc has the commits without a ref to them.
            has_rewritten = await _missing(old, rewritten) != rewritten
            # One that is older than the reflog is known by its refs.
            moved = {*old.refs.known.values()} - {*repository.refs.known.values()}
            if has_rewritten or await _missing(repository, moved):
                names.append(name.decode())
        await repository.chunks.yield_to_loop()
    return names


async def _rewritten_tips(repository: Repository, outside: set[bytes]) -> set[bytes]:
    """Returns the former values of refs that are dropped, or that have left the branches and tags."""
    former = set[bytes]()
    left = set[bytes]()
    for page in reflog.pages(repository):
        for name, old, _ in (entry.change for entry in page):
            if old is not None:
                former.add(old)
                if old in outside and not name.startswith(PATCHES):
                    left.add(old)
        await repository.chunks.yield_to_loop()
    return left | await _missing(repository, former)


async def _missing(repository: Repository, values: Iterable[bytes]) -> set[bytes]:
    """Returns those values of refs that name an object which the repository lacks."""
    missing = set()
    for value in filter(OBJECT_ID.fullmatch, values):
        if not await repository.find(bytes.fromhex(value.decode())):
            missing.add(value)
        await repository.chunks.yield_to_loop()
    return missing
