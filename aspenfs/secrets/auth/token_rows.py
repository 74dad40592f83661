"""Tokens as rows: found by the digest of what is shown, so that nobody who reads the rows can use one.

    id/ID                   the token; ID is its digest
    accessor/ACCESSOR       its ID
    child/PARENT/ID         whom a revocation takes with it
    expiry/SECONDS-ID       what `tidy` looks at
    ended/ID                a revocation that is under way: its children and leases may still be there
    orphaning/ID            a revocation of this token alone that is under way: it may still have children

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
from aspenfs.seams import Clock, Entropy
from aspenfs.secrets.auth.batch import Batch, is_batch
from aspenfs.secrets.auth.digests import Digests
from aspenfs.secrets.storage import Storage

SECOND_NS: Final = 1_000_000_000
SPENT: Final = -1  # of `uses`: the last one is under way, or was
LAST_USE_S: Final = 60  # so long a request that has the last use can look its token up
ATTEMPTS: Final = 50  # to change a row that others change at the same time
_BATCH: Final = limits.TXN_OPS_MAX // 6  # tokens removed by one commit: each has six rows
_ALWAYS: Final = ("accessor", "policies", "path", "created_ns")  # fields without a default
_SECRET_BYTES: Final = 24
TOKEN_CHARACTERS: Final = len("hvs.") + _SECRET_BYTES * 4 // 3
_ACCESSOR_BYTES: Final = 18
_DIGITS: Final = "0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"

Ended = Callable[[Sequence[str]], Awaitable[None]]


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
    """`ended` is called with the accessors of tokens that are gone, perhaps more than once for one."""

    def __init__(self, storage: Storage, clock: Clock, entropy: Entropy, ended: Ended) -> None:
        self._storage, self._clock, self._entropy, self._ended = storage, clock, entropy, ended
        self._digests, self._batch = Digests(storage, entropy), Batch(storage, entropy)

    async def find(self, shown: str) -> StoredToken | None:
        """The token that somebody shows, if it is one and is valid."""
        if not is_batch(shown):
            return await self._valid(await self._digests.of(shown))
        values = await self._batch.open(shown)
        token = Token(**values) if values is not None else None
        if token is None or token.expires_ns <= self._clock.time_ns():
            return None
        if token.parent and await self._valid(token.parent) is None:
            return None
        return StoredToken("", token, 0)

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
        entry = await self._storage.get(f"id/{id_}")
        if entry is None:
            return None
        token = Token(**json.loads(entry.value))
        if token.expires_ns and token.expires_ns <= self._clock.time_ns():
            return None
        if token.uses == SPENT and not spent:
            return None
        if token.parent and self._storage.stat(f"id/{token.parent}") is None:
            return None  # its parent was revoked a moment ago
        return StoredToken(id_, token, entry.revision)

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

    async def tidy(self, now_ns: int) -> None:
        """Ends what has expired, and brings revocations to an end that were interrupted."""
        for id_ in self._storage.names("orphaning/", limit=_BATCH):
            with suppress(errors.Conflict):  # a child is still busy
                await self._remove_alone(id_)
        end = f"expiry/{now_ns // SECOND_NS:012d}-"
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
