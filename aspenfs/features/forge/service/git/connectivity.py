"""Checks with git that histories are complete: long new ones for the admission, and all refs for fsck."""

from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from aspenfs import errors
from aspenfs.features.forge.core.names import printable_ref
from aspenfs.features.forge.core.refs import packed
from aspenfs.features.forge.core.refs.connectivity import PROVEN_MAX
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.service.git.git_process import ConcurrencyLimit, capture_git
from aspenfs.features.forge.service.git.repository_cache import RepositoryCache

PROOFS_MAX: Final = 2  # at once, on one host
BROKEN_REFS_MAX: Final = 20  # that fsck names; each takes several walks
_WALK: Final = ("rev-list", "--objects", "--quiet", "--stdin")


class GitProver:
    """Implements `HistoryProver`."""

    def __init__(self, copies: RepositoryCache) -> None:
        self._copies = copies
        self._turns = ConcurrencyLimit(PROOFS_MAX, "checks of histories")

    async def __call__(
        self, repository: Repository, tips: Collection[bytes], complete: Collection[bytes]
    ) -> list[bytes] | None:
        lines = "".join([*(f"{name.hex()}\n" for name in tips), *(f"^{name.hex()}\n" for name in complete)])
        with suppress(errors.NotSupported, errors.NoSpace, errors.Overloaded):
            async with self._turns.take(), self._copies.of(repository) as path:
                if not (await capture_git(path, *_WALK, "--not", "--all", stdin=lines.encode())).code:
                    newest = ("rev-list", f"--max-count={PROVEN_MAX // 2}", "--stdin", "--not", "--all")
                    listed = await capture_git(path, *newest, stdin=lines.encode())
                    return list(map(bytes.fromhex, listed.stdout.decode().split()))
        return None


async def describe_broken_refs(path: Path, name: str, bare: str) -> list[str]:
    """Returns lines that name the refs with an incomplete history, and the commands that repair them.

    `path` is a copy of the repository `name`, which is mounted at `bare`.
    """
    broken: list[bytes] = []

    async def search(refs: Sequence[tuple[bytes, bytes]]) -> None:
        """Adds the incomplete ones of these (name, id) pairs to `broken`, by bisection."""
        if not refs or len(broken) == BROKEN_REFS_MAX:
            return
        if (await capture_git(path, *_WALK, stdin=b"".join(value + b"\n" for _, value in refs))).code:
            if len(refs) == 1:
                return broken.append(refs[0][0])
            await search(refs[: len(refs) // 2])
            await search(refs[len(refs) // 2 :])

    await search(list(packed.parse((path / "packed-refs").read_bytes()).items()))
    if not broken:
        return []
    return [
        *(f"error: the history of {printable_ref(ref)} is incomplete, so clones fail\n" for ref in broken),
        *(["error: more refs may be affected\n"] if len(broken) == BROKEN_REFS_MAX else []),
        "To add the missing objects from a repository that has them:\n",
        f"    git --git-dir {bare} fetch --refetch --no-tags PATH-OR-URL BRANCH\n",
        "If none has them, delete each of these refs, and then drop all unreachable objects:\n",
        f"    git --git-dir {bare} update-ref -d REF\n",
        f"    aspen forge gc {name} --prune now --force\n",
    ]
