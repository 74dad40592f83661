"""What is done for the secrets now and then, by one unsealed node of the cluster: expiry, and new seals after
a rotation of the keyring.

Everything here may be done twice, or by two nodes at once: each change is committed only if its row is still
as it was read. The row `s/c/upkeep` says when it was last begun, so that not every node does it.
"""

from typing import TYPE_CHECKING, Final

from aspenfs import errors
from aspenfs.kv.types import EQUAL, compare_mod_revision, put
from aspenfs.secrets.storage import ENTRIES, ENTRIES_END, SealedStorage, place_of, term_of

if TYPE_CHECKING:
    from aspenfs.secrets.core import Core

TURN: Final = b"s/c/upkeep"
PERIOD_S: Final = 60
ROWS_A_STEP: Final = 200
ATTEMPTS: Final = 100


class Upkeep:
    def __init__(self, core: "Core") -> None:
        self._core = core

    async def take_turn(self) -> bool:
        """Does it, if it is due and this node is the first to notice. False: it is not, or not here."""
        core = self._core
        if not core.seal.is_open:
            return False
        await core.seal.sets.catch_up()
        row, now_ns = core.store.get(TURN), core.clock.time_ns()
        began_ns = int.from_bytes(row.value, "big") if row is not None else 0
        if abs(now_ns - began_ns) < PERIOD_S * 1_000_000_000:
            await core.opened().tokens.expire(now_ns)  # their certificates do not wait for the next turn
            return False
        same = compare_mod_revision(TURN, EQUAL, row.mod_revision if row is not None else 0)
        if not (await core.store.txn([same], [put(TURN, now_ns.to_bytes(8, "big"))])).succeeded:
            return False
        await self.tidy(now_ns)
        await self.seal_anew()
        return True

    async def tidy(self, now_ns: int) -> None:
        await self._core.seal.refresh()
        for engine in await self._core.opened().engines():
            await engine.tidy(now_ns)

    async def seal_anew(self) -> int:
        """One pass: seals the rows of former terms anew, then drops these terms; returns how many rows.

        Only terms that were former ones when the pass began are dropped. No row of these can be written any
        more (`RowKeys.guards`), so the walk meets them all. A rotation meanwhile is left to the next pass.
        Corrupt, at the end: a row does not open, and its term stays."""
        core, count = self._core, 0
        former = set((await core.seal.terms())[:-1])
        if not former:
            return 0
        opened, start = core.opened(), ENTRIES
        damaged: dict[int, errors.Corrupt] = {}
        while page := core.store.range(start, ENTRIES_END, limit=ROWS_A_STEP):
            start = page[-1][0] + b"\0"
            for key, record in page:
                if (term := term_of(record.value)) in former:
                    mount, path = place_of(key)
                    try:
                        count += await self._seal_row(opened.storage(mount), path)
                    except errors.Corrupt as error:
                        damaged[term] = error
        for term in sorted(former - damaged.keys()):
            await core.seal.drop_term(term)
        if damaged:
            raise damaged[min(damaged)]
        return count

    async def _seal_row(self, storage: SealedStorage, path: str) -> int:
        """Writes the row again with the value that it has; 0 if it has been deleted."""
        for _ in range(ATTEMPTS):
            entry = await storage.get(path)
            if entry is None:
                return 0
            try:
                await storage.commit({path: entry.value}, {path: entry.revision})
                return 1
            except errors.Conflict:
                continue
        raise errors.Conflict(f"{path} changes all the time")
