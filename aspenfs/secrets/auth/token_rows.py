"""Tokens as rows: found by the digest of what is shown, so that nobody who reads the rows can use one.

    id/ID                   the token; ID is its digest
    accessor/ACCESSOR       its ID
    child/PARENT/ID         whom a revocation takes with it
    expiry/SECONDS-ID       what `tidy` looks at
    ended/ID                a revocation that is under way: its children and leases may still be there
    orphaning/ID            a revocation of this token alone that is under way: it may still have children

A token is valid only while each of its ancestors is, its mount exists, and no cutoff (`cutoffs.py`) covers
it. That is checked at each use, so no credential waits for the removal of a row.

A revocation removes a token first and then what hangs on it. If the node stops meanwhile, the rows `ended/`
and `orphaning/` say what is left to do, and `tidy` of any node goes on.
"""

import json
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from itertools import islice, takewhile
from typing import Any, Final

from aspenfs import errors, limits
from aspenfs.lru import Lru
from aspenfs.seams import Clock, Entropy
from aspenfs.secrets.auth.batch import Batch, is_batch
from aspenfs.secrets.auth.cutoffs import Cutoff, Cutoffs
from aspenfs.secrets.auth.digests import Digests
from aspenfs.secrets.storage import Storage

SECOND_NS: Final = 1_000_000_000
SPENT: Final = -1  # of `uses`: the last one is under way, or was
LAST_USE_S: Final = 60  # so long a request that has the last use can look its token up
ATTEMPTS: Final = 50  # to change a row that others change at the same time
TOKENS_KEPT: Final = 10_000  # parsed ones
ROOT_PATH: Final = "auth/token/root"  # of tokens that the shares have made: no revoked prefix ends them
_BATCH: Final = limits.TXN_OPS_MAX // 6  # tokens removed by one commit: each has six rows
_ALWAYS: Final = ("accessor", "policies", "path", "created_ns")  # fields without a default
_SECRET_BYTES: Final = 24
TOKEN_CHARACTERS: Final = len("hvs.") + _SECRET_BYTES * 4 // 3
_ACCESSOR_BYTES: Final = 18
_DIGITS: Final = "0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"

Ended = Callable[[Sequence[str]], Awaitable[None]]
IsMounted = Callable[[str], Awaitable[bool]]


@dataclass(frozen=True, slots=True, kw_only=True)
class Token:
    """`uses`: how often it can still be shown; 0 = without end. `expires_ns` 0: never. `max_ttl_s`: what a
    renewal can reach, from its creation on; 0 = what the system allows. `parent`: an ID; "" = an orphan."""

    accessor: str
    kind: str = "service"  # or "batch"
    policies: Sequence[str]
    path: str
    created_ns: int
    display_name: str = "token"
    entity: str = ""
    meta: dict[str, str] | None = None
    role: str = ""
    parent: str = ""
    ttl_s: int = 0
    max_ttl_s: int = 0
    explicit_max_ttl_s: int = 0
    period_s: int = 0
    expires_ns: int = 0
    renewed_ns: int = 0
    renewable: bool = False
    uses: int = 0
    cidrs: Sequence[str] = field(default_factory=tuple)


@dataclass(frozen=True, slots=True)
class StoredToken:
    """`revision`: of the row, for a change."""

    id: str
    token: Token
    revision: int


