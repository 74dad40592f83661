"""Periodic maintenance of the secrets, run by one unsealed node: expiry, and resealing after a key rotation.

Every step may safely run twice, or on two nodes at once: each change is committed only if its row is
unchanged since it was read. The row `s/c/upkeep` holds the start time of the last run, so that only one node
runs in each period. All times are those that `cluster_time.py` chooses.
"""

from collections.abc import Awaitable
from typing import TYPE_CHECKING, Final

from aspenfs import errors
from aspenfs.features.access.core.logins import lockout
from aspenfs.features.access.core.mounts import EngineMount
from aspenfs.features.access.core.request import KeepsUp, SecretsEngine
from aspenfs.features.access.core.storage import ENTRIES, ENTRIES_END, SealedStorage, split_row_key, term_of
from aspenfs.state_machine.clocks.cluster_time import run_deletions, run_renewals
from aspenfs.state_machine.retry import Retry
from aspenfs.state_machine.types import EQUAL, compare_mod_revision, put

if TYPE_CHECKING:
    from aspenfs.features.access.core.router import AccessCore

TURN: Final = b"s/c/upkeep"
PERIOD_S: Final = 60
ROWS_PER_STEP: Final = 200


class SecretsMaintenance:
    def __init__(self, core: AccessCore) -> None:
        self._core = core

    async def take_turn(self) -> bool:
        """Runs the maintenance if it is due and this node claims the turn first. Returns whether it ran."""
        core = self._core
        if not core.seal.is_open:
            return False
        await core.seal.sets.catch_up()
        for mount, lockouts in await lockout.of_mounts(core.opened().mounts):  # each node publishes its own
            await self._unless_removed(mount, lockouts.save())
        await run_deletions(core.clock, self._expire)
        if not await run_renewals(core.clock, self._claim_turn):
            return False
        has_tidied = await run_deletions(core.clock, self._tidy_now)
        if not has_tidied:
            await run_renewals(core.clock, self._keep_up)
        await self.reseal()
        return True

    async def _expire(self) -> None:
        """Ends the memberships and tokens that are over. Their certificates do not wait for the next turn."""
        core = self._core
        await core.opened().logins.owners.expire(core.clock.time_ns())
        await core.opened().tokens.expire(core.clock.time_ns())

    async def _claim_turn(self) -> bool:
        core = self._core
        row = core.store.get(TURN)
        now_ns = core.clock.time_ns()
        began_ns = int.from_bytes(row.value, "big") if row is not None else 0
        if abs(now_ns - began_ns) < PERIOD_S * 1_000_000_000:
            return False
        same = compare_mod_revision(TURN, EQUAL, row.mod_revision if row is not None else 0)
        return (await core.store.txn([same], [put(TURN, now_ns.to_bytes(8, "big"))])).succeeded

    async def _tidy_now(self) -> bool:
        await self.tidy(self._core.clock.time_ns())
        return True

    async def tidy(self, now_ns: int) -> None:
        for mount, engine in await self._engines():
            await self._unless_removed(mount, engine.tidy(now_ns))
        await self._core.opened().logins.sign_ins.tidy()

    async def _keep_up(self) -> None:
        """Does the part of `tidy` that must not wait for the clocks to agree."""
        for mount, engine in await self._engines():
            if isinstance(engine, KeepsUp):
                await self._unless_removed(mount, engine.keep_up(self._core.clock.time_ns()))

    async def _engines(self) -> list[tuple[EngineMount, SecretsEngine]]:
        await self._core.seal.refresh()
        mounts = self._core.opened().mounts
        return [(mount, mounts.engine(mount)) for mount in (await mounts.table()).values()]

    async def _unless_removed(self, mount: EngineMount, work: Awaitable[None]) -> None:
        """Runs work on a mount's rows. If somebody removes the mount meanwhile, nothing is left to do."""
        try:
            await work
        except errors.NotFound:
            if await self._core.opened().mounts.has(mount):
                raise

    async def reseal(self) -> int:
        """Re-encrypts the rows of older terms with the current one, then drops those terms. Returns the
        number of rows.

        Only terms that were old when the pass began are dropped. No row can be written with them any more
        (`RowKeys.guards`), so the walk finds all of their rows. A rotation during the pass is left to the
        next one. Raises Corrupt at the end if a row cannot be decrypted; its term is kept.
        """
        core = self._core
        count = 0
        former = set((await core.seal.terms())[:-1])  # all but the current one
        if not former:
            return 0
        opened = core.opened()
        start = ENTRIES
        damaged: dict[int, errors.Corrupt] = {}
        while page := core.store.range(start, ENTRIES_END, limit=ROWS_PER_STEP):
            last_key, _ = page[-1]
            start = last_key + b"\0"  # the first possible key after it
            for key, record in page:
                if (term := term_of(record.value)) in former:
                    mount, path = split_row_key(key)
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
        """Rewrites a row with its present value and the current term. Returns 1, or 0 if the row has been
        deleted.
        """
        retry = Retry(f"too many concurrent changes to {path}")
        while retry.attempt():
            entry = await storage.get(path)
            if entry is None:
                return 0
            try:
                await storage.commit({path: entry.value}, {path: entry.revision})
                return 1
            except errors.Conflict:
                continue
