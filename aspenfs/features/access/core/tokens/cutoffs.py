"""Cutoffs: with one commit, revoke all tokens created so far at or below a path, however many there are.

    cutoff/DIGEST    a path, and the creation time up to which its tokens are invalid
    sweep/DIGEST     a marker: the rows of these tokens may not be deleted yet
    cutoffs          rewritten with each cutoff, so that its revision validates caches

A cutoff is the only way to revoke a batch token without its parent, since it has no row. The rows of revoked
tokens are deleted in `token_rows.py`. The path /MARK, which no token has, stands for a holder: its cutoff
ends the batch tokens and the certificates with which that holder could log in.
"""

import hashlib
import json
import re
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.features.access.core.storage import EngineStorage
from aspenfs.lru import Lru
from aspenfs.state_machine.retry import Retry

PATHS_KEPT: Final = 1_000
_CHANGED: Final = "cutoffs"
_NAMED_LOGIN: Final = re.compile(r"(auth/.+/login/)([^/]+)")


def spellings(path: str) -> list[str]:
    """Returns `path`; for a login whose user name has capitals, also that with the name in lower case."""
    login = _NAMED_LOGIN.fullmatch(path)
    return sorted({path, login[1] + login[2].lower()}) if login else [path]


class Cutoff(NamedTuple):
    """Invalidates the tokens created at or below `prefix` up to `time_ns`. `revision` is that of the cutoff's
    row.
    """

    prefix: str
    time_ns: int
    revision: int

    def covers(self, path: str) -> bool:
        return f"{path}/".startswith(f"{self.prefix}/") or self.prefix in spellings(path)


class Cutoffs:
    def __init__(self, storage: EngineStorage) -> None:
        self._storage = storage
        # A cache of `time_ns` by path: the revision of the row `cutoffs`, and the result.
        self._known: Lru[str, tuple[int, int]] = Lru(PATHS_KEPT)

    async def time_ns(self, path: str) -> int:
        """Returns the creation time up to which tokens of `path` are invalid; 0 if no cutoff covers it."""
        changed = self._storage.stat(_CHANGED)
        if changed is None:
            return 0
        known = self._known.get(path)
        if known is None or known[0] != changed.revision:
            parts = path.split("/")
            above = ["/".join(parts[:end]) for end in range(1, len(parts))]
            cutoffs = await self._read([_digest(prefix) for prefix in (*above, *spellings(path))])
            known = changed.revision, max((cutoff.time_ns for cutoff in cutoffs), default=0)
            self._known.keep(path, known)
        _, cutoff_ns = known
        return cutoff_ns

    async def add(self, prefix: str, now_ns: int, *, is_swept: bool = True) -> Cutoff:
        """Stores a cutoff for `prefix`. Its time is later than the previous cutoff's, even if the clock is
        not. Unless it `is_swept`, it stays for ever.
        """
        digest = _digest(prefix)
        row = f"cutoff/{digest}"
        retry = Retry(f"too many concurrent revocations of {prefix}: try again")
        while retry.attempt():
            former = next(iter(await self._read([digest])), Cutoff(prefix, 0, 0))
            time_ns = max(now_ns, former.time_ns + 1, await self.time_ns(prefix) + 1)
            changes = {row: json.dumps([prefix, time_ns]).encode(), _CHANGED: b""}
            changes |= {f"sweep/{digest}": b""} if is_swept else {}
            try:
                return Cutoff(prefix, time_ns, await self._storage.commit(changes, {row: former.revision}))
            except errors.Conflict:
                continue

    async def unswept(self) -> list[Cutoff]:
        return await self._read(self._storage.names("sweep/", limit=PATHS_KEPT))

    async def finish(self, cutoff: Cutoff, *, keep: bool) -> None:
        """Records that the rows of a cutoff's tokens are deleted. With `keep`, the cutoff stays for batch
        tokens.

        Raises Conflict if the same path has a newer cutoff.
        """
        digest = _digest(cutoff.prefix)
        rows = [f"sweep/{digest}"] if keep else [f"sweep/{digest}", f"cutoff/{digest}"]
        await self._storage.commit(dict.fromkeys(rows), {f"cutoff/{digest}": cutoff.revision})

    async def _read(self, digests: list[str]) -> list[Cutoff]:
        entries = await self._storage.get_many([f"cutoff/{digest}" for digest in digests]) if digests else []
        rows = [(json.loads(entry.value), entry.revision) for entry in entries if entry is not None]
        return [Cutoff(prefix, time_ns, revision) for (prefix, time_ns), revision in rows]


def _digest(prefix: str) -> str:
    """Hashes a path for use in a row name, for which the path itself could be too long."""
    return hashlib.sha256(prefix.encode()).hexdigest()[:32]