class TokenRows:
    """`ended` is called with the accessors of tokens that are gone, perhaps more than once for one.
    `is_mounted`: whether a mount answers for a path."""

    def __init__(
        self, storage: Storage, clock: Clock, entropy: Entropy, ended: Ended, is_mounted: IsMounted
    ) -> None:
        self._storage, self._clock, self._entropy, self._ended = storage, clock, entropy, ended
        self._digests, self._batch = Digests(storage, entropy), Batch(storage, entropy)
        self._cutoffs, self._is_mounted = Cutoffs(storage), is_mounted
        self._parsed: Lru[str, StoredToken] = Lru(TOKENS_KEPT)

    async def find(self, shown: str) -> StoredToken | None:
        """The token that somebody shows, if it is one and is valid."""
        if not is_batch(shown):
            return await self._valid(await self._digests.of(shown))
        values = await self._batch.open(shown)
        token = Token(**values) if values is not None else None
        if token is None or await self._is_over(token):
            return None
        if token.parent and await self._valid(token.parent) is None:
            return None
        return StoredToken("", token, 0)

    async def parent_of(self, token: Token) -> StoredToken | None:
        return await self._valid(token.parent) if token.parent else None

    async def start_ns(self, path: str) -> int:
        """Returns the time of creation for a new token: now, but after each cutoff of its path."""
        return max(self._clock.time_ns(), await self._cutoffs.time_ns(path) + 1)

    async def seal(self, token: Token) -> str:
        """A batch token, to show."""
        return await self._batch.seal(
            {name: value for name, value in asdict(token).items() if value or name in _ALWAYS}
        )

    async def by_accessor(self, accessor: str) -> StoredToken | None:
        """Also while its last use is under way."""
        entry = await self._storage.get(f"accessor/{accessor}") if _is_name(accessor) else None
        return await self._valid(entry.value.decode(), spent=True) if entry is not None else None

    async def _valid(self, id_: str, spent: bool = False) -> StoredToken | None:
        found = link = await self._read(id_)
        if found is None or (found.token.uses == SPENT and not spent):
            return None
        while link is not None and not await self._is_over(link.token):
            if not link.token.parent:
                return found
            parent = await self._read(link.token.parent)
            if parent is None and (again := await self._read(link.id)) and not again.token.parent:
                parent = again  # it became an orphan while its parent was read
            link = parent
        return None

    async def _is_over(self, token: Token) -> bool:
        """Whether the token has ended for a reason of its own, whatever its ancestors are."""
        if token.expires_ns and token.expires_ns <= self._clock.time_ns():
            return True
        return token.path != ROOT_PATH and (
            token.created_ns <= await self._cutoffs.time_ns(token.path)
            or not await self._is_mounted(token.path)
        )

    async def _read(self, id_: str) -> StoredToken | None:
        stat, known = self._storage.stat(f"id/{id_}"), self._parsed.get(id_)
        if stat is not None and known is not None and known.revision == stat.revision:
            return known
        entry = await self._storage.get(f"id/{id_}") if stat is not None else None
        if entry is None:
            self._parsed.drop(id_)
            return None
        return self._parsed.keep(id_, StoredToken(id_, Token(**json.loads(entry.value)), entry.revision))

    async def use(self, found: StoredToken) -> Token:
        """Takes one of a token's uses, if they are counted. AccessDenied if there is none left."""
        for _ in range(ATTEMPTS):
            token = found.token
            if not token.uses:
                return token
            left = replace(token, uses=token.uses - 1)
            if not left.uses:
                soon = self._clock.time_ns() + LAST_USE_S * SECOND_NS
                left = replace(token, uses=SPENT, expires_ns=min(token.expires_ns or soon, soon))
            try:
                await self.change(found, left)
                return left
            except errors.Conflict:
                again = await self._valid(found.id)
                if again is None:
                    raise errors.AccessDenied("permission denied") from None
                found = again
        raise errors.Conflict("this token is used by too many at once: try again")

    async def add(self, token: Token, secret: str, parent: StoredToken | None) -> tuple[str, Token]:
        """What to show, and the token with its accessor. `secret` "": a random one. Conflict if `parent` has
        changed; AlreadyExists."""
        shown = secret or "hvs." + _word(self._entropy.random_bytes(_SECRET_BYTES))
        token = replace(token, accessor=_word(self._entropy.random_bytes(_ACCESSOR_BYTES)))
        id_ = await self._digests.of(shown)
        changes: dict[str, bytes | None] = {
            f"id/{id_}": _packed(token),
            f"accessor/{token.accessor}": id_.encode(),
            **dict.fromkeys(_links(id_, token), b""),
        }
        expected = {f"id/{parent.id}": parent.revision} if parent is not None else {}
        if secret and self._storage.stat(f"id/{id_}") is not None:
            raise errors.AlreadyExists("cannot create a token with a duplicate ID")
        await self._storage.commit(changes, {**expected, f"id/{id_}": 0})
        return shown, token

    async def change(self, found: StoredToken, token: Token, *markers: str) -> None:
        """Conflict if somebody else has changed it. `markers`: empty rows to write in the same commit."""
        changes: dict[str, bytes | None] = dict.fromkeys(_links(found.id, found.token))
        changes |= dict.fromkeys((*_links(found.id, token), *markers), b"")
        await self._storage.commit(
            {**changes, f"id/{found.id}": _packed(token)}, {f"id/{found.id}": found.revision}
        )

    def accessors(self) -> list[str]:
        return self._storage.names("accessor/")

    async def revoke(self, *ids: str) -> None:
        """Ends tokens and all that they have created, and their children."""
        left, gone = list(ids), []
        while left:
            batch, left = left[:_BATCH], left[_BATCH:]
            gone += await self._remove(batch)
            left += self._children(batch)
        await self._finish(gone)

    async def void_below(self, prefix: str) -> Cutoff:
        """Ends all tokens that were made at `prefix` or below it, and their descendants, with one commit.
        `sweep`, or else `tidy`, removes their rows and ends their leases."""
        return await self._cutoffs.add(prefix, self._clock.time_ns())

    async def sweep(self, cutoff: Cutoff, *, is_fresh: bool = False) -> None:
        """Revokes the tokens that a cutoff covers. It reads all tokens, for no row links a path to them.

        `is_fresh`: the cutoff's revision is the one at which it was made, not that of a new seal. A token
        with an earlier revision is then covered even if the clock of the node that made it was ahead."""
        after = ""
        while ids := self._storage.names("id/", after=after, limit=_BATCH):
            after, covered = ids[-1], []
            for id_, entry in zip(
                ids, await self._storage.get_many([f"id/{id_}" for id_ in ids]), strict=True
            ):
                token = Token(**json.loads(entry.value)) if entry is not None else None
                if token is None or token.path == ROOT_PATH or not cutoff.covers(token.path):
                    continue
                made = self._storage.stat(f"accessor/{token.accessor}")  # no renewal writes this row
                if token.created_ns <= cutoff.time_ns or (
                    is_fresh and made and made.revision < cutoff.revision
                ):
                    covered.append(id_)
            await self.revoke(*covered)
        with suppress(errors.Conflict):  # a newer cutoff of the same path has a sweep of its own
            await self._cutoffs.finish(cutoff, keep=self._batch.is_in_use())

    def _children(self, ids: Iterable[str]) -> list[str]:
        return [child for id_ in ids for child in self._storage.names(f"child/{id_}/")]

    async def revoke_alone(self, found: StoredToken) -> None:
        """Ends a token; its children become orphans. If that fails halfway, `tidy` completes it."""
        # Spent, it can have no more children. Its expiry would revoke those that are still linked to it.
        await self.change(found, replace(found.token, uses=SPENT, expires_ns=0), f"orphaning/{found.id}")
        await self._remove_alone(found.id)

    async def _remove_alone(self, id_: str) -> None:
        while children := self._storage.names(f"child/{id_}/", limit=_BATCH):
            for child in children:
                await self._orphan(id_, child)
        await self._finish(await self._remove([id_]))

    async def _orphan(self, parent: str, child: str) -> None:
        """Retries by itself: the parent is spent already, so the client cannot repeat its request."""
        for _ in range(ATTEMPTS):
            entry = await self._storage.get(f"id/{child}")
            if entry is None:
                await self._storage.commit({f"child/{parent}/{child}": None})
                return
            known = StoredToken(child, Token(**json.loads(entry.value)), entry.revision)
            with suppress(errors.Conflict):
                await self.change(known, replace(known.token, parent=""))
                return
        raise errors.Conflict(
            "the token is revoked; a child of this token is busy and will be orphaned later"
        )

    async def _remove(self, ids: Sequence[str], due_ns: int = 0) -> list[tuple[str, str]]:
        """Ends these alone; (ID, accessor) of each that there was. With `due_ns` only what has expired by
        then; Conflict if one of them was renewed meanwhile."""
        entries = await self._storage.get_many([f"id/{id_}" for id_ in ids])
        changes: dict[str, bytes | None] = {}
        expected = {}
        gone = []
        for id_, entry in zip(ids, entries, strict=True):
            if entry is None:
                continue
            token = Token(**json.loads(entry.value))
            if due_ns:
                if not 0 < token.expires_ns <= due_ns:
                    continue
                expected[f"id/{id_}"] = entry.revision
            gone.append((id_, token.accessor))
            changes |= dict.fromkeys((f"id/{id_}", f"accessor/{token.accessor}", *_links(id_, token)))
            changes |= {f"ended/{id_}": token.accessor.encode(), f"orphaning/{id_}": None}
        if changes:
            await self._storage.commit(changes, expected)
        return gone

    async def _finish(self, gone: Sequence[tuple[str, str]]) -> None:
        if gone:
            await self._ended([accessor for _, accessor in gone])
        for at in range(0, len(gone), _BATCH):
            await self._storage.commit({f"ended/{id_}": None for id_, _ in gone[at : at + _BATCH]})

    def has_expired(self, now_ns: int) -> bool:
        """Whether `expire` has something to do."""
        return any(row <= f"{now_ns // SECOND_NS:012d}-~" for row in self._storage.names("expiry/", limit=1))

    async def tidy(self, now_ns: int) -> None:
        """Ends what has expired, and brings revocations to an end that were interrupted."""
        for cutoff in await self._cutoffs.unswept():
            await self.sweep(cutoff)
        for id_ in self._storage.names("orphaning/", limit=_BATCH):
            with suppress(errors.Conflict):  # a child is still busy
                await self._remove_alone(id_)
        await self.expire(now_ns)

    async def expire(self, now_ns: int) -> None:
        """Removes the tokens that have expired and their descendants, and ends their leases."""
        end = f"expiry/{now_ns // SECOND_NS:012d}-~"
        while rows := list(
            islice(takewhile(lambda path: path <= end, self._storage.walk("expiry/")), _BATCH)
        ):
            try:
                await self._remove([row.partition("-")[2] for row in rows], now_ns)
            except errors.Conflict:
                return  # somebody has renewed one this moment; the others can wait for the next time
            stale = [row for row in rows if self._storage.stat(row) is not None]
            await self._storage.commit(dict.fromkeys(stale))
        while ids := self._storage.names("ended/", limit=_BATCH):
            entries = await self._storage.get_many([f"ended/{id_}" for id_ in ids])
            await self.revoke(*self._children(ids))
            accessors = [entry.value.decode() if entry is not None else "" for entry in entries]
            await self._finish(list(zip(ids, accessors, strict=True)))


def _packed(token: Token) -> bytes:
    fields: dict[str, Any] = asdict(token)
    return json.dumps(fields).encode()


def _links(id_: str, token: Token) -> list[str]:
    """The rows by which a token is found for other reasons than that it is shown."""
    links = [f"child/{token.parent}/{id_}"] if token.parent else []
    if token.expires_ns:
        links.append(f"expiry/{token.expires_ns // SECOND_NS + 1:012d}-{id_}")
    return links


def _word(number: bytes) -> str:
    """Random bytes as letters and digits, which a double click selects as a whole."""
    value = int.from_bytes(number, "little")
    digits = []
    for _ in range(len(number) * 4 // 3):
        value, digit = divmod(value, 62)
        digits.append(_DIGITS[digit])
    return "".join(digits)


def _is_name(accessor: str) -> bool:
    return accessor.isalnum() and len(accessor) < 100
